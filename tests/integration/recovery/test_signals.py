"""Signals under nohup, and while a program is in a library call that does not return."""

import signal
import subprocess
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from support.cluster import (
    PATIENCE_S,
    SMALL,
    Process,
    comlad,
    descendants_of,
    devices,
    free_address,
    running,
    serving,
    wait_for_exits,
    wait_until,
    write_experiment_file,
)

from comlad_deploy.local import server_command

pytestmark = [pytest.mark.integration, pytest.mark.long]

# Like a product of matrices, and unlike sleep, the wait for a mutex does not end at a signal.
PROBLEM = """
import ctypes, dataclasses, itertools, pathlib, time
from comlad.problems import LinearRegression

def hang():
    pathlib.Path(__file__).with_name("busy").touch()
    mutex = ctypes.create_string_buffer(64)
    for _ in range(2):
        ctypes.CDLL(None).pthread_mutex_lock(mutex)

@dataclasses.dataclass(frozen=True)
class Slow(LinearRegression):
    method: str = ""

    def objective(self, data):
        objective, calls = super().objective(data), itertools.count()
        quick = getattr(type(objective), self.method)

        def slow(*arguments, **options):
            hang() if next(calls) == 8 else time.sleep(0.01)
            return quick(*arguments, **options)

        setattr(type(objective), self.method, slow)
        return objective
"""
ENDLESS = SMALL | {"rounds": 10**6, "devices": {"count": 1}, "evaluation": {"every": 1}}


def hanging_in(method: str, directory: Path) -> dict[str, Any]:
    """An experiment that creates the file "busy" after some rounds, and then hangs."""
    (directory / "slow.py").write_text(PROBLEM)
    return ENDLESS | {"problem": {"kind": "slow.py:Slow", "dimension": 20, "method": method}}


def press_ctrl_c_until_exit(process: Process) -> None:
    """Two signals that are sent in a row may arrive as one."""

    def has_exited() -> bool:
        process.send_signal(signal.SIGINT)
        return process.poll() is not None

    wait_until(has_exited, "its exit")


def test_a_device_ends_during_a_gradient(tmp_path: Path) -> None:
    with serving(hanging_in("gradients", tmp_path), tmp_path) as server:
        with devices(server.address, 0, options=["--code", tmp_path]) as (device,):
            wait_until((tmp_path / "busy").exists, "the gradient")
            device.terminate()

            assert device.wait(PATIENCE_S) == 130


def test_a_server_ends_during_an_evaluation_with_a_checkpoint_of_the_rounds_before(
    tmp_path: Path,
) -> None:
    with serving(hanging_in("evaluate", tmp_path), tmp_path) as server:
        with devices(server.address, 0, options=["--code", tmp_path]):
            wait_until((tmp_path / "busy").exists, "the evaluation")
            server.process.terminate()
            status, log = server.end()

    assert status == 1
    assert log.count("stopped in the middle of a computation") == 1
    assert (server.out / "checkpoints" / f"round-{server.rounds_closed():010}.npz").exists()


@pytest.mark.parametrize("engine", ["inprocess", "processes"])
def test_a_second_ctrl_c_ends_a_run_and_its_processes(tmp_path: Path, engine: str) -> None:
    file = write_experiment_file(tmp_path, hanging_in("evaluate", tmp_path))

    with running(comlad("run", file, "--engine", engine, "--out", tmp_path / "out")) as run:
        wait_until((tmp_path / "busy").exists, "the evaluation")
        children = descendants_of(run)
        press_ctrl_c_until_exit(run)

    assert run.returncode in (130, -signal.SIGINT)
    wait_for_exits(children)


@pytest.mark.parametrize("program", ["server", "inprocess", "processes"])
def test_goes_on_after_sighup_under_nohup(tmp_path: Path, program: str) -> None:
    file = write_experiment_file(tmp_path, ENDLESS)
    out = tmp_path / "out"
    address = free_address()
    command = comlad("run", file, "--engine", program, "--out", out)

    def rounds() -> int:
        return sum(path.read_text().count("\n") for path in out.glob("rounds.jsonl"))

    with ExitStack() as stack:
        if program == "server":
            command = server_command(file, out, ["--listen", address])
            stack.enter_context(devices(address, 0))
        process = stack.enter_context(running(["nohup", *command], stdout=subprocess.DEVNULL))
        stack.callback(process.wait, PATIENCE_S)
        stack.callback(process.terminate)
        wait_until(lambda: rounds() > 0, "a round")
        process.send_signal(signal.SIGHUP)
        goal = rounds() + 300

        wait_until(lambda: rounds() > goal, "further rounds")
