"""Interrupting and restarting `comlad study`."""

import os
import signal
import subprocess
from contextlib import AbstractContextManager
from pathlib import Path

import psutil
import pytest
from support.cluster import (
    PATIENCE_S,
    Process,
    comlad,
    descendants_of,
    run_comlad,
    running,
    wait_for_exits,
    wait_until,
)
from support.study_samples import GATE, written

pytestmark = pytest.mark.integration

# Two runs that end, and two that wait.
AXIS = '[axis.rule]\n"mean" = {}\n"gate" = { aggregator = { kind = "gate.py:Gate" } }\n'


def started(study: Path, out: Path) -> AbstractContextManager[Process]:
    """A study that is computed by two processes, in a process group of its own."""
    command = comlad("study", study, "--out", out, "--jobs", 2)
    return running(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE)


def finished(out: Path) -> dict[Path, int]:
    """The results and when they were written."""
    return {path: path.stat().st_mtime_ns for path in (out / "runs").glob("*.json")}


@pytest.mark.long
def test_continues_after_it_was_killed(tmp_path: Path) -> None:
    (tmp_path / "gate.py").write_text(GATE)
    study = written(tmp_path, AXIS)
    out = tmp_path / "out"
    with started(study, out) as process:
        wait_until(
            lambda: len(finished(out)) == 2 and len([*tmp_path.glob("waiting-*")]) == 2,
            "two results and two runs that wait",
        )
        workers = descendants_of(process)
        before = finished(out)

        process.kill()

        wait_for_exits(workers)
    (tmp_path / "open").touch()

    again = run_comlad("study", study, "--out", out, "--jobs", 1)

    assert again.returncode == 0, again.stderr
    after = finished(out)
    assert len(after) == 4
    assert {path: after[path] for path in before} == before
    progress = [line for line in again.stderr.splitlines() if not line.startswith("comlad:")]
    assert [line.partition(":")[0] for line in progress] == [
        "3/4  gate, seed 0",
        "4/4  gate, seed 1",
    ]
    assert "failed" not in (out / "table.md").read_text()


@pytest.mark.long
def test_ends_with_its_workers_on_a_signal(tmp_path: Path) -> None:
    (tmp_path / "gate.py").write_text(GATE)
    with started(written(tmp_path, AXIS), tmp_path / "out") as process:
        wait_until(lambda: len([*tmp_path.glob("waiting-*")]) == 2, "two runs that wait")
        workers = descendants_of(process)

        os.killpg(process.pid, signal.SIGINT)  # as a terminal does

        _, errors = process.communicate(timeout=PATIENCE_S)
        wait_for_exits(workers)

    assert process.returncode == 130
    assert "interrupted; the results so far are kept" in errors
    assert "Traceback" not in errors


@pytest.mark.long
def test_servers_and_devices_end_too(tmp_path: Path) -> None:
    study = written(tmp_path, "[experiment.evaluation]\nevery = 1000\n", engine="processes")
    study.write_text(study.read_text().replace("rounds = 4", "rounds = 1_000_000_000"))
    with started(study, tmp_path / "out") as process:
        parent = psutil.Process(process.pid)

        def devices() -> list[psutil.Process]:
            found = parent.children(recursive=True)
            return [child for child in found if child.name().startswith("comlad-dev-")]

        wait_until(lambda: len(devices()) > 0, "a device")
        descendants = parent.children(recursive=True)

        process.kill()

        wait_for_exits(descendants)
