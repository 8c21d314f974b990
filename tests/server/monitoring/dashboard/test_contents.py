import math
import random
from itertools import pairwise
from pathlib import Path

import pytest
from support.notices import codes
from support.parity import run_simulated
from support.run_events import tracker_after
from support.run_files import RunFiles
from support.samples import small

from comlad.errors import Notice
from comlad_server.monitoring.advice.before import before_run
from comlad_server.monitoring.dashboard.contents import Curve, RunContents, find_runs
from comlad_server.records.events.training import WarningIssued


@pytest.fixture
def run(tmp_path: Path) -> RunFiles:
    return RunFiles(tmp_path / "run")


def test_finds_runs_up_to_a_depth(tmp_path: Path) -> None:
    for name in ("", "b", "a/earlier", "a/b/c", ".hidden"):
        RunFiles(tmp_path / name)
    (tmp_path / "no-run").mkdir()

    assert find_runs(tmp_path, 2) == [tmp_path, tmp_path / "a/earlier", tmp_path / "b"]


def test_shows_the_numbers_of_the_rounds(run: RunFiles) -> None:
    run.add({}, {"accuracy": 0.5}, {"loss": None})

    curve = RunContents(run.directory).view()["curve"]

    assert curve["rounds"] == [1, 2, 3]
    # By default, round t has a loss of 1 / (t + 1), uploads 3 × 120 B and takes 0.1 s.
    assert curve["loss"] == [1.0, 0.5, None]
    assert curve["accuracy"] == [None, 0.5, None]
    assert curve["up_message_bytes"] == [360, 720, 1080]
    assert curve["seconds"] == pytest.approx([0.1, 0.2, 0.3])


def test_shows_site_metrics_at_the_round_of_their_model(run: RunFiles) -> None:
    for sites in ({}, {"dice": 0.5}, {}, {"dice": 0.75}):
        run.add({"sites": sites}, evaluated=False)

    curve = RunContents(run.directory).view()["site_curve"]

    # Site metrics describe the model before their round. Each round uploads 3 × 120 B.
    assert curve["rounds"] == [1, 3]
    assert curve["up_message_bytes"] == [360, 1080]
    assert curve["site_dice"] == [0.5, 0.75]


@pytest.mark.parametrize("kept", [0, 1])
def test_reads_a_run_again_that_was_resumed(run: RunFiles, kept: int) -> None:
    reader = RunContents(run.directory)
    run.add({}, {}, {})
    reader.view()
    run.cut(kept)
    run.add(*[{"seconds": 7.0}] * 4)  # more than before, so that the file is not shorter

    assert reader.view() == RunContents(run.directory).view()


def test_compares_devices_that_were_measured_in_different_rounds(run: RunFiles) -> None:
    # All distances are a tenth in the second round, and only device 2 is farther than others.
    run.add(
        {"replies": {"distance": [10.0, 10.0, None]}}, {"replies": {"distance": [1.0, None, 3]}}
    )

    view = RunContents(run.directory).view()
    distances = view["replies"]["distance"]

    assert distances[0] == pytest.approx(5.5)  # the mean of 10 and 1
    assert distances[1] < distances[2]


def test_shows_only_the_last_distances_if_the_byzantine_devices_are_redrawn(run: RunFiles) -> None:
    run.configure(devices={"count": 3, "byzantine": 1, "redraw": True})
    run.add({"replies": {"distance": [1.0, 9.0, 1.0]}}, {"replies": {"distance": [9.0, 1.0, 1.0]}})

    assert RunContents(run.directory).view()["replies"]["distance"] == [9.0, 1.0, 1.0]


@pytest.mark.parametrize("rounds", [1, 999, 1000, 1001, 10_000])
def test_keeps_the_ends_and_every_peak_of_each_metric(rounds: int) -> None:
    draw = random.Random(0)
    curve = Curve()
    peaks = {"loss": rounds // 3, "accuracy": rounds // 2}
    for number in range(1, rounds + 1):
        row = {name: draw.random() + 9 * (number == peak) for name, peak in peaks.items()}
        curve.add({"rounds": number, **row}, row)

    columns = curve.columns()
    shown = columns["rounds"]

    assert min(rounds, 300) <= len(shown) <= 1000  # a curve keeps at most 1,000 rows
    assert (shown[0], shown[-1]) == (1, rounds)
    assert all(one < other for one, other in pairwise(map(float, filter(None, shown))))
    assert all(peak in shown or peak == 0 for peak in peaks.values())


def test_all_rounds_are_shown_if_they_are_few() -> None:
    curve = Curve()
    for number in range(1000):
        curve.add({"rounds": number + 1, "loss": 1.0}, ["loss"])

    assert len(curve.columns()["rounds"]) == 1000


def test_keeps_a_gap() -> None:
    curve = Curve(limit=10)
    for number in range(100):
        curve.add({"rounds": number, "loss": math.nan if number == 42 else 1.0}, ["loss"])

    columns = curve.columns()

    assert columns["loss"][columns["rounds"].index(42)] is None


def test_leaves_out_rounds_without_an_evaluation() -> None:
    curve = Curve()
    for number in range(1, 7):
        metrics = {"loss": 1.0} if number % 3 == 0 else {}
        curve.add({"rounds": number, "update_norm": 0.5, **metrics}, metrics)

    assert curve.columns()["rounds"] == [3, 6]


def test_shows_the_updates_of_a_run_that_is_never_evaluated() -> None:
    curve = Curve()
    for number in range(5000):
        curve.add({"rounds": number, "update_norm": 9.0 if number == 77 else 0.5}, {})

    assert 9.0 in curve.columns()["update_norm"]


def test_has_each_warning_of_the_settings_and_of_the_result_once(tmp_path: Path) -> None:
    prepared = small("aggregator={kind='mean'}", "attack.factor=-50.0")
    summary = run_simulated(prepared, tmp_path)

    finished = RunContents(tmp_path).view()["warnings"]
    (tmp_path / "summary.json").unlink()

    assert codes(before_run(prepared))[0] == "undefended"
    assert "worse-than-at-start" in codes(summary)
    assert finished == [*map(str, before_run(prepared)), *summary["warnings"]]
    assert RunContents(tmp_path).view()["warnings"][0] == finished[0]  # also during the run


def test_warns_about_skipped_rounds_during_the_run(run: RunFiles) -> None:
    run.add({}, {"skipped": "too few replies"})

    (warning,) = RunContents(run.directory).view()["warnings"]

    assert warning.startswith("1 of 2 rounds were skipped")


def test_has_the_latest_warnings_of_a_live_server(run: RunFiles) -> None:
    events = [WarningIssued(Notice("any", f"number {i // 2}\x1b")) for i in range(100)]
    status = tracker_after(*events).status().to_json()

    warnings = RunContents(run.directory).view(status)["warnings"]

    # The server keeps the last 10 of the 50 distinct warnings.
    assert warnings == [f"number {i}�" for i in range(40, 50)]
