"""`make check-results` finds changed results, and knows every published report."""

import csv
from pathlib import Path

import pytest
from support.paths import ROOT
from support.tools.published_runs import check
from support.tools.published_runs.__main__ import main
from support.tools.published_runs.check import check_report
from support.tools.published_runs.comparison import Row, deviations, is_within_noise
from support.tools.published_runs.reports import (
    PublishedReport,
    StudyFileReport,
    UncheckedReport,
    find_reports,
)

from comlad.system.files import to_csv
from comlad_cli.study.file import read_study
from comlad_cli.study.grid import StudyResults
from comlad_cli.study.result_tables import results_rows
from comlad_cli.study.runner import Runner, RunOptions
from comlad_cli.study.workers import compute

STUDY = """
seeds = 2

[experiment]
rounds = 3
devices = { count = 3 }
problem = { kind = "quadratic", dimension = 4 }

[axis.step]
small = { step.learning_rate = 0.1 }
large = { step.learning_rate = 0.3 }
"""
PUBLISHED = [report for report in find_reports() if not isinstance(report, UncheckedReport)]


@pytest.fixture
def topic(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The directory of a topic whose study has just been published."""
    directory = tmp_path / "studies/toy"
    directory.mkdir(parents=True)
    (directory / "run.sh").touch()
    (directory / "toy.toml").write_text(STUDY)

    study = read_study(directory / "toy.toml")
    results = [compute(job) for job in Runner(study, tmp_path, RunOptions()).jobs]
    finished = StudyResults(study, {("small",): results[:2], ("large",): results[2:]})
    (directory / "results.csv").write_text(to_csv(results_rows(finished)))

    # A control run needs a new process, which would take most of a test's time.
    monkeypatch.setattr(check, "_control_run", lambda report, run, target, kernels: target)
    return directory


def check_all(topic: Path, *options: str) -> int:
    return main(find_reports(topic.parents[1]), ["--runs", "4", *options])


def rows_in(topic: Path) -> list[dict[str, str]]:
    return list(csv.DictReader((topic / "results.csv").read_text().splitlines()))


def edit(file: Path, old: str, new: str) -> None:
    assert old in file.read_text()
    file.write_text(file.read_text().replace(old, new))


def test_passes_untouched_results(topic: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert check_all(topic) == 0
    assert capsys.readouterr().out.count("(identical model)") == 4  # 2 step sizes × 2 seeds


@pytest.mark.parametrize(("column", "factor"), [("loss", 1.001), ("uplink_bytes", 1.00001)])
def test_finds_a_tampered_value(
    topic: Path, capsys: pytest.CaptureFixture[str], column: str, factor: float
) -> None:
    rows = rows_in(topic)
    rows[3][column] = str(float(rows[3][column]) * factor)
    (topic / "results.csv").write_text(to_csv(rows))

    assert check_all(topic) == 1

    output = capsys.readouterr().out
    assert "differs       step = large; seed = 1\n" in output
    assert f"{column}: {rows[3][column]} -> " in output
    assert "make results-toy" in output


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("large =", "larger =", "no longer exist"),
        ("seeds = 2", "seeds = 3", "are not published"),
        ("0.3", "0.4", "loss: "),
        ("0.3", "-0.3", "now fails"),
        ("[experiment]", "[experiments]", "cannot list the runs"),
    ],
)
def test_finds_a_changed_study(
    topic: Path, capsys: pytest.CaptureFixture[str], old: str, new: str, message: str
) -> None:
    edit(topic / "toy.toml", old, new)

    assert check_all(topic) == 1
    assert message in capsys.readouterr().out


def test_does_not_excuse_a_missing_input(topic: Path) -> None:
    problem = 'kind = "ridge-regression", data = "table.csv"'
    edit(topic / "toy.toml", 'kind = "quadratic", dimension = 4', problem)

    assert check_all(topic) == 1


@pytest.mark.long
@pytest.mark.torch
def test_does_not_check_a_run_whose_dataset_is_not_installed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GCIDE", str(tmp_path / "absent.dz"))
    (report,) = [report for report in PUBLISHED if report.name == "time-to-quality"]

    (result,) = check_report(report, count=1, seed=0)

    assert result.agreement == "not checked"
    assert "install the Debian package dict-gcide" in result.text


def test_a_run_that_is_sensitive_to_rounding_is_inconclusive(
    topic: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def with_larger_loss(row: Row) -> Row:
        return {**row, "loss": str(1.01 * float(row["loss"]))}

    def control_run(report: object, run: Row, row: Row, kernels: object) -> Row:
        """Only the last CPU's rounding has an effect, as can happen with a quantizer."""
        return with_larger_loss(row) if kernels == check._OLDER_CPUS[-1] else row

    (topic / "results.csv").write_text(to_csv(map(with_larger_loss, rows_in(topic))))
    monkeypatch.setattr(check, "_control_run", control_run)

    assert check_all(topic) == 0

    output = capsys.readouterr().out
    assert "runs that agree: 0" in output
    assert "inconclusive: toy" in output


def test_lists_runs_that_take_too_long(topic: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (topic / "results.csv").write_text(to_csv(row | {"seconds": "9"} for row in rows_in(topic)))

    assert check_all(topic, "--max-seconds", "5") == 2

    output = capsys.readouterr().out
    assert "4 of 4 runs took more than 5 s" in output
    assert "not checked: toy" in output


def test_a_report_counts_as_checked_if_only_some_runs_take_too_long(
    topic: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    slow, *others = rows_in(topic)
    rows = [slow | {"seconds": "9"}, *(row | {"seconds": "1"} for row in others)]
    (topic / "results.csv").write_text(to_csv(rows))

    assert check_all(topic, "--max-seconds", "5") == 0

    output = capsys.readouterr().out
    assert "1 of 4 runs took more than 5 s" in output
    assert "not checked: toy" not in output


def test_the_seed_selects_the_sample(topic: Path) -> None:
    (report,) = find_reports(topic.parents[1])

    def sample(seed: int) -> str:
        (result,) = check_report(report, count=1, seed=seed)
        return result.text

    samples = [sample(seed) for seed in range(5)]

    assert samples == [sample(seed) for seed in range(5)]
    assert len(set(samples)) > 1


def test_finds_the_tuned_label_of_a_row(topic: Path) -> None:
    edit(topic / "toy.toml", "seeds = 2", 'seeds = 2\ntune = { axis = "step" }')
    rows = [row for row in rows_in(topic) if row.pop("step") == "large"]
    (topic / "results.csv").write_text(to_csv(rows))

    assert check_all(topic) == 0


@pytest.mark.long
def test_a_stable_run_matches_its_control(topic: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()
    (report,) = find_reports(topic.parents[1])
    run = {"step": "large", "seed": "0"}
    (row,) = report.rerun(run)

    control = check._control_run(report, run, row, check._OLDER_CPUS[-1])

    assert deviations(row, control) == []


def test_finds_results_of_unknown_origin(topic: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (topic / "other.csv").touch()

    assert check_all(topic, "toy/other") == 1
    assert "other.toml" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("column", "before", "after", "agrees"),
    [
        # The relative tolerance is 1e-4 for metrics and 1e-12 for counts.
        ("loss", "1.0", "1.00001", True),
        ("loss", "1e-30", "3e-30", True),  # values up to 1e-12 count as zero
        ("loss", "1e-8", "2e-8", False),
        ("loss", "1.0", "nan", False),
        ("loss", "1.0", "", False),
        ("attack_success_rate", "nan", "", True),
        ("uplink_bytes", "8968942710", "8968942711", False),
        ("curve", "10 20", "10 21", False),
        ("curve", "10 20", "10 20 30", False),
        ("failure", "it failed", "the run failed", True),
        ("failure", "it failed", "", False),
        ("model_sha256", "ab", "cd", True),
    ],
)
def test_compares_each_kind_of_column(column: str, before: str, after: str, agrees: bool) -> None:
    assert (deviations({column: before}, {column: after}) == []) is agrees


@pytest.mark.parametrize("clock", ["measured", "simulated"])
def test_compares_only_simulated_times(clock: str) -> None:
    found = deviations({"clock": clock, "seconds": "1"}, {"clock": clock, "seconds": "2"})

    assert bool(found) is (clock == "simulated")


@pytest.mark.parametrize(
    ("change", "is_excused"),
    [
        # The noise is 1%, and it excuses a deviation up to ten times as large.
        ({"loss": "1.05"}, True),
        ({"loss": "1.5"}, False),
        ({"loss": "nan"}, False),
        ({"uplink_bytes": "1001"}, False),
    ],
)
def test_rounding_excuses_only_a_comparable_deviation(change: Row, is_excused: bool) -> None:
    row = {"loss": "1.0", "uplink_bytes": "1000"}
    noise = deviations(row, row | {"loss": "1.01"})

    (deviation,) = deviations(row, {**row, **change})

    assert is_within_noise(deviation, noise) is is_excused


def listing_marks(report: PublishedReport) -> list[pytest.MarkDecorator]:
    """Only a study file lists its runs without a new process or a calculation."""
    if report.name == "time-to-quality":  # its scripts import PyTorch
        return [pytest.mark.long, pytest.mark.torch]
    return [] if isinstance(report, StudyFileReport) else [pytest.mark.long]


@pytest.mark.parametrize(
    "report",
    [pytest.param(report, marks=listing_marks(report)) for report in PUBLISHED],
    ids=lambda report: report.name,
)
def test_a_published_report_has_a_row_for_each_run(report: PublishedReport) -> None:
    assert list(check_report(report, count=0, seed=0)) == []


def test_knows_every_published_results_file() -> None:
    files = ROOT.glob("studies/**/results.csv")

    assert {file for file in files if "out" not in file.relative_to(ROOT).parts} <= {
        report.file for report in PUBLISHED
    }
