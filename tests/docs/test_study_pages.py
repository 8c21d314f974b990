"""The pages in docs/results show the tables of the studies in lab/studies."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGES = ROOT / "docs/results"
STUDIES = ROOT / "lab/studies"


@pytest.mark.parametrize(
    "study",
    [
        "audits/audits",
        "audits/audits-adaptive",
        "audits/audits-rare",
        "bandwidth/bandwidth",
        "bandwidth/links",
        "bandwidth/time-to-accuracy",
        "robustness",
        "robustness/suite",
    ],
)
def test_shows_the_first_table_of_a_study(study: str) -> None:
    topic, _, _ = study.partition("/")

    table, *_ = re.findall(r"(?:\|.*\n)+", (STUDIES / study / "table.md").read_text("utf-8"))

    assert table in (PAGES / f"{topic}.md").read_text("utf-8")


def test_a_recipe_updates_each_picture() -> None:
    for picture in PAGES.glob("pictures/*"):
        recipe = (STUDIES / picture.stem / "run.sh").read_text("utf-8")
        assert picture.relative_to(ROOT).as_posix() in recipe


def test_the_overview_names_the_command_of_every_study() -> None:
    named = re.findall(r"`make results-([a-z-]+)`", (PAGES / "index.md").read_text("utf-8"))

    assert set(named) == {recipe.parent.name for recipe in STUDIES.glob("*/run.sh")}
