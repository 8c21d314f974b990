import re
from collections.abc import Sequence
from pathlib import Path

from bench.page import Cell, Section, describe_machine, described, with_section

PAGE = (Path(__file__).parents[2] / "docs/results/speed.md").read_text("utf-8")


def test_a_section_has_a_table_with_rounded_numbers() -> None:
    rows: list[Sequence[Cell]] = [
        ("mean", 100_000, 1234.5, 0.256),
        ("median", 100, 45.67, ""),
        ("krum", 7, 999.7, 0.0345),
    ]

    assert str(Section("Title", ("", "Q", "ms", "ratio"), rows)) == (
        """## Title

|  | Q | ms | ratio |
| --- | --: | --: | --: |
| mean | 100,000 | 1,234 | 0.26 |
| median | 100 | 45.7 |  |
| krum | 7 | 1,000 | 0.035 |"""
    )


def test_replaces_one_section_and_keeps_the_others() -> None:
    page = "# Speed\n\nIntro.\n\n## A\n\nold\n\n## B\n\nkept\n"

    assert with_section(page, "## A\n\nnew\n") == page.replace("old", "new")
    assert with_section(page, "## C\n\nnew\n") == page + "\n## C\n\nnew\n"


def test_a_new_table_keeps_the_description_of_its_section() -> None:
    page = "# Speed\n\n## A\n\nThe setup.\n\n| old |\n\nMeasured.\n\n## B\n\nMore.\n\n| kept |\n"

    assert described(page, "## A\n\n| new |\n") == "## A\n\nThe setup.\n\n| new |\n"
    assert described(page, "## C\n\n| new |\n") == "## C\n\n| new |\n"


def test_every_section_names_its_machine_and_commit() -> None:
    stamp = (
        r"Measured on [\d-]+ with \d+ cores of .+, at commit ([0-9a-f]{7,40}(-dirty)?|unknown)\."
    )

    assert re.fullmatch(stamp, describe_machine())
    assert len(re.findall(stamp, PAGE)) == PAGE.count("\n## ")
