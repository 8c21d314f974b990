"""comlad-device forwards signals to its script, and waits for the script to save."""

import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest
from support.cluster import PATIENCE_S, wait_until
from support.loopback import LoopbackServer, loopback_server
from support.scripts import signalled_script

import comlad
from comlad.errors import ComladError
from comlad_server.records.events.devices import ScriptFailed

pytestmark = [pytest.mark.integration, pytest.mark.long]

SCRIPT = [sys.executable, signalled_script.__file__]
# The second command keeps the shell from replacing itself with the script.
IN_A_SHELL = ["sh", "-c", f"{shlex.join(SCRIPT)}; touch continued"]
AS_PID_1 = ["unshare", "--user", "--map-root-user", "--pid", "--fork", "--mount-proc"]


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LoopbackServer]:
    monkeypatch.chdir(tmp_path)
    comlad.save_initial({"w": np.zeros(2)}, "initial.safetensors")
    tables: dict[str, Any] = {
        "name": "signals",
        "rounds": 4,
        "preset": "fedavg",
        "devices": {"count": 1, "quorum": 1, "too_few": "wait"},
        "problem": {"kind": "script", "initial": str(tmp_path / "initial.safetensors")},
    }
    with loopback_server(tables, tmp_path) as running:
        yield running


def device_command(server: LoopbackServer, *arguments: str) -> list[str]:
    options = ["--server", server.address, "--device=0", "--state=state"]
    return [sys.executable, "-m", "comlad_device", *options, *arguments]


@contextmanager
def job(command: list[str], until: str, **options: Any) -> Iterator[psutil.Popen]:
    """Start a command in its own session, and wait until its script has created a file."""
    with psutil.Popen(command, start_new_session=True, **options) as process:
        try:
            wait_until(Path(until).exists, until)
            yield process
        finally:
            with suppress(psutil.Error):
                process.kill()


def signals() -> list[str]:
    return Path("signals").read_text().split() if Path("signals").exists() else []


def assert_waits_for_the_save(process: psutil.Popen) -> None:
    wait_until(Path("saving").exists, "the start of the save")
    with pytest.raises(psutil.TimeoutExpired):
        process.wait(0.5)
    Path("save").touch()
    assert process.wait(PATIENCE_S) == 130
    assert Path("saved").exists()


@pytest.mark.parametrize(
    "arguments",
    [["--", *SCRIPT], ["--keep-running", "--", *IN_A_SHELL]],
    ids=["directly", "keep-running in a shell"],
)
def test_a_script_gets_each_signal_once_and_delivers_its_last_update(
    server: LoopbackServer, arguments: list[str]
) -> None:
    with job(device_command(server, *arguments), until="training-1") as device:
        device.send_signal(signal.SIGUSR2)  # for which the script has no handler
        device.send_signal(signal.SIGUSR1)
        wait_until(Path("signals").exists, "the warning")
        os.killpg(device.pid, signal.SIGINT)  # as a terminal sends Ctrl-C
        wait_until(lambda: len(signals()) > 1, "the termination")
        Path("train").touch()

        assert_waits_for_the_save(device)

    assert signals() == ["SIGUSR1", "SIGINT"]
    assert not Path("continued").exists()
    wait_until(lambda: server.count("waiting") > 0, "a pause")
    assert [record.skipped for record in server.rounds()] == [None, None]
    assert [event.reason.value for event in server.events if isinstance(event, ScriptFailed)] == [
        "signal"
    ]


@pytest.mark.parametrize("starts_device", [False, True], ids=["under a device", "on its own"])
def test_a_signal_to_the_whole_job_arrives_once(
    server: LoopbackServer, starts_device: bool
) -> None:
    command = SCRIPT if starts_device else device_command(server, "--", *SCRIPT)
    variables = os.environ | {"COMLAD_SERVER": server.address, "COMLAD_DEVICE": "0"}
    with job(command, until="training-1", env=variables) as leader:
        for process in [*leader.children(recursive=True), leader]:
            process.terminate()
        wait_until(Path("signals").exists, "the termination")
        Path("train").touch()
        wait_until(lambda: len(server.rounds()) == 2, "the last update")
        if starts_device:
            Path("save").touch()
            assert leader.wait(PATIENCE_S) == 0
        else:
            assert_waits_for_the_save(leader)

    assert signals() == ["SIGTERM"]


def test_waits_as_the_first_process_of_a_container_before_the_script_has_joined(
    server: LoopbackServer,
) -> None:
    if subprocess.run([*AS_PID_1, "true"], check=False, capture_output=True).returncode != 0:
        pytest.skip("this system does not allow PID namespaces")
    command = [*AS_PID_1, "--kill-child", *device_command(server, "--", *SCRIPT, "early")]

    with job(command, until="started") as container:
        (device,) = container.children()
        device.terminate()

        assert_waits_for_the_save(container)


def test_a_second_ctrl_c_kills_the_script(server: LoopbackServer) -> None:
    with job(device_command(server, "--", *SCRIPT, "early"), until="started") as device:
        children = device.children()
        device.send_signal(signal.SIGINT)
        wait_until(Path("saving").exists, "the start of the save")

        device.send_signal(signal.SIGINT)

        assert device.wait(PATIENCE_S) == 130
    assert not psutil.wait_procs(children, PATIENCE_S)[1]
    assert not Path("saved").exists()


@pytest.mark.torch
def test_signals_reach_the_workers_of_torchrun(server: LoopbackServer) -> None:
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", SCRIPT[1]]

    with job(device_command(server, "--", *torchrun), until="training-1") as device:
        device.send_signal(signal.SIGUSR1)  # which would kill torchrun itself
        wait_until(Path("signals").exists, "the warning")
        device.terminate()
        wait_until(lambda: len(signals()) > 1, "the termination")
        Path("train").touch()

        assert_waits_for_the_save(device)

    assert signals() == ["SIGUSR1", "SIGTERM"]


def test_explains_that_a_script_must_run_on_the_host_of_its_device(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("COMLAD_CHANNEL", f'00 "{tmp_path}/absent"')

    with pytest.raises(ComladError, match=r"from its own host.* inside srun"):
        comlad.join({"w": np.zeros(2)})
