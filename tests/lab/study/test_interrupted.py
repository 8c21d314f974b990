"""Interrupting and restarting `comlad study`."""

import os
import signal
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest
from support.cluster import PATIENCE_S, comlad, run_comlad, wait_until
from support.study_samples import GATE, written

pytestmark = pytest.mark.integration

# Two runs that end, and two that wait.
AXIS = '[axis.rule]\n"mean" = {}\n"gate" = { aggregator = { kind = "gate.py:Gate" } }\n'


@contextmanager
def started(study: Path, out: Path) -> Iterator[subprocess.Popen[str]]:
    """A study that is computed by two processes, in a process group of its own."""
    with subprocess.Popen(
        comlad("study", study, "--out", out, "--jobs", 2),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def wait_for_end(processes: Sequence[psutil.Process]) -> None:
    def alive(process: psutil.Process) -> bool:
        try:
            return process.status() != psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return False

    wait_until(lambda: not any(map(alive, processes)), "the end of all processes")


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
        workers = psutil.Process(process.pid).children(recursive=True)
        before = finished(out)

        process.kill()

        wait_for_end(workers)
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


@pytest.fixture
def heeds_ctrl_c() -> Iterator[None]:
    """Let programs react to SIGINT, which they ignore if the tests run in the background."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.mark.usefixtures("heeds_ctrl_c")
@pytest.mark.long
def test_ends_with_its_workers_on_a_signal(tmp_path: Path) -> None:
    (tmp_path / "gate.py").write_text(GATE)
    with started(written(tmp_path, AXIS), tmp_path / "out") as process:
        wait_until(lambda: len([*tmp_path.glob("waiting-*")]) == 2, "two runs that wait")
        workers = psutil.Process(process.pid).children(recursive=True)

        os.killpg(process.pid, signal.SIGINT)  # as a terminal does

        _, errors = process.communicate(timeout=PATIENCE_S)
        wait_for_end(workers)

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
            return [child for child in found if child.name() == "comlad_device"]

        wait_until(lambda: len(devices()) > 0, "a device")
        descendants = parent.children(recursive=True)

        process.kill()

        wait_for_end(descendants)
