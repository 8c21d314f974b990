"""Hosts that deviate from the protocol while they are set up. A script replaces ssh."""

import asyncio
import os
import sys
from pathlib import Path
from unittest.mock import AsyncMock

import psutil
import pytest
from support.cluster import SMALL
from support.expected_errors import raises
from support.paths import SCRIPTS
from support.ssh_runs import SIX_DEVICES

from comlad.experiment.toml_tables import read_experiment
from comlad_deploy.hosts import connection
from comlad_deploy.hosts import host as host_module
from comlad_deploy.hosts.authority import RunAuthority
from comlad_deploy.hosts.bundles import FileBundle, Packer
from comlad_deploy.hosts.connection import HostError
from comlad_deploy.hosts.host import Host, SharedResources
from comlad_deploy.hosts.log import LogFile
from comlad_deploy.hosts.openssh import OpenSsh
from comlad_deploy.hosts.plan import DeviceOptions, plan_hosts
from comlad_deploy.hosts.reports import HostReports
from comlad_deploy.hosts.route import ServerPort
from comlad_deploy.hosts.run import run_on_hosts
from comlad_deploy.hosts.setup import HostSetup
from comlad_server.setup.prepare import prepare

SCRIPT = SCRIPTS / "hostile_host.py"


@pytest.fixture(autouse=True)
def fake_ssh(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ssh = tmp_path / "ssh"
    host = f'exec "{sys.executable}" -I -S "{SCRIPT}" "$@"'
    ssh.write_text(f'#!/bin/sh\n[ "$1" = -G ] || {host}\n')  # -G prints ssh's configuration
    ssh.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(Packer, "dependencies", AsyncMock(return_value=[]))
    monkeypatch.setattr(Packer, "comlad", FileBundle("comlad", {"small": b""}))
    monkeypatch.setattr(host_module, "_IDLE_STOP_S", 0)


def connect(mode: str, directory: Path, times: int = 1) -> None:
    prepared = prepare(read_experiment(SIX_DEVICES))
    plan, *_ = plan_hosts(prepared, [mode, "b", "c"], DeviceOptions())
    setup = HostSetup(plan, Packer(), RunAuthority(directory / "keys"), marker="M")
    port = ServerPort()
    port.note_server()
    shared = SharedResources(OpenSsh(directory, marking={}), port, HostReports(directory))

    async def connect_and_close() -> None:
        host = Host(setup, shared)
        for _ in range(times):
            try:
                await host.connect()
            finally:
                await host.close()

    asyncio.run(connect_and_close())


@pytest.mark.parametrize("mode", ["obedient", "invents"])
def test_accepts_a_host_and_ignores_its_answers_to_questions_that_nobody_asked(
    tmp_path: Path, mode: str
) -> None:
    connect(mode, tmp_path)


@pytest.mark.parametrize(
    ("mode", "reason"),
    [
        ("escapes", "cannot start Python"),
        ("long-line", "invalid reply"),
        ("flood", "too much text"),
        ("blank-lines", "too much text"),
        ("nested", "invalid reply"),
        ("other-process", "invalid reply"),
        ("path", "on Linux or macOS"),
        ("option", "must run a standard CPython"),
        ("index", "invalid reply"),
        ("file-index", "invalid reply"),  # this experiment has no files
        ("repetition", "invalid reply"),
        ("key", "invalid reply"),
        ("extra-key", "invalid reply"),
    ],
)
def test_refuses_a_host_without_obeying_or_echoing_it(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], mode: str, reason: str
) -> None:
    with pytest.raises(HostError, match=reason) as refusal:
        connect(mode, tmp_path)

    assert str(refusal.value).isprintable()
    assert capfd.readouterr() == ("", "")
    assert {path.name for path in tmp_path.iterdir()} <= {"bin", "cache", "keys", "ssh"}
    assert not any(str(SCRIPT) in child.cmdline() for child in running_children())


def running_children() -> list[psutil.Process]:
    children = psutil.Process().children()
    return [child for child in children if child.status() != psutil.STATUS_ZOMBIE]


def test_refuses_a_host_that_changes_its_platform(tmp_path: Path) -> None:
    with pytest.raises(HostError, match="has changed during the run"):
        connect("new-python", tmp_path, times=2)


@pytest.mark.parametrize(
    ("mode", "reason"), [("silent", "no answer for 1 s"), ("never-reads", "software at less than")]
)
def test_gives_up_on_a_host_that_stalls(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: str, reason: str
) -> None:
    monkeypatch.setattr(connection, "SILENCE_S", 1)
    monkeypatch.setattr(Packer, "comlad", FileBundle("comlad", {"large": os.urandom(2**20)}))

    with pytest.raises(HostError, match=reason):
        connect(mode, tmp_path)


def test_without_a_quorum_an_unreachable_host_is_an_error(tmp_path: Path) -> None:
    # The first host gets two devices, as in the script's replies.
    prepared = prepare(read_experiment(SMALL | {"devices": {"count": 3, "tolerate": 0}}))

    with raises("unavailable", "--hosts") as caught:
        asyncio.run(run_on_hosts(prepared, tmp_path / "out", ["obedient", "unreachable"]))

    assert "\n  unreachable: Connection refused" in str(caught.value)
    assert "remove them from --hosts" in str(caught.value)
    assert not (tmp_path / "out").exists()


def test_a_log_is_sanitized_and_limited(tmp_path: Path) -> None:
    log = LogFile(max_bytes=20)

    log.write("\x1b[2Jearly")
    log.save_in(tmp_path / "logs/a.log")
    log.write("0123456789", "dropped")

    assert (tmp_path / "logs/a.log").read_text("utf-8").splitlines() == [
        "�[2Jearly",
        "0123456789",
        "the log is too large, so all further lines are dropped",
    ]
