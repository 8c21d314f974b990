"""The section on data in docs/reference/experiment.md."""

import re
import tomllib
from pathlib import Path
from typing import get_args

import numpy as np

from comlad.experiment import read_experiment
from comlad.problems.datasets._sources import NAMED
from comlad.problems.datasets._splits import SplitKind
from comlad_server.setup import prepare

PAGE = (Path(__file__).parents[4] / "docs/reference/experiment.md").read_text("utf-8")
SECTION = PAGE.partition("## Data\n")[2].partition("\n## ")[0]


def first_cells(heading: str) -> list[str]:
    """The strings in the first column of the table with that heading."""
    table = SECTION.partition(f"| `{heading}` |")[2].partition("\n\n")[0]
    return re.findall(r'"([\w-]+)"', "".join(re.findall(r"^\|([^|]*)\|", table, re.MULTILINE)))


def test_has_every_named_set_and_every_split() -> None:
    assert sorted(first_cells("data")) == sorted(NAMED)
    assert first_cells("split") == list(get_args(SplitKind))


def test_example_gives_each_hospital_its_own_patients(tmp_path: Path) -> None:
    lines = [
        f"{20 + i},{50 + i % 7},{'ill' if i % 2 else 'well'},{'ABC'[i % 3]}" for i in range(60)
    ]
    text = "\n".join(["age,weight,diagnosis,hospital", *lines])
    (tmp_path / "patients.csv").write_text(text)
    found = re.search(r"```toml\n(.*?)```", SECTION, re.DOTALL)
    assert found is not None
    tables = tomllib.loads(found[1]) | {"rounds": 1, "step": {"learning_rate": 0.1}}

    train = prepare(read_experiment(tables, directory=tmp_path)).data.train

    assert train["features"].shape == (48, 2)
    assert np.count_nonzero(train["sizes"]) == 3
