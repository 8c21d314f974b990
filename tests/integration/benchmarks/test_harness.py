import re
from collections.abc import Sequence
from subprocess import Popen
from typing import Any

import pytest
from support.paths import ROOT

from benchmarks.harness import describe_machine, markdown, running, with_table

PAGE = (ROOT / "studies/performance/README.md").read_text("utf-8")


def test_a_table_has_rounded_numbers() -> None:
    rows: list[Sequence[str | float]] = [
        ("", "Q", "ms", "ratio"),
        ("mean", 100_000, 1234.5, 0.256),
        ("median", 100, 45.67, ""),
        ("krum", 7, 999.7, 0.0345),
    ]

    assert markdown(iter(rows)) == (
        """|  | Q | ms | ratio |
| --- | ---: | ---: | ---: |
| mean | 100,000 | 1,234 | 0.26 |
| median | 100 | 45.7 |  |
| krum | 7 | 1,000 | 0.035 |"""
    )


def test_replaces_one_table_and_keeps_the_descriptions_and_the_other_tables() -> None:
    page = "# Speed\n\n## A\n\nThe setup.\n\n| old |\n\nMeasured.\n\n## B\n\nMore.\n\n| last |\n"

    assert with_table(page, "A", "| new |") == page.replace("| old |\n\nMeasured.", "| new |")
    assert with_table(page, "B", "| new |") == page.replace("last", "new")
    assert with_table(page, "C", "| new |") == page + "\n## C\n\n| new |\n"


def test_keeps_a_subsection_after_the_table() -> None:
    page = "## A\n\n| old |\n\n### Details\n\nText.\n"

    assert with_table(page, "A", "| new |") == page.replace("old", "new")


def test_every_section_names_its_commit() -> None:
    stamp = (
        r"Measured on [\d-]+ with \d+ cores of .+, at commit ([0-9a-f]{7,40}(-dirty)?|unknown)\."
    )

    assert re.fullmatch(stamp, describe_machine())
    for section in PAGE.split("\n## ")[1:]:
        assert re.search(rf"{stamp}|added in commit [0-9a-f]{{9}}", section), section


def test_a_failed_process_invalidates_the_measurement(monkeypatch: pytest.MonkeyPatch) -> None:
    def finished(*arguments: Any, **options: Any) -> Popen[Any]:
        (process := Popen(*arguments, **options)).wait()
        return process

    monkeypatch.setattr("benchmarks.harness.Popen", finished)

    with running(["-c", "pass"]):
        pass
    with pytest.raises(RuntimeError, match="invalid"), running(["-c", "raise SystemExit(2)"]):
        pass
