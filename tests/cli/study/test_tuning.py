"""The choices of `tune`."""

import csv
from pathlib import Path

import pytest
from support.expected_errors import raises
from support.study_samples import made_up, result, study_of

from comlad_cli.study.grid import StudyResults
from comlad_cli.study.report import StudyReport
from comlad_cli.study.run_result import RunResult
from comlad_cli.study.tuning import Choices

GRID = """
[axis.threat]
"none" = { devices.byzantine = 0 }
"ALIE" = { attack = { kind = "alie" } }

[axis.step]
"0.1" = {}
"0.01" = { step.learning_rate = 0.01 }
"1" = { step.learning_rate = 1.0 }

[tune]
axis = "step"
"""
ACCURACIES = {
    "none": {"0.01": 0.45, "0.1": 0.6, "1": 0.99},
    "ALIE": {"0.01": 0.55, "0.1": 0.5, "1": 0.2},
}


def grid(directory: Path, keys: str = "") -> StudyResults:
    """Results whose loss is lowest where the accuracy is worst."""

    def outcome(threat: str, step: str, seed: int) -> RunResult:
        accuracy = ACCURACIES[threat][step]
        return result(accuracy=[0.1, accuracy], loss=[9, accuracy])

    return made_up(study_of(directory, GRID + keys).tuning(), outcome)


# For the steps 0.01, 0.1 and 1, the worst accuracies are 0.45, 0.5 and 0.2. The worst losses are
# 0.55, 0.6 and 0.99, and the mean accuracies are 0.5, 0.55 and 0.595.
@pytest.mark.parametrize(
    ("keys", "chosen"),
    [
        ("", ["0.1", "0.1"]),
        ("worst = []", ["1", "0.01"]),
        ('by = "loss"\nworst = "threat"', ["0.01", "0.01"]),
        ('[table]\nvalue = "loss"', ["0.01", "0.01"]),
        ('[table]\nmean = "threat"', ["1", "1"]),
    ],
)
def test_chooses_by_the_table_under_the_worst_attack(
    keys: str, chosen: list[str], tmp_path: Path
) -> None:
    assert [*Choices(grid(tmp_path, keys)).labels().values()] == chosen


def test_ignores_an_attack_under_which_every_label_fails(tmp_path: Path) -> None:
    results = grid(tmp_path)
    failed = {labels: [RunResult(failure="no")] * 2 for labels in results.runs if "ALIE" in labels}

    assert Choices(StudyResults(results.study, {**results.runs, **failed})).methods[()].label == "1"


def test_chooses_for_each_number_of_byzantine_devices(tmp_path: Path) -> None:
    axis = '[axis.f]\n"1" = {}\n"2" = { devices.byzantine = 2 }\n'
    study = study_of(tmp_path, axis + GRID).tuning()

    assert Choices(made_up(study, lambda *_: result(loss=[9, 1]))).axes == ["f"]


def test_finds_the_ends_of_the_grid_by_value(tmp_path: Path) -> None:
    first, smallest = (Choices(grid(tmp_path, keys)).methods[()] for keys in ("", 'by = "loss"'))

    assert (first.is_at_end, smallest.is_at_end) == (False, True)


def test_a_label_that_relies_on_a_default_can_be_an_end_of_the_grid(tmp_path: Path) -> None:
    loads = "default = {}\ntwo = { coding.load = 2 }\nthree = { coding.load = 3 }"
    study = study_of(tmp_path, f'[axis.load]\n{loads}\n[tune]\naxis = "load"').tuning()

    def is_at_end(best: str) -> bool:
        results = made_up(study, lambda load, seed: result(loss=[9, 1 if load == best else 2]))
        return Choices(results).methods[()].is_at_end

    assert is_at_end("default")  # its load is 1
    assert not is_at_end("two")


def test_reports_the_grid(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    tuning = grid(tmp_path, "worst = []")
    final = made_up(tuning.study.with_choice(Choices(tuning).labels()), lambda *_: result(loss=[9]))
    report = StudyReport(StudyResults(final.study, final.runs, tuning))
    monkeypatch.setattr(report, "figures", {})

    report.write(tmp_path)
    report.print(tmp_path)

    assert "| none | 1 (end of the grid) | 0.600 | 0.450 | **0.990** |" in report.page()
    assert "1 (end of the grid)" in capsys.readouterr().out
    rows = list(csv.DictReader((tmp_path / "tuning.csv").read_text().splitlines()))
    # There is one row per run: 2 threats × 3 steps × 2 seeds.
    assert (len(rows), rows[-1]["step"], rows[-1]["accuracy"]) == (12, "1", "0.2")


def test_refuses_an_unknown_axis(tmp_path: Path) -> None:
    with raises("unknown-name", "axis"):
        grid(tmp_path, 'worst = "thread"')


class TestValue:
    AXIS = '[axis.step]\n"small" = {}\n"large" = {}\n'

    def best(self, directory: Path, tune: str, small: RunResult, large: RunResult) -> str:
        study = study_of(directory, f'{self.AXIS}[tune]\naxis = "step"\n{tune}\n')
        runs = {"small": small, "large": large}
        return Choices(made_up(study.tuning(), lambda step, _: runs[step])).labels()[()]

    def test_of_a_metric_the_largest_if_told(self, tmp_path: Path) -> None:
        runs = result(loss=[9.0, 1.0], f1=[0.0, 0.2]), result(loss=[9.0, 1.0], f1=[0.0, 0.8])

        assert self.best(tmp_path, 'by = "f1"\nbest = "largest"', *runs) == "large"

    def test_takes_the_smallest_value_of_a_function(self, tmp_path: Path) -> None:
        (tmp_path / "own.py").write_text("def worst(run): return max(run.metrics['loss'][1:])\n")
        runs = result(loss=[9, 5, 3]), result(loss=[9, 7, 1])

        assert self.best(tmp_path, "", *runs) == "large"
        assert self.best(tmp_path, 'by = "own.py:worst"', *runs) == "small"

    def test_takes_the_largest_accuracy(self, tmp_path: Path) -> None:
        runs = result(accuracy=[0.1, 0.5]), result(accuracy=[0.1, 0.8])

        assert self.best(tmp_path, 'by = "accuracy"', *runs) == "large"

    @pytest.mark.parametrize("by", ["loss", "accuracy"])
    def test_does_not_take_what_diverged(self, by: str, tmp_path: Path) -> None:
        run = result(loss=[9, float("nan")], accuracy=[0.1, 0.9])
        diverged = RunResult(run.rounds, run.metrics, failure="diverged", verdict="diverged")

        best = self.best(
            tmp_path, f'by = "{by}"', diverged, result(loss=[9, 8], accuracy=[0.1, 0.2])
        )

        assert best == "large"

    def test_is_taken_where_the_table_takes_it(self, tmp_path: Path) -> None:
        runs = result(loss=[9, 2, 2, 2]), result(loss=[9, 8, 7, 1])

        assert self.best(tmp_path, "", *runs) == "large"
        assert self.best(tmp_path, "[table]\nlast = 0.5", *runs) == "small"
        assert self.best(tmp_path, "[table]\ntarget = 3.0", *runs) == "small"
