import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from bench.page import Cell, Machine, Topic, goal, keep_topic, page_of, write_page

_MACHINE = Machine(
    date="2031-02-03",
    processor="Abacus 9",
    cores=7,
    python="3.99.1",
    numpy="9.8.7",
    commit="abc1234",
)


def test_a_page_says_where_and_when_it_was_measured() -> None:
    page = write_page(_MACHINE, [])

    assert page.startswith("# Speed\n")
    for value in ("2031-02-03", "Abacus 9", "7 cores", "3.99.1", "9.8.7", "abc1234"):
        assert value in page


def test_a_topic_is_a_section_with_a_table() -> None:
    columns = ("", "Q", "ms", "ratio")
    rows: list[Sequence[Cell]] = [
        ("mean", 100_000, 1234.5, 0.256),
        ("median", 100, 45.67, ""),
        ("krum", 7, 999.7, 0.0345),
    ]

    page = write_page(_MACHINE, [Topic("Ten devices", "What was run.", columns, rows)])

    assert page.endswith(
        """
## Ten devices

What was run.

|  | Q | ms | ratio |
| --- | --: | --: | --: |
| mean | 100,000 | 1,234 | 0.26 |
| median | 100 | 45.7 |  |
| krum | 7 | 1,000 | 0.035 |
"""
    )


def test_a_topic_without_rows_has_no_table() -> None:
    page = write_page(_MACHINE, [Topic("Networks", "Not measured: no PyTorch.", (), ())])

    assert page.endswith("\n## Networks\n\nNot measured: no PyTorch.\n")


def test_the_machine_is_known() -> None:
    machine = Machine.here()

    assert machine.processor
    assert re.fullmatch(r"[0-9a-f]{7,40}(-dirty)?|unknown", machine.commit)


def test_a_kept_topic_of_another_commit_names_it(tmp_path: Path) -> None:
    topic = Topic("Ten devices", "What was run.", ("", "Q", "ms"), [("mean", 7, 7.0)])
    keep_topic(tmp_path / "a", _MACHINE, topic)
    keep_topic(tmp_path / "b", replace(_MACHINE, commit="def5678"), topic)

    page = page_of([tmp_path / "a", tmp_path / "b"])

    assert page.startswith(write_page(_MACHINE, [topic]))
    assert page.count("def5678") == 1


def test_a_goal_judges_the_number_that_is_shown() -> None:
    assert goal(1.304, 1.3) == "≤ 1.3: met"
    assert goal(1.306, 1.3) == "≤ 1.3: **missed**"
    assert goal(3815.0, 1000) == "≤ 1,000: **missed**"
    assert not goal(1.0, None)
