"""The values of table cells, and the marking of the best ones."""

import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises
from support.study_samples import AXES, made_up, result, results_of, study_of

from comlad.errors import ConfigError, Notice
from comlad_cli.study.cells import Cell, Cells, differ, with_error
from comlad_cli.study.options import TableOptions
from comlad_cli.study.result_tables import caption
from comlad_cli.study.run_result import RunResult

RULES = '[axis.rule]\n"mean" = {}\n"median" = {}\n'
FAILED = RunResult(failure="it diverged")


def cells_of(directory: Path, table: str, losses: Sequence[float]) -> Cells:
    """Cells whose loss falls from 9 to the variant's entry of `losses`, plus 0.1 × the seed."""
    study = study_of(directory, f"{AXES}\n[table]\n{table}\n")
    labels = [tuple(variant.labels.values()) for variant in study.variants()]
    by_labels = dict(zip(labels, losses, strict=True))
    results = made_up(
        study,
        lambda *labels: result(loss=[9.0, by_labels[labels[:-1]] + labels[-1] / 10]),
    )
    return Cells(results, study.tables[0])


def means(cells: Cells) -> list[list[float]]:
    return [[cell.mean for cell in row.values()] for row in cells.table.values()]


def rules(directory: Path, table: str, **runs: RunResult) -> Cells:
    """The table of a mean and a median, with one seed each."""
    study = study_of(directory, f"{RULES}[table]\n{table}\n", seeds=1)
    return Cells(made_up(study, lambda rule, _: runs[rule]), study.tables[0])


def test_the_second_axis_is_across(tmp_path: Path) -> None:
    cells = cells_of(tmp_path, "", [1, 2, 3, 4])

    assert (cells.rows, cells.across, cells.columns) == (["rule"], "load", ["d = 1", "d = 2"])
    # Seeds 0 and 1 add an average of 0.05 to each loss.
    assert means(cells) == [[pytest.approx(1.05), pytest.approx(2.05)], [3.05, 4.05]]


def test_rows_and_columns_can_be_swapped(tmp_path: Path) -> None:
    cells = cells_of(tmp_path, 'rows = "load"', [1, 2, 3, 4])

    assert (cells.rows, cells.across) == (["load"], "rule")
    assert means(cells) == [[pytest.approx(1.05), 3.05], [pytest.approx(2.05), 4.05]]


def test_shows_the_worst_of_an_axis(tmp_path: Path) -> None:
    cells = cells_of(tmp_path, 'worst = "load"', [1, 3, 2, 1])

    mean, median = (row["loss"] for row in cells.table.values())
    assert (mean.worst, median.worst) == ("d = 2", "d = 1")
    assert [mean.mean, median.mean] == pytest.approx([3.05, 2.05])
    assert (mean.is_best, median.is_best) == (False, True)


def test_shows_the_mean_over_an_axis(tmp_path: Path) -> None:
    cells = cells_of(tmp_path, 'mean = "load"', [1, 3, 2, 1])

    assert means(cells) == [[pytest.approx(2.05)], [pytest.approx(1.55)]]
    assert cells.table["mean",]["loss"].error == pytest.approx(0.05)  # over the seeds alone


def test_has_a_column_for_each_value(tmp_path: Path) -> None:
    (tmp_path / "own.py").write_text("def fall(run): return run.value('loss') - 9\n")
    value = 'value = ["loss", "own.py:fall", "uplink_bytes"]'

    cells = cells_of(tmp_path, value, [1, 2, 3, 4])

    assert (cells.rows, cells.across) == (["rule", "load"], None)
    first = cells.table["mean", "d = 1"]
    # `fall` is 1.05 − 9, and the only round sends 100 bytes.
    assert [cell.mean for cell in first.values()] == [1.05, -7.95, 100]


def test_joins_the_docstrings_of_functions_into_one_caption(tmp_path: Path) -> None:
    functions = 'def a(run): "ε, a bound."; return 1\ndef b(run): "The rate."; return 2\n'
    (tmp_path / "own.py").write_text(functions, "utf-8")

    cells = cells_of(tmp_path, 'value = ["own.py:a", "own.py:b"]', [1, 2, 3, 4])

    assert caption(cells).startswith("ε, a bound and the rate")


@pytest.mark.parametrize(("target", "is_explained"), [('"common"', True), ("5", False)])
def test_explains_a_target_that_it_chose(target: str, is_explained: bool, tmp_path: Path) -> None:
    cells = cells_of(tmp_path, f"target = {target}", [1, 2, 3, 4])

    assert ("last tenth" in caption(cells)) == is_explained


def test_the_largest_accuracy_and_the_smallest_loss_are_the_best(tmp_path: Path) -> None:
    runs = {"mean": result(accuracy=[0, 0.5], loss=[9, 3]), "median": result(accuracy=[0, 0.9])}
    runs["median"] = result(accuracy=[0, 0.9], loss=[9, 4])

    cells = rules(tmp_path, 'value = ["accuracy", "loss"]', **runs)

    best = {
        column: [row[column].is_best for row in cells.table.values()] for column in cells.values
    }
    assert best == {"accuracy": [False, True], "loss": [True, False]}


@pytest.mark.parametrize("prefix", ["", "site_"])
@pytest.mark.parametrize("metric", ["balanced_accuracy", "f1", "auc", "r2", "rmse", "perplexity"])
def test_knows_the_direction_of_built_in_metrics(metric: str, prefix: str, tmp_path: Path) -> None:
    name = prefix + metric
    curves: list[dict[str, Any]] = [{name: [0.5, final]} for final in (0.1, 0.9)]
    low, high = (result(**curve) for curve in curves)

    cells = rules(tmp_path, f'value = "{name}"', mean=low, median=high)

    is_error = metric in ("rmse", "perplexity")
    assert [row[name].is_best for row in cells.table.values()] == [is_error, not is_error]


def test_the_best_can_be_the_largest(tmp_path: Path) -> None:
    runs = {"mean": result(distance=[0, 3]), "median": result(distance=[0, 4])}

    cells = rules(tmp_path, 'value = "distance"\nbest = "largest"', **runs)

    assert [row["distance"].is_best for row in cells.table.values()] == [False, True]


@pytest.mark.parametrize(("seeds", "tested"), [(3, False), (4, False), (5, True)])
def test_marks_the_best_mean_and_tests_from_five_seeds_on(
    seeds: int, tested: bool, tmp_path: Path
) -> None:
    runs = {"mean": [0.2, 0.6, 0.799, 0.9, 0.8], "median": [0.798] * 5}
    study = study_of(tmp_path, RULES, seeds=seeds)
    results = made_up(study, lambda rule, seed: result(accuracy=[0.1, runs[rule][seed]]))

    mean, median = (row["accuracy"] for row in Cells(results, study.tables[0]).table.values())

    assert (mean.is_best, median.is_best) == (False, True)
    assert (mean.is_within_noise, median.is_within_noise) == (tested, False)


def test_marks_nothing_if_all_are_equal(tmp_path: Path) -> None:
    cells = cells_of(tmp_path, "", [1, 2, 1, 3])

    best = [[cell.is_best for cell in row.values()] for row in cells.table.values()]
    assert best == [[False, True], [False, False]]


def test_names_the_function_that_failed(tmp_path: Path) -> None:
    (tmp_path / "own.py").write_text("def fall(run): return run.metrics['los'][0]\n")

    with pytest.raises(ConfigError, match=r"own\.py:fall .*'los'"):
        cells_of(tmp_path, 'value = "own.py:fall"', [1, 2, 3, 4])


class TestComparison:
    LONG = result(loss=[9, 5, 3, 1])
    SHORT = result(loss=[9, 7, 4])

    def shown(self, directory: Path, table: str) -> list[float]:
        cells = rules(directory, table, mean=self.LONG, median=self.SHORT)
        return [row["loss"].mean for row in cells.table.values()]

    @pytest.mark.parametrize("at", ["rounds", "bytes", "seconds"])
    def test_is_where_all_runs_have_arrived(self, at: str, tmp_path: Path) -> None:
        assert self.shown(tmp_path, f'at = "{at}"') == [3, 4]  # both losses after round 2

    def test_has_the_bytes_and_seconds_until_there(self, tmp_path: Path) -> None:
        value = 'value = ["uplink_bytes", "seconds"]\nat = "rounds"'

        cells = rules(tmp_path, value, mean=self.LONG, median=self.SHORT)

        assert means(cells) == [[200, 1], [200, 1]]

    def test_is_by_the_mean_of_the_last_rounds(self, tmp_path: Path) -> None:
        # The last half contains rounds 2 and 3 of LONG, but only round 2 of SHORT.
        assert self.shown(tmp_path, "last = 0.5") == [2, 4]

    # Both runs reach the target in round 2. Each round takes 100 bytes and 0.5 s.
    @pytest.mark.parametrize(
        ("at", "cost"), [("bytes", [200, 200]), ("rounds", [2, 2]), ("seconds", [1, 1])]
    )
    def test_is_by_the_cost_of_a_target(self, at: str, cost: list[float], tmp_path: Path) -> None:
        assert self.shown(tmp_path, f'target = 4.0\nat = "{at}"') == cost

    def test_a_target_that_is_not_reached_has_no_cost(self, tmp_path: Path) -> None:
        first, second = self.shown(tmp_path, "target = 2.0")

        assert (first, math.isnan(second)) == (300, True)  # 3 rounds of 100 bytes


@pytest.mark.parametrize(
    ("accuracy", "rounds"),
    [
        ([0.1, 0.9, 0.5, 0.8, 0.9], 3),  # the peak in round 1 has passed
        ([0.1, 0.9, 0.9, 0.9, 0.7], math.nan),
        ([0.1, 0.8, math.nan, 0.9, math.nan], 1),  # site metrics may have gaps
    ],
)
def test_a_target_is_reached_once_a_run_keeps_it(accuracy: list[float], rounds: float) -> None:
    reached = result(accuracy=accuracy).reached("accuracy", 0.8, "rounds", largest=True)

    assert reached == pytest.approx(rounds, nan_ok=True)


class TestCommonTarget:
    def test_is_the_largest_final_loss(self, tmp_path: Path) -> None:
        runs = {"mean": result(loss=[9, 5, 3, 1]), "median": result(loss=[9, 7, 4])}

        assert rules(tmp_path, 'target = "common"', **runs).target == 4

    def test_is_the_smallest_final_accuracy_and_no_passing_peak(self, tmp_path: Path) -> None:
        runs = {"mean": result(accuracy=[0.1, 0.9]), "median": result(accuracy=[0.1, 0.8, 0.7])}

        assert rules(tmp_path, 'target = "common"', **runs).target == 0.7

    def test_is_below_a_peak_in_the_last_round(self, tmp_path: Path) -> None:
        noisy = result(accuracy=[0.1] * 10 + [0.8] * 9 + [0.85])

        cells = rules(tmp_path, 'target = "common"\nat = "rounds"', mean=noisy, median=noisy)

        assert cells.target == 0.8  # the last tenth has two of the twenty values
        assert means(cells) == [[10], [10]]

    def test_ignores_runs_that_never_improve(self, tmp_path: Path) -> None:
        runs = {"mean": result(loss=[9, 5, 3]), "median": result(loss=[9, 10, 12])}

        cells = rules(tmp_path, 'target = "common"', **runs)

        assert cells.target == 3
        assert math.isnan(cells.table["median",]["loss"].mean)

    def test_ignores_a_run_that_stays_level_or_is_untrained(self) -> None:
        results = results_of(
            trained=[result(loss=[9, 3])],
            level=[result(loss=[9, 5, 9])],
            untrained=[replace(result(loss=[9, 8]), verdict="untrained")],
            without_loss=[result(distance=[9, 8])],
        )

        assert Cells(results, TableOptions(target="common")).target == 3

    def test_must_be_of_a_metric(self, tmp_path: Path) -> None:
        runs = {"mean": result(loss=[9, 5]), "median": result(loss=[9, 7])}

        with raises("conflict", "table.value"):
            rules(tmp_path, 'target = "common"\nvalue = "seconds"', **runs)


def test_a_run_that_failed_is_the_worst(tmp_path: Path) -> None:
    study = study_of(tmp_path, AXES + '[table]\nworst = "load"\n')
    results = made_up(
        study,
        lambda rule, load, seed: FAILED if (rule, load) == ("mean", "d = 1") else result(loss=[9]),
    )

    cells = Cells(results, study.tables[0])

    failed = cells.table["mean",]["loss"]
    assert (failed.worst, failed.shortfall) == ("d = 1", "failed")
    assert not failed.is_best


@pytest.mark.parametrize("options", [{}, {"last": 0.5}, {"target": 5.0}])
def test_a_run_that_failed_after_good_rounds_is_not_the_best(options: dict[str, Any]) -> None:
    failed = replace(result(loss=[9, 1, 1]), failure="it stopped")
    results = results_of(failed=[failed], finished=[result(loss=[9, 7, 4])])

    first, second = (row["loss"] for row in Cells(results, TableOptions(**options)).table.values())

    assert math.isnan(first.mean)
    assert (first.is_best, second.is_best) == (False, True)


@pytest.mark.parametrize(("second", "is_best"), [([3, 4], True), ([2, 1.5], False)])
def test_a_measured_time_must_beat_every_row(second: list[float], is_best: bool) -> None:
    def timed(*seconds: float) -> list[RunResult]:
        return [replace(result(loss=[9, 1]), seconds=[0, total]) for total in seconds]

    results = results_of(fast=timed(1, 2), second=timed(*second), slow=timed(8, 9))

    assert Cells(results, TableOptions("seconds")).table["fast",]["seconds"].is_best == is_best


def test_the_worst_label_is_the_one_with_the_most_failures() -> None:
    run = result(loss=[9, 1])
    results = results_of(never=[run, run], once=[run, FAILED], twice=[FAILED, FAILED])

    cell = Cells(results, TableOptions(worst="rule")).table[()]["loss"]

    assert (cell.worst, cell.failed_runs) == ("twice", 2)


def test_the_worst_accuracy_is_the_smallest() -> None:
    results = results_of(high=[result(accuracy=[0, 0.9])], low=[result(accuracy=[0, 0.5])])

    cell = Cells(results, TableOptions(worst="rule")).table[()]["accuracy"]

    assert (cell.worst, cell.mean) == ("low", 0.5)


@pytest.mark.parametrize(
    ("run", "columns"),
    [
        (result(loss=[9, 1]), ["loss"]),
        (result(loss=[9, 1], accuracy=[0, 1]), ["accuracy", "loss"]),
        (FAILED, ["accuracy", "loss"]),
    ],
)
def test_a_list_of_values_drops_an_accuracy_that_the_problem_lacks(
    run: RunResult, columns: list[str]
) -> None:
    assert Cells(results_of(a=[run]), TableOptions(("accuracy", "loss"))).columns == columns


def test_refuses_accuracy_as_the_only_value_if_the_problem_lacks_it() -> None:
    with raises("unknown-name", "table.value"):
        Cells(results_of(a=[result(loss=[9, 1])]), TableOptions("accuracy"))


def test_refuses_values_that_runs_do_not_have(tmp_path: Path) -> None:
    with raises("unknown-name", "table.value"):
        cells_of(tmp_path, 'value = "los"', [1, 2, 3, 4])


class TestRelativeTarget:
    OPTIONS = TableOptions(("loss", "skipped_rounds"), target=1.0, relative_to="base", at="rounds")
    RUN = result(loss=[9, 7, 5, 3, 1])

    def test_is_added_to_the_last_fifth_of_the_baseline(self) -> None:
        baseline = result(loss=[9] * 9 + [5, 3])

        cells = Cells(results_of(base=[baseline], other=[self.RUN]), self.OPTIONS)

        # The rounds 9 and 10 have a mean of 4, so the target is 5.
        assert means(cells) == [[9, 0], [2, 0]]

    @pytest.mark.parametrize(
        "baseline",
        [result(loss=[9, math.nan]), result(distance=[9, 1]), replace(RUN, failure="it stopped")],
    )
    def test_is_never_reached_if_the_baseline_has_no_value(self, baseline: RunResult) -> None:
        cells = Cells(results_of(base=[baseline], other=[self.RUN]), self.OPTIONS)

        loss, total = cells.table["other",].values()
        assert math.isnan(loss.mean)
        assert (total.mean, total.shortfall) == (0, "")

    def test_has_the_marks_of_the_baseline(self) -> None:
        baseline = replace(self.RUN, absences="device 3")

        cells = Cells(results_of(base=[baseline], other=[self.RUN]), self.OPTIONS)

        assert [cell.marks for cell in cells.table["other",].values()] == [["replies missing"], []]


class TestMarks:
    RUN = replace(result(loss=[9, 5, 3, 2, 1]), closed=4)

    @pytest.mark.parametrize(
        ("fields", "marks"),
        [
            ({"skipped": 2}, []),
            ({"skipped": 3}, ["rounds skipped"]),
            ({"skipped": 3, "failure": "it diverged"}, []),
            ({"attack_start": 3}, []),
            ({"attack_start": 4}, ["attack idle"]),
            ({"notices": [Notice("attack-changed-nothing", "")]}, ["attack idle"]),
            ({"notices": [Notice("run-is-untrained", "")]}, []),
        ],
    )
    def test_apply_if_any_finished_run_has_the_flaw(
        self, fields: dict[str, Any], marks: list[str]
    ) -> None:
        results = results_of(a=[self.RUN, replace(self.RUN, **fields)])

        assert Cells(results, TableOptions()).marks == marks

    def test_name_a_tunnel_that_only_one_seed_has_used(self) -> None:
        results = results_of(a=[self.RUN, replace(self.RUN, tunneled_hosts=["b"])])

        assert Cells(results, TableOptions("tcp_bytes")).marks == ["tunneled"]

    def test_do_not_apply_to_a_run_without_rounds(self) -> None:
        assert Cells(results_of(a=[result(loss=[9])]), TableOptions()).marks == []

    @pytest.mark.parametrize(
        ("options", "marks"),
        [({}, ["attack idle"]), ({"target": 1.0}, []), ({"value": "skipped_rounds"}, [])],
    )
    def test_ignore_the_budget_if_a_value_covers_the_whole_run(
        self, options: dict[str, Any], marks: list[str]
    ) -> None:
        results = results_of(short=[result(loss=[9, 5])], late=[replace(self.RUN, attack_start=2)])

        assert Cells(results, TableOptions(at="rounds", **options)).marks == marks


class TestDiffer:
    @pytest.mark.parametrize(("mean", "is_significant"), [(2.4, False), (2.6, True)])
    def test_is_two_sided_at_five_percent(self, mean: float, is_significant: bool) -> None:
        # The standard error is 1 / √3, so t is 4.16 or 4.50. The critical value is 4.30.
        values = mean + np.array([-1.0, 0, 1])

        assert differ(Cell(values), Cell(np.zeros(3))) == is_significant

    def test_a_shift_from_zero_may_vary_by_rounding(self) -> None:
        assert differ(Cell(np.array([0.1 + 0.2, 0.3, 0.3])), Cell(np.zeros(3)))

    def test_equal_cells_do_not_differ(self) -> None:
        assert not differ(Cell(np.zeros(3)), Cell(np.zeros(3)))

    def test_equal_shifts_of_all_seeds_are_not_noise(self) -> None:
        noise = np.array([0.1, 0.9, 0.4])

        assert differ(Cell(noise + 0.01), Cell(noise))

    def test_noise_is_not_a_difference(self) -> None:
        assert not differ(Cell(np.array([0.5, 0.6, 0.4])), Cell(np.array([0.6, 0.4, 0.49])))

    def test_noise_of_tiny_values_is_not_a_difference(self) -> None:
        assert not differ(
            Cell(np.array([5e-12, 6e-12, 4e-12])), Cell(np.array([6e-12, 4e-12, 5e-12]))
        )


def test_a_target_is_reached_from_below_if_the_largest_is_best(tmp_path: Path) -> None:
    run = result(loss=[9.0, 8.0, 7.0], f1=[0.1, 0.5, 0.9])
    options = 'value = "f1"\nbest = "largest"\nat = "rounds"\n'

    cells = rules(tmp_path, f"{options}target = 0.5", mean=run, median=run)
    common = rules(tmp_path, f'{options}target = "common"', mean=run, median=run)

    assert means(cells) == [[run.rounds[1]], [run.rounds[1]]]
    assert common.target == 0.9


@pytest.mark.parametrize(
    ("mean", "error", "text"),
    [
        (0.74213, 0.0219, "0.742 ± 0.022"),
        (1.00003, 1e-5, "1.000030 ± 0.000010"),
        (1234.5, 67.8, "1234 ± 68"),
        (2e9, 1e9, "(2.0 ± 1.0)e9"),
        (3.14159e-7, 2e-9, "(3.142 ± 0.020)e-7"),
        (1.5e-3, 2e-4, "0.00150 ± 0.00020"),
        (1.5e-4, 2e-5, "(1.50 ± 0.20)e-4"),
        (1.5e4, 2e3, "15000 ± 2000"),
        (1.5e5, 2e4, "(1.50 ± 0.20)e5"),
        (0.0, 2e-7, "(0.0 ± 2.0)e-7"),
        (1.0, 1e-12, "1.000000000 ± 0.000000000"),
        (0.5, 0.0, "0.500 ± 0.000"),
        (0.0, 0.0, "0.000 ± 0.000"),
        (0.12345678, math.nan, "0.1235"),
        (math.inf, 1.0, "not finite"),
    ],
)
def test_rounds_a_mean_to_its_error(mean: float, error: float, text: str) -> None:
    assert with_error(mean, error) == text
