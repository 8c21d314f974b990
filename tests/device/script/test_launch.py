"""Which processes count as ranks of a device. test_ranks.py starts real ones."""

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
from support.cluster import wait_until
from support.samples import tables

from comlad.errors import ComladError, ConfigError
from comlad.experiment.toml_tables import read_experiment
from comlad_deploy.local import script_environment
from comlad_device.launcher import process
from comlad_device.launcher.process import ScriptProcess
from comlad_device.script._communicator import Communicator
from comlad_device.script._launch import find_communicator
from comlad_device.script.channel import INVITATION, listen

TORCHRUN = {"RANK": "1", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "1"}
UNINITIALIZED = SimpleNamespace(is_available=lambda: True, is_initialized=lambda: False)


@pytest.mark.parametrize(
    "variables",
    [
        {"SLURM_PROCID": "1", "SLURM_NTASKS": "4"},
        {"OMPI_COMM_WORLD_RANK": "1", "OMPI_COMM_WORLD_SIZE": "4", "PMI_SIZE": "4"},
        {"RANK": "1", "WORLD_SIZE": "4"},
        TORCHRUN | {"RANK": "0", "WORLD_SIZE": "1"},
    ],
)
def test_tasks_of_a_scheduler_are_separate_devices(
    variables: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "torch.distributed", UNINITIALIZED)
    monkeypatch.setattr(os, "environ", variables)

    assert type(find_communicator({})) is Communicator


def test_does_not_import_pytorch_for_a_script_that_has_not(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "torch.distributed", raising=False)
    monkeypatch.setattr(os, "environ", TORCHRUN)

    assert type(find_communicator({})) is Communicator
    assert "torch.distributed" not in sys.modules


def test_refuses_a_rank_that_lightning_has_started(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "torch.distributed", UNINITIALIZED)
    monkeypatch.setattr(os, "environ", {"LOCAL_RANK": "1", "NODE_RANK": "0", "WORLD_SIZE": "2"})

    with pytest.raises(ConfigError, match="start the script with torchrun"):
        find_communicator({})


@pytest.mark.parametrize("has_guard", [False, True])
def test_refuses_a_worker_that_runs_the_script_again(has_guard: bool, tmp_path: Path) -> None:
    script = f"""if __name__ == "__main__" or not {has_guard}:
        import multiprocessing
        from comlad_device.script._launch import find_communicator

        find_communicator({{}})
        worker = multiprocessing.Process(target=print)
        worker.start()
        worker.join()
        raise SystemExit(worker.exitcode)
    """
    (tmp_path / "train.py").write_text(script)

    command = [sys.executable, str(tmp_path / "train.py")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)

    assert (done.returncode == 0) == has_guard
    assert ("has run the script again" in done.stderr) != has_guard


def test_scripts_are_not_ranks_of_the_job_that_runs_comlad(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "torch.distributed", UNINITIALIZED)
    monkeypatch.setattr(os, "environ", TORCHRUN)
    monkeypatch.setattr(os, "environ", script_environment(read_experiment(tables()), 1))

    assert type(find_communicator({})) is Communicator


def test_explains_an_invitation_that_was_already_used(monkeypatch: pytest.MonkeyPatch) -> None:
    listener, invitation = listen()
    listener.close()
    monkeypatch.setenv(INVITATION, invitation)

    with pytest.raises(ComladError, match="It accepts one connection"):
        Communicator().connect(ExitStack())


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no sessions")
def test_a_killed_launcher_leaves_no_ranks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    launcher = """if True:
        import pathlib, signal, subprocess
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        rank = subprocess.Popen(["sleep", "1000"], start_new_session=True)
        pathlib.Path("pid").write_text(str(rank.pid))
        signal.pause()
    """
    monkeypatch.setattr(process, "_GRACE_S", 0.01)
    script = ScriptProcess([sys.executable, "-c", launcher], cwd=tmp_path)
    pid_file = tmp_path / "pid"
    wait_until(lambda: pid_file.exists() and bool(pid_file.read_text()), "the rank")
    rank = psutil.Process(int(pid_file.read_text()))

    script.stop("the run has stopped")

    def has_exited() -> bool:
        try:
            return bool(rank.status() == psutil.STATUS_ZOMBIE)
        except psutil.NoSuchProcess:
            return True

    wait_until(has_exited, "the exit of the rank")
