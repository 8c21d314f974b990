"""Devices that read or reply slowly delay no round and need little of the server's memory."""

import time
from pathlib import Path
from typing import Any

import pytest
from support.attacked import attacked, peer
from support.cluster import SAFE_DEADLINE_S, wait_until
from support.loopback import loopback_server
from support.scripts.stranger import Stranger, request

pytestmark = pytest.mark.integration

Q = 20
# The quorum makes a round wait for every honest device, however slow.
SLOW: dict[str, Any] = {
    "name": "slow",
    "rounds": 10**6,
    "devices": {"count": 4, "byzantine": [3], "quorum": 3, "deadline_s": 0.2},
    "problem": {"kind": "linear-regression", "dimension": Q},
    "attack": {"kind": "sign-flip"},
    "step": {"learning_rate": 1e-9},
}


@pytest.mark.long
def test_one_broadcast_waits_for_a_device_that_stops_reading(tmp_path: Path) -> None:
    dimension = 200_000
    tables = SLOW | {
        "devices": SLOW["devices"] | {"deadline_s": SAFE_DEADLINE_S},
        "problem": {"kind": "quadratic", "dimension": dimension},
        "compressor": {"kind": "random-sparsification", "keep": 0.01},
    }
    with attacked(tables, tmp_path, "0-2") as target:
        wait_until(lambda: target.server.rounds_closed() > 10, "some rounds")
        before = target.memory()
        most = 0
        closed = list[dict[str, Any]]()
        with peer(target, "never-reads", 3):
            wait_until(
                lambda: bool(target.server.logged("late", devices=[3])), "a deadline without it"
            )
            target.rounds()
            while len(closed) < 30:
                most = max(most, target.memory())
                closed += target.rounds()
                time.sleep(0.01)
            deadlines = len(target.server.logged("late", devices=[3]))

    # One old broadcast: its model, its message, and gRPC's copy of that. Not thirty.
    assert most - before < 8 * 8 * dimension
    assert all(record["missing"] == [3] for record in closed)
    assert deadlines < len(closed) / 2  # most rounds do not wait for it


def test_a_device_that_owes_a_reply_is_sent_no_further_round(tmp_path: Path) -> None:
    with (
        loopback_server(SLOW, tmp_path) as server,
        server.devices(range(3)),
        Stranger(server.address, [3]) as slow,
    ):
        first = slow.read_round()
        wait_until(lambda: server.count("round") > first.round + 20, "rounds without it")
        answer(slow, first)
        second = slow.read_round()
        answer(slow, second)
        while all(record.participation.missing for record in server.rounds()):
            answer(slow, slow.read_round())

    assert second.round > first.round + 20
    assert server.count("cut_off") == 0


def answer(stream: Stranger, asked: Any) -> None:
    part = {"slot": 0, "values": bytes(4 * Q)}
    stream.send(request(reply={"round": asked.round, "plan_id": asked.plan_id, "parts": [part]}))
