"""Failed runs and lost attacks are visible in every table and figure of a study."""

import math
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from matplotlib.artist import Artist
from matplotlib.text import Text
from support.study_samples import made_up, result, study_of

from comlad.errors import Notice
from comlad_cli.study.cells import Cells
from comlad_cli.study.curves import draw_curves
from comlad_cli.study.grid import StudyResults
from comlad_cli.study.report import StudyReport
from comlad_cli.study.result_tables import claims_table, study_table, traffic_table, tuning_table
from comlad_cli.study.run_result import RunResult
from comlad_cli.study.tuning import Choices

RULES = '[axis.rule]\n"mean" = {}\n"median" = {}\n'
ATTACKS = '[axis.attack]\n"ALIE" = {}\n"IPM" = {}\n'
HEALTHY = replace(result(accuracy=[0.1, 0.5, 0.9], loss=[9, 5, 1]), closed=2)
DIVERGED = replace(
    result(accuracy=[0.1, 0.8, math.nan], loss=[9, 1e300, math.nan]),
    failure="diverged: the loss is not finite",
    verdict="diverged",
)
NOT_STARTED = RunResult(failure="invalid")
UNHARMED = replace(HEALTHY, notices=[Notice("attack-did-not-arrive", "the server rejected 45")])


def results_with(
    directory: Path, run: RunResult, tables: str = "", seeds: tuple[int, ...] = (1,), **keys: object
) -> StudyResults:
    """Results of four seeds, in which the mean has this run under IPM with the given seeds."""

    def outcome(rule: str, attack: str, seed: int) -> RunResult:
        return run if (rule, attack) == ("mean", "IPM") and seed in seeds else HEALTHY

    return made_up(study_of(directory, RULES + ATTACKS + tables, seeds=4, **keys), outcome)


def texts_in(figure: Artist) -> str:
    return " | ".join(" ".join(text.get_text().split()) for text in figure.findobj(Text))


def table_of(results: StudyResults) -> list[list[str]]:
    cells = Cells(results, results.study.tables[0])
    return [list(row[1:]) for row in study_table(cells).rows]


@pytest.mark.parametrize(
    ("table", "expected"),
    [
        ("", "1 of 4 failed"),
        ('worst = "attack"', "1 of 4 failed (IPM)"),
        ('mean = "attack"', "1 of 8 failed"),
        ('at = "bytes"', "1 of 4 failed"),
        ("target = 0.5", "1 of 4 failed"),  # even though the run has reached the target first
        ("last = 0.6", "1 of 4 failed"),
        ('value = "uplink_bytes"', "1 of 4 failed"),
    ],
)
def test_a_cell_counts_its_failed_runs(table: str, expected: str, tmp_path: Path) -> None:
    mean, _ = table_of(results_with(tmp_path, DIVERGED, f"[table]\n{table}"))

    assert mean[-1] == expected


def test_a_diverged_baseline_sets_no_target(tmp_path: Path) -> None:
    # Every run would reach an infinite loss at no cost.
    table = '[table]\nvalue = "loss"\ntarget = 0.1\nrelative_to = "mean"'

    _, median = table_of(results_with(tmp_path, DIVERGED, table))

    assert median[-1] == "baseline failed"


def test_a_cell_counts_the_runs_that_reach_its_target(tmp_path: Path) -> None:
    slow = result(accuracy=[0.1, 0.2, 0.3])

    mean, _ = table_of(results_with(tmp_path, slow, "[table]\ntarget = 0.5"))

    assert mean[-1] == "3 of 4 reached"


def test_a_gap_in_a_metric_is_not_the_best_value(tmp_path: Path) -> None:
    gap = result(accuracy=[0.1, math.nan, 0.9])

    mean, _ = table_of(results_with(tmp_path, gap, '[table]\nlast = 0.6\nworst = "attack"'))

    assert mean == ["3 of 4 measured (IPM)"]


@pytest.mark.parametrize(
    ("run", "mark", "meaning"),
    [
        (UNHARMED, "(attack lost)", "did not all arrive"),
        (replace(HEALTHY, skipped=2), "(rounds skipped)", "most rounds were skipped"),
        (replace(HEALTHY, absences="device 3"), "(replies missing)", "have missed rounds"),
    ],
)
@pytest.mark.parametrize("table", ["", 'worst = "attack"'])
def test_every_form_of_a_table_has_the_marks(
    run: RunResult, mark: str, meaning: str, table: str, tmp_path: Path
) -> None:
    results = results_with(tmp_path, run, f"[table]\n{table}")
    report = StudyReport(results)

    mean, median = table_of(results)
    assert mark in mean[-1]
    assert mark not in median[-1]
    assert meaning in report.page()
    assert meaning in report.latex()
    assert sum(meaning in row["remark"] for row in report.cell_rows()) == 1


def test_table_csv_counts_the_failed_runs(tmp_path: Path) -> None:
    rows = list(StudyReport(results_with(tmp_path, DIVERGED)).cell_rows())

    assert [row["failed_runs"] for row in rows] == [0, 1, 0, 0]
    assert math.isnan(rows[1]["mean"])


def test_the_survivors_get_no_mean_curve(tmp_path: Path) -> None:
    figure = draw_curves(results_with(tmp_path, DIVERGED), "loss", ["attack"])

    _, under_ipm = figure.axes
    crosses = [line for line in under_ipm.lines if line.get_marker() == "x"]
    assert [np.asarray(cross.get_xdata()).tolist() for cross in crosses] == [[1]]
    assert len(under_ipm.collections) == 1  # only the median has a band
    assert "mean (1 of 4 failed)" in texts_in(figure)


@pytest.mark.parametrize("for_paper", [False, pytest.param(True, marks=pytest.mark.long)])
@pytest.mark.parametrize(
    ("name", "table"),
    [("curves", ""), ("heatmap", ""), ("points", 'form = "points"'), ("bytes", "")],
)
@pytest.mark.parametrize(
    ("run", "seeds", "expected"),
    [
        (DIVERGED, (1,), "1 of 4 failed"),
        pytest.param(NOT_STARTED, (0, 1, 2, 3), "failed", marks=pytest.mark.long),
    ],
)
def test_every_figure_names_the_failures(
    name: str,
    table: str,
    run: RunResult,
    seeds: tuple[int, ...],
    *,
    expected: str,
    for_paper: bool,
    tmp_path: Path,
) -> None:
    results = results_with(tmp_path, run, f"[table]\n{table}", seeds, engine="processes")

    figure = StudyReport(results).figure(name, for_paper=for_paper)

    figure.canvas.draw()
    in_panels = " ".join(texts_in(axes) for axes in figure.axes)
    assert expected in in_panels


@pytest.mark.long
@pytest.mark.parametrize("for_paper", [False, True])
@pytest.mark.parametrize(
    ("name", "table"), [("curves", ""), ("heatmap", ""), ("points", 'form = "points"')]
)
def test_every_figure_marks_a_lost_attack(
    name: str, table: str, for_paper: bool, tmp_path: Path
) -> None:
    report = StudyReport(results_with(tmp_path, UNHARMED, f"[table]\n{table}"))

    texts = texts_in(report.figure(name, for_paper=for_paper))

    assert texts.lower().count("attack lost") == 2  # the mark and its explanation
    assert "Attack lost: the attack's updates did not all arrive" in texts


@pytest.mark.parametrize(("seeds", "text"), [((1,), "1 of 4 failed"), ((0, 1, 2, 3), "failed")])
def test_the_traffic_table_keeps_a_failed_variant(
    seeds: tuple[int, ...], text: str, tmp_path: Path
) -> None:
    table, _ = traffic_table(results_with(tmp_path, DIVERGED, seeds=seeds))

    assert text in [row[2] for row in table.rows]
    assert {len(row) for row in table.rows} == {len(table.columns)}


def test_the_tuning_table_names_the_failures(tmp_path: Path) -> None:
    grid = results_with(tmp_path, DIVERGED, '[tune]\naxis = "rule"')

    table, _ = tuning_table(Choices(grid), str)

    assert table.rows == [["median", "1 of 8 failed", "0.900"]]


CLAIMS = """
from comlad_cli.study.claims import Claim, Comparison

def claims(results):
    accuracy = results.each("accuracy")
    loss = results.each("loss")
    for attack in ("ALIE", "IPM"):
        mean, median = ("mean", attack), ("median", attack)
        yield Claim(f"accuracy, {attack}", Comparison("", accuracy[median] / accuracy[mean], 2))
        yield Claim(f"loss, {attack}", Comparison("", loss[median] / loss[mean], 2))
"""


@pytest.mark.parametrize(("run", "holds"), [(DIVERGED, False), (UNHARMED, True)])
def test_a_claim_says_if_it_uses_flawed_runs(run: RunResult, holds: bool, tmp_path: Path) -> None:
    (tmp_path / "claims.py").write_text(CLAIMS)

    claims = StudyReport(results_with(tmp_path, run, claims="claims.py")).claims

    # A diverged run has an infinite loss, but must not have an infinite accuracy.
    assert [claim.holds for claim in claims] == [True, True, holds, True]
    assert [claim.uses_flawed_runs for claim in claims] == [False, False, True, True]
    assert "uses failed or marked runs" in claims_table(claims).rows[3][1]


def test_the_python_api_warns_of_failed_runs(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    results_with(tmp_path, DIVERGED).log_warnings(tmp_path, with_failures=True)

    assert caplog.messages == [
        "mean, IPM: seed 1: failed: diverged: the loss is not finite "
        '(affected variants: "mean, IPM")'
    ]
