"""Stragglers over gRPC: late replies never count, attackers get one vote, replay is exact."""

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path
from threading import Event
from typing import Any

import numpy as np
import pytest
from support.cluster import wait_until
from support.feature_pairs import BASE, FEATURES
from support.long_cases import long_except
from support.loopback import LoopbackServer, loopback_server
from support.overrides import with_assignments
from support.parity import is_replayed
from support.scripts.stranger import Stranger, request

from comlad.experiment.toml_tables import read_experiment
from comlad.rounds.device import device_messages
from comlad_cli.engines.replay import replay_run
from comlad_device.client import stream
from comlad_device.connection.rpc import fetch_estimator_state
from comlad_server.records.reader import RunReader
from comlad_server.records.round_record import RoundRecord
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun

pytestmark = pytest.mark.integration

ENDLESS = "rounds=1000000", "devices.grace=1.5", "evaluation.every=1000"
DM21 = [*FEATURES["dm21"], *FEATURES["compressed-downlink"]]
CASES = {
    "dm21": DM21,
    "seeded-mask": FEATURES["seeded-mask"],
    # This attacker follows the honest momenta, so a replay is exact only if it misses no round.
    "omniscient": [*FEATURES["momentum"], *FEATURES["omniscient"], "devices.always_await=[4]"],
    "sampled": [*FEATURES["vr-dm21"], "devices.per_round=7"],
    "weights": [*FEATURES["weights"], *FEATURES["diloco"]],
}
OTHERS = (1, 2, 3), (4,), (5, 6, 7, 8)
Q = 20
QUADRATIC = f'problem={{kind="quadratic", dimension={Q}}}', "step.learning_rate=1e-3"


def experiment(*assignments: str) -> PreparedRun:
    return prepare(read_experiment(with_assignments(BASE, assignments)))


def late_replies(server: LoopbackServer, device: int) -> list[RoundRecord]:
    """The rounds in which a reply of the device to a closed round has arrived."""
    return [each for each in server.rounds() if device in each.participation.too_late]


class Delays:
    """Holds each device's computation of a round for as long as `holds(device, round)` is true."""

    def __init__(self) -> None:
        self.holds: Callable[[int, int], bool] = lambda *_: False
        self.ended = Event()

    def __call__(self, group: Any, assignment: Any, *arguments: Any) -> Any:
        while self.holds(group.devices[0], assignment.round) and not self.ended.wait(0.002):
            pass
        return device_messages(group, assignment, *arguments)

    def slow_down(self, server: LoopbackServer, rounds: dict[int, int]) -> None:
        """Make some devices reply only after a number of rounds has closed."""

        def holds(device: int, round: int) -> bool:
            if device not in rounds or server.count("stopping"):
                return False
            closed = server.rounds()
            return not closed or closed[-1].round + 1 < round + rounds[device]

        self.holds = holds


@pytest.fixture
def delays(monkeypatch: pytest.MonkeyPatch) -> Iterator[Delays]:
    monkeypatch.setattr(stream, "device_messages", held := Delays())
    yield held
    held.ended.set()


@pytest.mark.parametrize("name", long_except(CASES, "dm21"))
def test_late_replies_do_not_count_and_are_replayed(
    tmp_path: Path, delays: Delays, name: str
) -> None:
    with loopback_server(experiment(*ENDLESS, *CASES[name]), tmp_path) as server:
        delays.slow_down(server, {0: 3})
        with server.devices((0,), *OTHERS):
            wait_until(lambda: len(late_replies(server, 0)) > 2, "late replies")
            closed = server.rounds()  # the server's stop releases the straggler
            server.stop()

    assert not any(0 in each.participation.accepted(9) for each in closed)
    reasons = [reason for each in closed for device, reason in each.stray if device == 0]
    assert any(
        "increase [devices] wait_budget, deadline_s or grace" in reason for reason in reasons
    )
    assert is_replayed(server.out)


@pytest.mark.long
def test_replays_a_run_whose_server_stopped_between_two_state_recoveries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepared = experiment(*ENDLESS, *DM21, "devices.quorum=9")
    paused = Event()
    stopped = Event()

    async def fetch(*arguments: Any) -> Any:
        while arguments[-1] == 1 and not stopped.is_set():  # the second slot
            paused.set()
            await asyncio.sleep(0.002)
        return await fetch_estimator_state(*arguments)

    monkeypatch.setattr(stream, "fetch_estimator_state", fetch)
    with loopback_server(prepared, tmp_path) as first, first.devices((2, 3), *OTHERS[1:]):
        with first.devices((0, 1)):
            first.wait_for_rounds(3)
        with first.devices((0, 1)):
            wait_until(paused.is_set, "the first recovery")
            first.stop()
            stopped.set()
            with loopback_server(prepared, tmp_path, listen=first.address, resume=True) as second:
                second.wait_for_rounds(2)
                summary = second.stop()

    assert summary["lost_states"] == {"0": 1, "1": 1}
    assert is_replayed(second.out)


@pytest.mark.long
def test_audits_ban_an_attacker_despite_a_straggler(tmp_path: Path, delays: Delays) -> None:
    prepared = experiment(*ENDLESS, "audit.per_round=0.5")
    with loopback_server(prepared, tmp_path) as server:
        delays.slow_down(server, {0: 3})
        with server.devices((0,), (1, 2, 3), (5, 6, 7, 8)):
            server.connect((4,))  # it ends with an error
            wait_until(lambda: server.count("caught") > 0, "the catch")
            server.wait_for_rounds(8)
            summary = server.stop()

    (finding,) = summary["audit"]["caught"]
    assert finding["device"] == 4
    assert is_replayed(server.out)


def reply(asked: Any, value: float) -> Any:
    part = {"slot": 0, "values": np.full(Q, value, np.float32).tobytes()}
    return request(reply={"round": asked.round, "plan_id": asked.plan_id, "parts": [part]})


@pytest.mark.long
def test_a_thousand_replies_are_one_vote(tmp_path: Path) -> None:
    def model(out: str, replies: int) -> str:
        devices = "devices={count=3, quorum=3}"
        prepared = experiment(*QUADRATIC, devices, "rounds=1", 'aggregator={kind="mean"}')
        with (
            loopback_server(prepared, tmp_path / out) as server,
            Stranger(server.address, [2]) as attacker,
            Stranger(server.address, [1]) as slow,
            server.devices((0,)),
        ):
            asked = attacker.read_round()
            for number in range(replies):
                attacker.send(reply(asked, 1.0 + number))
            wait_until(lambda: server.count("cut_off") == (replies > 1), "the flood")
            slow.send(reply(slow.read_round(), 0.0))
            summary = server.finish()
        assert summary["accepted"] == 3
        return str(summary["model_sha256"])

    assert model("flood", 1000) == model("once", 1)


@pytest.mark.long
def test_the_model_stops_changing_when_all_honest_devices_freeze(
    tmp_path: Path, delays: Delays
) -> None:
    skipping = "devices.deadline_s=1", 'devices.too_few="skip"'
    with (
        loopback_server(experiment(*ENDLESS, *QUADRATIC, *skipping), tmp_path) as server,
        server.devices((0, 1, 2, 3), (4,), (5, 6, 7, 8)),
    ):
        server.wait_for_reply(0)
        delays.holds = lambda device, _: device != 4

        def frozen() -> list[RoundRecord]:
            return [each for each in server.rounds() if each.participation.accepted(9) == {4}]

        wait_until(lambda: len(frozen()) > 3, "rounds with only the attacker")
        server.stop()
        delays.ended.set()

    assert all(each.skipped and not each.update_norm for each in frozen())


@pytest.mark.long
def test_a_silent_attacker_does_not_delay_rounds(tmp_path: Path) -> None:
    prepared = experiment(*QUADRATIC, "rounds=30", "devices.grace=1.5", "devices.deadline_s=1e6")
    with (
        loopback_server(prepared, tmp_path) as server,
        Stranger(server.address, [4]),
        server.devices((0, 1, 2, 3), (5, 6, 7, 8)),
    ):
        summary = server.finish()

    assert summary["rounds"] == summary["faults"]["by_device"]["4"]["missing"] == 30


@pytest.mark.long
def test_explains_why_a_restarted_attacker_cannot_be_replayed(tmp_path: Path) -> None:
    prepared = experiment(*ENDLESS, *FEATURES["stateful-attack"], "devices.quorum=9")
    with (
        loopback_server(prepared, tmp_path) as server,
        server.devices((0, 1, 2, 3), (5, 6, 7, 8)),
    ):
        for _ in range(2):
            with server.devices((4,)):
                server.wait_for_rounds(5)
        server.stop()
    list((run := RunReader(server.out)).read())

    replayed = replay_run(run)

    assert not replayed.equal
    assert "restarted" in str(replayed)
