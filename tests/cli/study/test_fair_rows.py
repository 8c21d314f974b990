"""A row of a study depends only on its own settings, however long the other rows run."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from support.expected_errors import raises
from support.study_samples import made_up, result, study_of, thread

from comlad_cli.study.cells import Cells, differ
from comlad_cli.study.command import complete_study
from comlad_cli.study.file import read_study
from comlad_cli.study.grid import StudyResults
from comlad_cli.study.options import TableOptions
from comlad_cli.study.report import StudyReport
from comlad_cli.study.result_tables import caption
from comlad_cli.study.runner import RunOptions
from comlad_cli.study.tuning import Choices

EXPERIMENT: dict[str, Any] = {
    "rounds": 8,
    "devices": {"count": 7, "byzantine": 2},
    "problem": {"kind": "least-squares", "dimension": 20, "samples": 10},
    "attack": {"kind": "sign-flip", "factor": -100},
    "step": {"learning_rate": 0.01},
    "evaluation": {"minimize": "loss", "patience": 2},
}
UNDEFENDED = {"aggregator": {"kind": "mean"}}  # its loss rises, so it stops early
ROWS: dict[str, dict[str, Any]] = {
    "default": {},
    "undefended": UNDEFENDED,
    "short": {"rounds": 2},
    "long": {"rounds": 12},
    "untrained": {"rounds": 0},
    "compressed": {"compressor": {"kind": "natural"}},
    "sampled": {"devices": {"per_round": 6}, "aggregator": {"kind": "median"}},
    "control": {"devices": {"byzantine": 0}},
    "failing": {"aggregator": {"kind": "bulyan"}},  # needs more devices
}
# Each changes the key of a run in the cache, but not its model.
NO_EFFECTS = [
    {"devices": {"names": list("abcdefg")}},
    {"evaluation": {"distances": 3}},
    {"downlink": {"permutation": "broadcast"}},
]
RATES = {str(rate): {"step": {"learning_rate": rate}} for rate in (0.003, 0.01, 0.1, 0.4)}
TABLES = [{}, {"last": 0.5}, {"value": "uplink_bytes"}]

few_examples = settings(max_examples=20, suppress_health_check=list(HealthCheck), deadline=None)


@pytest.fixture(autouse=True)
def _compute_in_this_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("comlad_cli.study.runner.worker_processes", thread)


def compute(rows: dict[str, Any], out: Path, **keys: Any) -> StudyResults:
    axes = {"row": rows} | keys.pop("axis", {})
    study = read_study({"seeds": 2, "experiment": EXPERIMENT, "axis": axes, **keys})
    return complete_study(study, out, RunOptions(jobs=1, hidden=True, use_cache=False))


def cell_values(results: StudyResults, row: str) -> list[float]:
    (cell,) = Cells(results, results.study.tables[0]).table[row,].values()
    return list(cell.values)


@few_examples
@given(
    row=st.sampled_from([name for name in ROWS if name != "failing"]),
    others=st.lists(st.sampled_from(list(ROWS)), min_size=1, max_size=3),
    table=st.sampled_from(TABLES),
)
def test_adding_rows_changes_no_other_row(
    row: str, others: list[str], table: dict[str, Any], tmp_path: Path
) -> None:
    alone = compute({row: ROWS[row]}, tmp_path, table=table)

    together = compute({name: ROWS[name] for name in (*others, row)}, tmp_path, table=table)

    assert cell_values(together, row) == cell_values(alone, row)
    assert [run.final for run in together.runs[row,]] == [run.final for run in alone.runs[row,]]


@few_examples
@given(
    row=st.sampled_from([name for name in ROWS if name != "failing"]),
    no_effect=st.sampled_from(NO_EFFECTS),
    table=st.sampled_from([*TABLES, {"at": "rounds"}, {"at": "bytes"}]),
)
def test_rows_that_differ_only_without_effect_are_tied(
    row: str, no_effect: dict[str, Any], table: dict[str, Any], tmp_path: Path
) -> None:
    twins = {"axis": {"twin": {"a": {}, "b": no_effect}}, "table": table | {"rows": "twin"}}

    results = compute({row: ROWS[row]}, tmp_path, **twins)

    first, second = (each[row] for each in Cells(results, results.study.tables[0]).table.values())
    assert list(first.values) == list(second.values)
    assert first.is_best == second.is_best
    assert not differ(first, second)


@pytest.mark.parametrize("other", ["undefended", "short"])
@pytest.mark.parametrize("table", [{}, {"target": "common", "at": "rounds"}])
def test_adding_a_row_changes_no_tuned_choice(
    other: str, table: dict[str, Any], tmp_path: Path
) -> None:
    keys = {"axis": {"rate": RATES}, "tune": {"axis": "rate"}, "table": table}
    alone = compute({"long": ROWS["long"]}, tmp_path, **keys)

    together = compute({"long": ROWS["long"], other: ROWS[other]}, tmp_path, **keys)

    assert together.study.chosen["long",] == alone.study.chosen["long",]
    assert [run.final for run in together.runs["long",]] == [
        run.final for run in alone.runs["long",]
    ]


@pytest.mark.parametrize(
    ("at", "words"),
    [
        (None, "at the end of each run, after 2 to 8 rounds:"),
        ("rounds", "after 8 rounds, or at an early stop:"),
        ("bytes", "of uplink traffic, or at an early stop:"),
    ],
)
def test_a_run_that_stops_early_counts_with_its_result(at: Any, words: str, tmp_path: Path) -> None:
    results = compute({"undefended": UNDEFENDED, "default": {}}, tmp_path, seeds=1)

    cells = Cells(results, TableOptions(at=at))

    shown = [row["loss"].mean for row in cells.table.values()]
    assert shown == [run.final["loss"] for run in results.finished]
    assert words in caption(cells)


@pytest.mark.parametrize(
    ("at", "stops", "expected"),
    [
        (None, (), [7, 4, 1]),
        ("rounds", (), [7, 6, 5]),  # all after one round
        ("rounds", ("a",), [7, 4, 3]),  # the second run sets the budget
        ("rounds", ("a", "b", "c"), [7, 4, 1]),
    ],
)
def test_only_runs_that_did_not_stop_limit_a_budget(
    at: Any, stops: tuple[str, ...], expected: list[float], tmp_path: Path
) -> None:
    losses = {"a": [9, 7], "b": [9, 6, 4], "c": [9, 5, 3, 1]}
    study = study_of(tmp_path, "[axis.x]\na = {}\nb = {}\nc = {}", seeds=1)
    results = made_up(study, lambda x, _: replace(result(loss=losses[x]), stopped_early=x in stops))

    cells = Cells(results, TableOptions(at=at))

    assert [row["loss"].mean for row in cells.table.values()] == expected


@pytest.mark.parametrize("table", ["", 'target = "common"\nat = "seconds"'])
def test_tuning_does_not_prefer_a_fast_start_because_of_a_short_row(
    table: str, tmp_path: Path
) -> None:
    axes = "[axis.row]\nlong = {}\nshort = {}\n[axis.rate]\nfast = {}\nsteady = {}"
    study = study_of(tmp_path, f'{axes}\n[tune]\naxis = "rate"\n[table]\n{table}').tuning()
    losses = {"fast": [9, 4, 3], "steady": [9, 6, 1]}
    lengths = {"long": 3, "short": 2}

    grid = made_up(study, lambda row, rate, _: result(loss=losses[rate][: lengths[row]]))

    assert Choices(grid).labels() == {("long",): "steady", ("short",): "fast"}


@pytest.mark.parametrize("at", [None, "rounds"])
def test_rounds_that_an_audit_has_added_are_no_progress(at: Any, tmp_path: Path) -> None:
    repaired = replace(result(loss=[9, 8, 7, 6, 1]), added_rounds=2)

    cells = Cells(made_up(study_of(tmp_path), lambda _: repaired), TableOptions(at=at))

    assert cells.table[()]["loss"].mean == 1
    assert caption(cells).startswith("Loss after 2 rounds:")


def test_a_curve_ends_at_the_value_of_its_cell(tmp_path: Path) -> None:
    seeds = [replace(result(loss=[9, 7]), stopped_early=True), result(loss=[9, 5, 3, 1])]
    report = StudyReport(made_up(study_of(tmp_path), lambda seed: seeds[seed]))

    (line,) = report.figure("curves").axes[0].lines

    np.testing.assert_array_equal(line.get_xydata(), [[0, 9], [1, 6], [2, 5], [3, 4]])


def test_refuses_a_common_budget_that_last_would_ignore() -> None:
    with raises("conflict", "last"):
        TableOptions(last=0.5, at="rounds")
