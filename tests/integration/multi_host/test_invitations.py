"""Invited machines in real runs. Each machine is a state directory."""

import sys
from collections.abc import Iterator
from concurrent.futures import FIRST_COMPLETED, wait
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.cluster import PATIENCE_S, SMALL, Process, free_address, running, wait_until
from support.loopback import loopback_server
from support.notices import codes
from support.scripts import settings_script

import comlad
from comlad.system.invitations import read_invitation
from comlad.system.programs import process_environment
from comlad.system.tls import MACHINE_SECRET_FILE
from comlad_deploy.keys.authority import revoke_keys
from comlad_deploy.keys.command import manage_keys
from comlad_deploy.keys.invitations import invite
from comlad_deploy.local import module_command
from comlad_device.connection.reconnect import ServerRefusedError
from comlad_device.storage.invitations import unpack_invitation

pytestmark = [pytest.mark.central, pytest.mark.integration]

SHORT: dict[str, Any] = SMALL | {"devices": {"count": 1}}
ENDLESS: dict[str, Any] = SHORT | {"rounds": 10**6}
SCRIPT = [sys.executable, settings_script.__file__]


@pytest.fixture
def address() -> str:
    return free_address()


@pytest.fixture
def file(tmp_path: Path, address: str) -> Path:
    """The invitation of device 0, in the directory of its CA."""
    return invite(tmp_path / "keys", "0", address).file


def unpack(file: Path, machine: str) -> Path:
    return unpack_invitation(read_invitation(file), [file.parent.parent / machine])


def script_experiment(directory: Path, devices: int) -> dict[str, Any]:
    initial = directory / "initial.safetensors"
    comlad.save_initial({"w": np.zeros(1)}, initial)
    return {
        "rounds": 3,
        "preset": "fedavg",
        "devices": {"count": devices},
        "problem": {"kind": "script", "initial": str(initial)},
        "script": {"step": 1.0},
    }


@contextmanager
def on_machine(machine: Path, command: list[str], **variables: str) -> Iterator[Process]:
    """Run a command, and write its log to a file next to the machine's directory."""
    environment = process_environment() | {"XDG_STATE_HOME": str(machine), **variables}
    with (
        machine.with_suffix(".log").open("w") as log,
        running(command, env=environment, cwd=machine.parent, stderr=log) as process,
    ):
        yield process


def test_a_copy_is_refused_without_disturbing_the_first_machine(
    tmp_path: Path, file: Path, caplog: pytest.LogCaptureFixture
) -> None:
    bare_key = unpack(file, "bare")
    (bare_key / MACHINE_SECRET_FILE).unlink()

    with loopback_server(ENDLESS, tmp_path, keys=file.parent) as server:
        machines = [server.connect([], unpack(file, name)) for name in ("a", "b")]
        (loser,), (winner,) = wait(machines, PATIENCE_S, FIRST_COMPLETED)
        with pytest.raises(ServerRefusedError, match="accepted by a different machine"):
            loser.result()
        with pytest.raises(ServerRefusedError, match="without the secret"):
            server.connect([], bare_key).result(PATIENCE_S)
        server.wait_for_rounds(3)
        assert not winner.done()
        assert server.count("ready") == 1
        server.stop()

    assert {"invitation-copied", "invitation-refused"} <= set(codes(caplog))
    assert "(accepted by: 127.0.0.1 on " in manage_keys(file.parent, as_json=False, list=True)


def test_the_server_refuses_an_invitation_after_seven_days(tmp_path: Path) -> None:
    def invited(device: str, age: timedelta) -> Path:
        invitation = invite(tmp_path / "keys", device, "unused:1", now=datetime.now(UTC) - age)
        return unpack(invitation.file, "guest")

    in_time = invited("0", timedelta(days=7, minutes=-10))
    late = invited("1", timedelta(days=7, minutes=10))

    with loopback_server(SHORT, tmp_path, keys=tmp_path / "keys") as server:
        with pytest.raises(ServerRefusedError, match=r"expired on .* before it was accepted"):
            server.connect([], late).result(PATIENCE_S)
        assert server.connect([], in_time).result(PATIENCE_S) == SHORT["rounds"]
        server.finish()


def test_a_replacement_takes_over_during_the_run_until_it_is_revoked(
    tmp_path: Path, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comlad_server.network.security.admission._POLL_S", 0.01)
    other = invite(file.parent, "1-2", "unused:1").file
    experiment = ENDLESS | {"devices": {"count": 3}}

    with loopback_server(experiment, tmp_path, keys=file.parent) as server:
        server.connect([], unpack(other, "other"))
        lost = server.connect([], unpack(file, "lost"))
        server.wait_for_reply(0)
        invite(file.parent, "0", "unused:1", replace=True)
        with pytest.raises(ServerRefusedError, match="was revoked"):
            lost.result(PATIENCE_S)

        server.wait_for_rounds(2)
        new = server.connect([], unpack(file, "new"))
        server.wait_for_reply(0)
        revoke_keys(file.parent, "0")
        with pytest.raises(ServerRefusedError, match="was revoked"):
            new.result(PATIENCE_S)
        server.stop()


def test_a_replaced_guest_does_not_count_as_an_attacker(
    tmp_path: Path, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comlad_server.network.security.admission._POLL_S", 0.01)
    other = invite(file.parent, "1-4", "unused:1").file
    experiment = ENDLESS | {"devices": {"count": 5}}

    with loopback_server(experiment, tmp_path, keys=file.parent) as server:
        server.connect([], unpack(other, "other"))
        lost = server.connect([], unpack(file, "lost"))
        server.wait_for_reply(0)
        invite(file.parent, "0", "unused:1", replace=True)
        wait([lost], PATIENCE_S)
        server.wait_for_rounds(3)
        # A rejected device would lower f, although the attackers are all still there.
        participation = server.rounds()[-1].participation
        assert (list(participation.missing), list(participation.rejected)) == ([0], [])

        revoke_keys(file.parent, "0")
        wait_until(lambda: 0 in server.rounds()[-1].participation.rejected, "the exclusion")
        server.stop()


@pytest.mark.long
def test_only_the_first_machine_returns_after_restarts_of_both_sides(
    tmp_path: Path, file: Path, address: str
) -> None:
    device = module_command("comlad_device", "--invitation", str(file), "--keep-running")
    options: dict[str, Any] = {"keys": file.parent, "listen": address}
    copy_log = tmp_path / "copy.log"

    with on_machine(tmp_path / "guest", device):
        for name in ("first", "second"):
            with loopback_server(SHORT, tmp_path / name, **options) as server:
                server.finish()

    with (
        loopback_server(SHORT, tmp_path / "third", **options) as server,
        on_machine(tmp_path / "copy", device),
    ):
        wait_until(lambda: "a different machine" in copy_log.read_text(), "the copy's refusal")
        assert not server.count("ready")
        with on_machine(tmp_path / "guest", device):
            assert server.finish()["rounds"] == SHORT["rounds"]


@pytest.mark.long
@pytest.mark.parametrize("launcher", [None, "comlad_device", "comlad_device.byzantine"])
def test_a_training_script_needs_only_the_invitation(
    tmp_path: Path, file: Path, address: str, launcher: str | None
) -> None:
    experiment = script_experiment(tmp_path, devices=1)
    command = SCRIPT
    variables = {}
    if launcher is None:
        variables["COMLAD_KEYS"] = str(file)
    else:
        attack = ["--attack=sign-flip"] if "byzantine" in launcher else []
        command = module_command(launcher, f"--invitation={file}", *attack, "--", *command)

    with (
        loopback_server(experiment, tmp_path, keys=file.parent, listen=address) as server,
        on_machine(tmp_path / "guest", command, **variables) as guest,
    ):
        assert guest.wait(PATIENCE_S) == 0, (tmp_path / "guest.log").read_text()
        assert server.finish()["rounds"] == 3


@pytest.mark.long
def test_one_invitation_serves_a_script_for_each_of_its_devices(
    tmp_path: Path, address: str
) -> None:
    file = invite(tmp_path / "keys", "0-1", address).file
    experiment = script_experiment(tmp_path, devices=2)

    def guest(device: int) -> list[str]:
        options = [f"--invitation={file}", f"--device={device}"]
        return module_command("comlad_device", *options, "--", *SCRIPT)

    with (
        loopback_server(experiment, tmp_path, keys=file.parent, listen=address) as server,
        on_machine(tmp_path / "guest", guest(0)) as first,
        on_machine(tmp_path / "guest", guest(1)) as second,
    ):
        assert [first.wait(PATIENCE_S), second.wait(PATIENCE_S)] == [0, 0]
        assert server.finish()["rounds"] == 3
