from pathlib import Path

import pytest
from run_files import RunFiles

from comlad_server.dashboard._contents import RunContents, find_runs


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
    assert curve["loss"] == [1.0, 0.5, None]
    assert curve["accuracy"] == [None, 0.5, None]
    assert curve["up_message_bytes"] == [360, 720, 1080]
    assert curve["seconds"] == pytest.approx([0.1, 0.2, 0.3])


def test_shows_site_metrics_at_the_round_of_their_model(run: RunFiles) -> None:
    for sites in ({}, {"dice": 0.5}, {}, {"dice": 0.75}):
        run.add({"sites": sites}, evaluated=False)

    curve = RunContents(run.directory).view()["site_curve"]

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

    assert distances[0] == pytest.approx(5.5)
    assert distances[1] < distances[2]


def test_shows_only_the_last_distances_if_the_byzantine_devices_are_redrawn(run: RunFiles) -> None:
    run.configure(devices={"count": 3, "byzantine": 1, "redraw": True})
    run.add({"replies": {"distance": [1.0, 9.0, 1.0]}}, {"replies": {"distance": [9.0, 1.0, 1.0]}})

    assert RunContents(run.directory).view()["replies"]["distance"] == [9.0, 1.0, 1.0]
