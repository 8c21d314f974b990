"""Devices, servers and commands that end, and addresses where nothing or something else listens."""

import asyncio
import signal
import socket
import subprocess
from pathlib import Path

import pytest
from support.clients import new_client
from support.cluster import (
    PATIENCE_S,
    SMALL,
    comlad,
    descendants_of,
    devices,
    free_address,
    read_rounds,
    running,
    wait_for_exits,
    wait_until,
    write_experiment_file,
)
from support.loopback import loopback_server

from comlad_device.connection.reconnect import NoServerError
from comlad_server.cli import main as server_main

pytestmark = [pytest.mark.central, pytest.mark.integration]

# Only a device that is gone misses this deadline.
DEADLINE_S = 10.0
ENDLESS = SMALL | {"rounds": 10**6, "devices": {"count": 4, "deadline_s": DEADLINE_S}}


def test_a_run_continues_without_a_killed_device(tmp_path: Path) -> None:
    with (
        loopback_server(ENDLESS, tmp_path) as server,
        server.devices(range(3)),
        devices(server.address, 3) as (process,),
    ):
        wait_until(lambda: len(server.rounds()) > 20, "some rounds")
        process.kill()
        wait_until(lambda: server.count("gone") > 0, "its connection to end")
        closed = len(server.rounds())
        wait_until(lambda: len(server.rounds()) > closed + 20, "further rounds")
        summary = server.stop()

    records = read_rounds(server.out)
    lost = next(record["round"] for record in records if record["missing"])
    assert lost > 0
    assert all(record["missing"] == [3] for record in records[lost:])
    missing = summary["rounds"] - lost
    assert summary["faults"]["by_device"] == {"3": {"missing": missing, "rejected": 0, "stray": 0}}
    # The round in which it died may wait until the deadline; later ones do not wait for it.
    assert sum(record["seconds"] >= DEADLINE_S for record in records) <= 1


@pytest.mark.long
def test_a_device_that_reconnects_takes_part_again(tmp_path: Path) -> None:
    with loopback_server(ENDLESS, tmp_path) as server, server.devices(range(3)):
        with server.devices([3]):
            wait_until(lambda: len(server.rounds()) > 20, "some rounds")
        closed = len(server.rounds())
        wait_until(lambda: len(server.rounds()) > closed + 20, "some rounds without it")
        with server.devices([3]):
            # Not at once if it missed a deadline: then rounds do not wait for it for a while.
            wait_until(
                lambda: not any(record.participation.missing for record in server.rounds()[-20:]),
                "some rounds with it",
            )
            server.stop()

    records = read_rounds(server.out)
    missing = [record["missing"] for record in records]
    left = missing.index([3])
    assert not any(record["rejected"] for record in records)
    assert missing[left : left + 20] == [[3]] * 20


@pytest.mark.long
def test_a_device_waits_for_a_server_that_starts_later(tmp_path: Path) -> None:
    address = free_address()

    with devices(address, "0-3") as (process,):
        assert process.stderr is not None
        warning = process.stderr.readline()
        with loopback_server(SMALL, tmp_path, listen=address) as server:
            summary = server.finish()
            assert process.wait(PATIENCE_S) == 0

    assert f"no server at {address}" in warning
    assert summary["rounds"] == 10


def test_a_device_gives_up_if_it_reaches_no_server_in_time() -> None:
    client = new_client("127.0.0.1:1", (0,), connect_timeout_s=0.3)

    with pytest.raises(NoServerError, match=r"127\.0\.0\.1:1\b.* 0\.3 s"):
        asyncio.run(client.run())


def test_a_server_refuses_a_port_in_use_and_keeps_earlier_results(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GRPC_VERBOSITY", "NONE")  # main sets it, for the whole process
    file = write_experiment_file(tmp_path, SMALL)
    (tmp_path / "summary.json").write_text("earlier")

    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        with pytest.raises(SystemExit) as caught:
            server_main(["--experiment", str(file), "--out", str(tmp_path), "--listen", address])

    (line,) = capsys.readouterr().err.splitlines()
    assert caught.value.code == 2
    assert address in line
    assert (tmp_path / "summary.json").read_text() == "earlier"


def test_a_run_that_is_stopped_before_its_first_round_has_a_summary(tmp_path: Path) -> None:
    with loopback_server(SMALL, tmp_path) as server, server.devices(range(3)):
        wait_until(lambda: server.count("ready") > 0, "a client")
        summary = server.stop()

    assert summary["rounds"] == 0


@pytest.mark.long
@pytest.mark.parametrize("name", ["comlad-dev-2", "comlad-server", "comlad-forks"])
def test_a_command_ends_if_one_of_its_processes_is_killed(tmp_path: Path, name: str) -> None:
    file = write_experiment_file(tmp_path, ENDLESS)
    rounds = tmp_path / "rounds.jsonl"
    command = comlad("run", file, "--out", tmp_path, "--per-process", 2)
    with running(command, stderr=subprocess.PIPE) as run:
        wait_until(lambda: rounds.exists() and rounds.read_text().count("\n") > 5, "some rounds")
        children = descendants_of(run)

        (victim,) = [child for child in children if child.name() == name]
        victim.kill()
        _, errors = run.communicate(timeout=PATIENCE_S)

    assert run.returncode == 1
    assert "SIGKILL" in errors.splitlines()[-1]
    wait_for_exits(children)
    if name == "comlad-dev-2":
        assert '"stopped"' in (tmp_path / "summary.json").read_text()


@pytest.mark.long
def test_a_command_says_which_devices_it_waits_for(tmp_path: Path) -> None:
    tables = SMALL | {
        "devices": {"count": 4, "byzantine": [3], "deadline_s": 0.5},
        "attack": {"command": ["sleep", "1000"]},
    }
    file = write_experiment_file(tmp_path, tables)
    command = comlad("run", file, "--out", tmp_path / "out", "--per-process", 3)
    with running(command, stderr=subprocess.PIPE) as run:
        assert run.stderr is not None
        lines = iter(run.stderr.readline, "")
        said = any("waiting" in line and "device 3" in line for line in lines)
        run.send_signal(signal.SIGINT)
        run.communicate(timeout=PATIENCE_S)

    assert said
    assert run.returncode == 130
