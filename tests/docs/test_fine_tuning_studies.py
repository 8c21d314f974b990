"""The studies of lab/studies/fine-tuning/README.md are valid, and the page shows their results."""

import re
from pathlib import Path

import pytest

from comlad.experiment import read_experiment
from comlad_lab.study import Changes

ROOT = Path(__file__).parents[2]
STUDIES = ROOT / "lab/studies/fine-tuning"
SHOWN = ["text", "images", "scratch"]
LINKED = ["text-ten", "text-long", "text-rates", "images-rates", "scratch-rates"]


@pytest.mark.parametrize("name", [*SHOWN, *LINKED])
def test_has_a_result_for_each_valid_variant_and_seed(name: str) -> None:
    study = Changes([]).read(STUDIES / f"{name}.toml")

    experiments = [read_experiment(variant.tables) for variant in study.variants()]

    _, *rows = (STUDIES / name / "results.csv").read_text("utf-8").splitlines()
    assert len(rows) == len(experiments) * len(study.seeds)


@pytest.mark.parametrize("name", SHOWN)
def test_shows_the_first_table_of_a_study(name: str) -> None:
    table, *_ = re.findall(r"(?:\|.*\n)+", (STUDIES / name / "table.md").read_text("utf-8"))

    assert table in (ROOT / "lab/studies/fine-tuning/README.md").read_text("utf-8")
