"""Runs whose devices are absent, skip rounds or are slow, as their operator sees them."""

import os
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest
from support.cluster import (
    PATIENCE_S,
    SAFE_DEADLINE_S,
    SMALL,
    devices,
    free_address,
    read_rounds,
    run_comlad,
    serving,
    summary_in,
    wait_until,
    write_experiment_file,
)
from support.loopback import LoopbackServer, loopback_server
from support.notices import codes, notices_in, only_notice
from support.parity import replay
from support.scripts import training_script
from support.scripts.stranger import Stranger, request

import comlad
from comlad_server.coordinator import _account, _awaited, _round_closing
from comlad_server.records.events.training import RoundStillOpen, WarningIssued

pytestmark = [pytest.mark.integration, pytest.mark.long]

ENDLESS = 10**6
ROBUST = SMALL | {"aggregator": {"kind": "trimmed-mean"}}
# The last of five sites claims more than twice its samples, and then skips every round.
SKIPPING = "claim:4:0", "skip:4:1", "skip:4:2", "skip:4:3"


@pytest.fixture(autouse=True)
def _in_a_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    comlad.save_initial(training_script.new_model(), "initial.safetensors")


def with_scripts(rounds: int, **devices: Any) -> dict[str, Any]:
    return {
        "name": "sites",
        "rounds": rounds,
        "preset": "fedavg",
        "devices": devices,
        "problem": {"kind": "script", "initial": os.path.abspath("initial.safetensors")},
        "aggregator": {"kind": "trimmed-mean"},
    }


@contextmanager
def sites(
    address: str, ids: Iterable[int], *faults: str
) -> Iterator[list[subprocess.Popen[bytes]]]:
    """A training script for each device; they are killed at the end of the block."""
    command = [sys.executable, training_script.__file__, *faults]
    with ExitStack() as stack:
        processes = []
        for device in ids:
            variables = os.environ | {"COMLAD_SERVER": address, "COMLAD_DEVICE": str(device)}
            process = stack.enter_context(subprocess.Popen(command, env=variables))
            stack.callback(process.kill)
            processes.append(process)
        yield processes


def test_a_run_pauses_while_the_honest_host_is_down_and_loses_nothing(tmp_path: Path) -> None:
    settings = {"count": 10, "tolerate": 3, "deadline_s": 0.3}
    experiment = ROBUST | {"rounds": ENDLESS, "devices": settings}

    with serving(experiment, tmp_path) as server, devices(server.address, "7-9"):
        with devices(server.address, "0-6"):
            wait_until(lambda: server.rounds_closed() > 5, "some rounds")
        pause = "the round stays open for devices 0, 1, 2, 3, 4, 5, 6"
        wait_until(lambda: server.says(pause), "the extension")
        closed = server.rounds_closed()

        with devices(server.address, "0-6"):
            wait_until(lambda: server.rounds_closed() > closed + 5, "further rounds")
            server.process.terminate()
            server.end()

    records = read_rounds(server.out)
    assert not any(0 in record["missing"] or record.get("skipped") for record in records)
    assert summary_in(server.out)["model_sha256"] == replay(experiment, server.out, len(records))


def test_a_run_that_stops_without_the_honest_host_can_be_resumed(tmp_path: Path) -> None:
    address = free_address()
    settings = {"count": 10, "tolerate": 3, "deadline_s": SAFE_DEADLINE_S, "too_few": "stop"}
    experiment = ROBUST | {"rounds": ENDLESS, "devices": settings}

    with devices(address, "7-9") as (others,):
        with serving(experiment, tmp_path, listen=address) as server:
            with devices(address, "0-6"):
                wait_until(lambda: server.rounds_closed() > 5, "some rounds")
            status, log = server.end()
        closed = server.rounds_closed()

        resumed = experiment | {"rounds": closed + 3, "devices": settings | {"too_few": "repeat"}}
        with (
            serving(resumed, tmp_path, "--resume", listen=address) as server,
            devices(address, "0-6"),
        ):
            summary = server.finish()
            assert others.wait(PATIENCE_S) == 0

    assert status == 1
    assert "3 of 10 devices replied" in log
    assert "resume the run once the missing devices (0, 1, 2, 3, 4, 5, 6) are back" in log
    assert summary["resumed"] == [{"round": closed, "again": 0}]
    assert not any(0 in record["missing"] for record in read_rounds(server.out))


def test_a_first_start_waits_longer_for_a_device_than_a_resume(tmp_path: Path) -> None:
    address = free_address()
    settings = {"count": 4, "tolerate": 1, "deadline_s": 0.3}
    experiment = ROBUST | {"rounds": ENDLESS, "devices": settings}
    notice = "waiting for device 3; the run starts in at most"

    with devices(address, "0-2") as (others,):
        with serving(experiment, tmp_path, listen=address) as server:
            wait_until(lambda: server.log().count(notice) >= 2, "two notices")
            assert server.rounds_closed() == 0
            with devices(address, 3):
                wait_until(lambda: server.rounds_closed() > 5, "some rounds")
                server.process.terminate()
                server.end()
        closed = server.rounds_closed()

        resumed = experiment | {"rounds": closed + 3}
        with serving(resumed, tmp_path, "--resume", "--stay=0", listen=address) as server:
            server.finish()
            assert others.wait(PATIENCE_S) == 0

    assert [record["missing"] for record in read_rounds(server.out)[closed:]] == [[3]] * 3


@pytest.mark.parametrize(("cap", "skipped"), [({}, 0), ({"cap": 1.0}, 3)], ids=["capped", "no cap"])
def test_a_device_that_inflates_its_count_and_skips_cannot_use_up_a_run_unnoticed(
    tmp_path: Path, cap: dict[str, float], skipped: int
) -> None:
    experiment = with_scripts(4, count=5, tolerate=1, **cap)

    with (
        serving(experiment, tmp_path) as server,
        sites(server.address, range(5), *SKIPPING) as scripts,
    ):
        status, log = server.end()
        assert [script.wait(PATIENCE_S) for script in scripts] == [0] * 5

    assert sum(bool(record.get("skipped")) for record in read_rounds(server.out)) == skipped
    assert status == (1 if skipped else 0)
    assert ("3 of 4 rounds were skipped" if skipped else "each weight is capped") in log


def test_the_advice_after_too_many_skipped_rounds_works(tmp_path: Path) -> None:
    command = ["python", training_script.__file__, *SKIPPING]
    experiment = with_scripts(4, count=5, tolerate=1, cap=1.0, command=command)
    file = write_experiment_file(tmp_path, experiment)

    def run(*options: str) -> subprocess.CompletedProcess[str]:
        return run_comlad("run", file, "--out=out", "--resume", *options)

    failed = run("--engine=processes")
    assert failed.returncode == 1
    assert "start a new run, or raise max_skipped" in failed.stderr
    assert run().returncode == 1  # resuming alone does not make it a success

    assert run("--engine=inprocess", "--set=devices.max_skipped=0.75").returncode == 0
    assert run("--engine=inprocess", "--set=rounds=12").returncode == 0
    assert summary_in(Path("out"))["skipped"]["rounds"] == 3


@pytest.mark.parametrize("settings", [{"tolerate": 0}, {"tolerate": 1, "always_await": [3]}])
def test_a_slow_device_contributes_to_every_round(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, settings: dict[str, Any]
) -> None:
    for module, name in (
        (_round_closing, "SHORTEST_DEADLINE_S"),
        (_round_closing, "SILENCE_S"),
        (_round_closing, "_NOTICE_S"),
        (_awaited, "SILENCE_S"),
    ):
        monkeypatch.setattr(module, name, 0.2)
    experiment = with_scripts(3, count=4, **settings)

    with (
        loopback_server(experiment, tmp_path) as server,
        sites(server.address, range(4), "wait:3:1"),
    ):
        wait_until(Path("waiting-3").exists, "the slow round")
        wait_until(lambda: len(notices_about(server, round=1, device=3)) >= 5, "five notices")
        Path("continue").touch()
        server.finish()

    assert not any(3 in record["missing"] for record in read_rounds(server.out))


def notices_about(server: LoopbackServer, round: int, device: int) -> list[RoundStillOpen]:
    notices = [event for event in server.events if isinstance(event, RoundStillOpen)]
    return [each for each in notices if (each.round, each.devices) == (round, [device])]


def trickle(attacker: Stranger) -> None:
    """Reply to each round correctly, but a second late."""
    values = bytes(4 * attacker.welcome.dimension)
    while (response := attacker.read()).WhichOneof("event") != "finished":
        if response.WhichOneof("event") == "round":
            time.sleep(1)
            asked = response.round
            parts = [{"slot": 0, "values": values}]
            reply = {"round": asked.round, "plan_id": asked.plan_id, "parts": parts}
            attacker.send(request(reply=reply))


def test_the_log_and_the_summary_name_a_device_that_delays_rounds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_account, "_NOTABLE_DELAY_S", 0.5)
    experiment = ROBUST | {"rounds": 3, "devices": {"count": 4, "tolerate": 1}}

    with (
        loopback_server(experiment, tmp_path) as server,
        devices(server.address, "0-2"),
        ThreadPoolExecutor() as threads,
        Stranger(server.address, [3]) as attacker,
    ):
        threads.submit(trickle, attacker)
        summary = server.finish()

    logged = [event.notice for event in server.events if isinstance(event, WarningIssued)]
    for warning in (logged[0], notices_in(summary)[0]):
        assert (warning.code, warning.devices) == ("devices-delay-run", (3,))
        assert "[devices] wait_budget" in warning.text


def test_a_waiting_budget_ends_the_wait_for_a_device_that_stays_connected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without the budget, every round would wait until the distant deadline."""
    monkeypatch.setattr(_account, "INITIAL_BALANCE_S", 0.1)
    settings = {"count": 4, "tolerate": 1, "deadline_s": 10 * PATIENCE_S, "wait_budget": 1}
    experiment = ROBUST | {"devices": settings}

    with (
        loopback_server(experiment, tmp_path, stay_s=0) as server,
        server.devices(range(3)),
        Stranger(server.address, [3]),
    ):
        summary = server.finish()

    records = read_rounds(server.out)
    assert [(record["missing"], record["left_out"]) for record in records] == [([3], [3])] * 10
    warning = only_notice(summary, "devices-left-out")
    assert warning.devices == (3,)
    assert "devices-mostly-absent" not in codes(summary)  # the device is not at fault
    assert "10 of 10 rounds" in warning.text
    assert "wait_budget" in warning.text
