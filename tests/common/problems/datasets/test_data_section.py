"""The section on data in docs/reference/experiment.md."""

import bz2
import re
import tomllib
from pathlib import Path
from typing import get_args

import numpy as np
from support.paths import ROOT

from comlad.experiment.toml_tables import read_experiment
from comlad.problems.datasets._sources import NAMED
from comlad.problems.datasets._splits import SplitKind
from comlad_server.setup.prepare import prepare

PAGE = (ROOT / "docs/reference/experiment.md").read_text("utf-8")
SECTION = PAGE.partition("## Data\n")[2].partition("\n## ")[0]
LIBSVM, HOSPITALS = re.findall(r"```toml\n(.*?)```", SECTION, re.DOTALL)


def first_cells(heading: str) -> list[str]:
    """The strings in the first column of the table with that heading."""
    table = SECTION.partition(f"| `{heading}` |")[2].partition("\n\n")[0]
    return re.findall(r'"([\w-]+)"', "".join(re.findall(r"^\|([^|]*)\|", table, re.MULTILINE)))


def test_has_every_named_set_and_every_split() -> None:
    assert sorted(first_cells("data")) == sorted(NAMED)
    assert first_cells("split") == list(get_args(SplitKind))


def test_example_reads_a_published_pair_of_files(tmp_path: Path) -> None:
    (tmp_path / "a9a.bz2").write_bytes(bz2.compress(b"+1 1:1 3:1\n-1 2:1\n"))
    (tmp_path / "a9a.t.bz2").write_bytes(bz2.compress(b"+1 1:1\n"))
    rest = {"rounds": 1, "devices": {"count": 2}, "step": {"learning_rate": 0.1}}

    data = prepare(read_experiment(tomllib.loads(LIBSVM) | rest, directory=tmp_path)).data

    assert len(data.train["labels"]) == 2
    assert data.held_out["features"].tolist() == [[1, 0, 0, 1]]  # the last feature is the bias


def test_example_gives_each_hospital_its_own_patients(tmp_path: Path) -> None:
    lines = [
        f"{20 + i % 50},{50 + i % 7},{'ill' if i % 2 else 'well'},{'ABC'[i % 3]}" for i in range(60)
    ]
    text = "\n".join(["age,weight,diagnosis,hospital", *lines])
    (tmp_path / "patients.csv").write_text(text)
    tables = tomllib.loads(HOSPITALS) | {"rounds": 1, "step": {"learning_rate": 0.1}}

    train = prepare(read_experiment(tables, directory=tmp_path)).data.train

    assert train["features"].shape == (48, 2)
    assert np.count_nonzero(train["sizes"]) == 3
