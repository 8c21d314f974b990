"""A server under attack: its honest devices continue, and its memory stays bounded."""

import json
import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import grpc
import pytest
from support.attacked import Attacked, attacked, done, peer
from support.cluster import PATIENCE_S, SMALL, wait_until
from support.loopback import loopback_server
from support.parity import replay
from support.scripts.stranger import Stranger, join
from support.tools.hostile import KINDS

pytestmark = [pytest.mark.central, pytest.mark.integration]

HONEST = range(7)
BYZANTINE = range(7, 12)
TABLES: dict[str, Any] = {
    "name": "hostile",
    "rounds": 10**6,
    "devices": {
        "count": 12,
        "byzantine": [*BYZANTINE],
        "quorum": len(HONEST),  # so a round waits for every honest device, however slow
        "missing": "fault",  # otherwise five absent attackers of twelve would pause the run
        "deadline_s": 1.0,
    },
    "problem": {"kind": "linear-regression", "dimension": 2500},
    "aggregator": {"kind": "median"},
    "attack": {"kind": "sign-flip"},
    "step": {"learning_rate": 1e-9},
}

# Rounds that must close during an attack.
ROUNDS = 50
# How much an attack may add to the server's memory. Without limits, half messages added 430 MB,
# calls that are reset 60 MB and calls that never join 45 MB.
MAX_ADDED_BYTES = 32 * 10**6

# For each attack of hostile.py: its least progress, and the device id with which it joins.
ATTACKS = {
    "burst": (2 * 10**4, 7),
    "too-large": (10, 8),
    "too-large-for-grpc": (3, 9),
    "endless-chunks": (20, 10),
    "never-reads": (1, 11),
    "half-open": (200, None),
    "garbage": (30, None),
    "connects": (200, None),
    "never-joins": (2000, None),
    "half-messages": (80, None),
    "many-streams": (300, None),
    "rapid-reset": (20_000, None),
    "pings": (20_000, None),
    "fetches": (20, 11),
    "fetches-unread": (8, 11),
}
# The events that the attacks of devices must leave in the log.
EVENTS: dict[str, dict[str, Any]] = {
    "burst": {"event": "cut_off", "devices": [7]},
    "too-large": {"event": "rejected", "device": 8},
    "too-large-for-grpc": {"event": "gone", "devices": [9]},  # gRPC itself ends the stream
    "endless-chunks": {"event": "rejected", "device": 10},
    "never-reads": {"event": "late", "devices": [*BYZANTINE]},
}


# First, before there is another server.
@pytest.mark.long
def test_the_model_is_that_of_the_honest_devices(tmp_path: Path) -> None:
    with attacked(TABLES, tmp_path, "0-6") as target:
        with ExitStack() as stack:
            kinds = ("burst", "endless-chunks", "never-reads", "never-joins")
            logs = {
                kind: stack.enter_context(peer(target, kind, ATTACKS[kind][1])) for kind in kinds
            }
            for kind, log in logs.items():
                least_progress, _ = ATTACKS[kind]
                wait_until(lambda log=log, least=least_progress: done(log) >= least, kind)  # type: ignore[misc]
            closed = target.server.rounds_closed()
            wait_until(lambda: target.server.rounds_closed() > closed, "a further round")
        target.server.process.send_signal(signal.SIGTERM)
        target.server.end()

    summary = json.loads((target.server.out / "summary.json").read_text())
    assert {int(device) for device in summary["faults"]["by_device"]} == set(BYZANTINE)
    assert summary["model_sha256"] == replay(TABLES, target.server.out, summary["rounds"])


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Attacked]:
    with attacked(TABLES, tmp_path_factory.mktemp("attacked"), "0-6") as target:
        yield target


def test_every_attack_is_tested() -> None:
    assert ATTACKS.keys() == KINDS.keys()


@pytest.mark.long
@pytest.mark.parametrize("kind", ATTACKS)
def test_the_run_continues_in_bounded_memory(target: Attacked, kind: str) -> None:
    least_progress, device = ATTACKS[kind]
    target.rounds()
    before = target.memory()
    most = 0
    closed = list[dict[str, Any]]()

    with peer(target, kind, device) as log:
        end = time.monotonic() + PATIENCE_S
        while done(log) < least_progress or len(closed) < ROUNDS or not is_logged(target, kind):
            assert time.monotonic() < end, (done(log), len(closed))
            most = max(most, target.memory())
            closed += target.rounds()
            time.sleep(0.01)

    assert most - before < MAX_ADDED_BYTES
    assert all(set(record["missing"]) <= set(BYZANTINE) for record in closed)
    assert not any(int(rejected) in HONEST for record in closed for rejected in record["rejected"])


def is_logged(target: Attacked, kind: str) -> bool:
    return kind not in EVENTS or bool(target.server.logged(**EVENTS[kind]))


@pytest.mark.usefixtures("limit_clock")
def test_a_device_that_was_cut_off_cannot_join_at_once(tmp_path: Path) -> None:
    device = 3
    with (
        loopback_server(SMALL, tmp_path) as server,
        Stranger(server.address, [0, 1, 2]),  # its silence keeps the round open
    ):
        with Stranger(server.address, [device]) as flood:
            flood.read_round()
            for _ in range(5000):
                flood.send(b"")
            with pytest.raises(grpc.RpcError) as cut_off:
                read_to_the_end(flood)
        with Stranger(server.address) as again:
            again.send(join([device]))

            assert again.call.code() == grpc.StatusCode.UNAVAILABLE
            assert "suspended" in again.call.details()
    assert cut_off.value.code() == grpc.StatusCode.RESOURCE_EXHAUSTED


def read_to_the_end(stream: Stranger) -> None:
    while True:
        stream.read()
