"""Rounds that close without every device, and rounds that wait."""

import signal
import time
from itertools import groupby
from pathlib import Path
from typing import Any

import pytest
from support.cluster import PATIENCE_S, SAFE_DEADLINE_S, SMALL, devices, read_rounds, wait_until
from support.expected_errors import raises
from support.loopback import loopback_server
from support.parity import replay
from support.scripts.stranger import Stranger, join, request

from comlad.errors import RoundError
from comlad_server.coordinator import _round_closing
from comlad_server.records.events.training import RoundExtended

pytestmark = [pytest.mark.central, pytest.mark.integration]

# Honest devices may miss this deadline on a loaded machine. Tests that depend on their replies set
# a quorum, so that the round is repeated, or use a longer deadline.
DEADLINE_S = 0.2
# Rounds of a run that the test stops.
ENDLESS = 10**6


def tables(rounds: int, count: int = 4, **devices: Any) -> dict[str, Any]:
    return SMALL | {
        "rounds": rounds,
        "devices": {"count": count, "deadline_s": DEADLINE_S} | devices,
    }


@pytest.mark.long
def test_a_round_is_repeated_until_enough_devices_reply(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_round_closing, "_EXTENSION_S", DEADLINE_S)
    experiment = tables(ENDLESS, quorum=4)

    with loopback_server(experiment, tmp_path) as server, server.devices([0, 1, 2]):
        with server.devices([3]):
            wait_until(lambda: len(server.rounds()) > 20, "some rounds")
        wait_until(lambda: server.count("gone") > 0, "the end of its stream")
        earlier = server.count("repeated")
        wait_until(lambda: server.count("repeated") > earlier, "a repetition")
        *_, closed = (each.round for each in server.events if isinstance(each, RoundExtended))
        with server.devices([3]):
            wait_until(lambda: len(server.rounds()) > closed + 20, "further rounds")
            summary = server.stop()

    records = read_rounds(server.out)
    assert all(record["missing"] == [] for record in records)
    assert records[closed]["seconds"] > 0.9 * DEADLINE_S
    assert summary["model_sha256"] == replay(experiment, server.out, len(records))


# "repeat" announces the extension at the deadline, and gives up before the next notice is due.
@pytest.mark.parametrize(("too_few", "extensions"), [("stop", 0), ("repeat", 1)])
def test_a_run_ends_below_its_quorum(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, too_few: str, extensions: int
) -> None:
    monkeypatch.setattr(_round_closing, "LONGEST_SILENCE_S", 5 * DEADLINE_S)
    experiment = tables(5, count=2, quorum=2, too_few=too_few)

    with (
        loopback_server(experiment, tmp_path) as server,
        server.devices([0]),
        Stranger(server.address, [1]),
        raises("too-few-replies", error=RoundError) as caught,
    ):
        server.finish()

    assert server.summary()["stopped"] == str(caught.value)
    assert server.count("repeated") == extensions
    assert server.rounds() == []


def test_a_run_ends_at_once_if_all_replies_are_there(tmp_path: Path) -> None:
    """A rejected reply stays rejected: waiting for the deadline would change nothing."""
    experiment = tables(5, count=2, quorum=2, deadline_s=10 * PATIENCE_S)

    with (
        loopback_server(experiment, tmp_path) as server,
        server.devices([0]),
        Stranger(server.address, [1]) as byzantine,
    ):
        asked = byzantine.read_round()
        byzantine.send(
            request(reply={"round": asked.round, "plan_id": asked.plan_id, "parts": [{}]})
        )
        with raises("too-few-replies", error=RoundError) as caught:
            server.finish()

    assert all(fact in str(caught.value) for fact in ("round 0", "1 of 2", "1 rejected", "quorum"))


@pytest.mark.long
def test_rounds_below_the_quorum_are_skipped_at_the_deadline(tmp_path: Path) -> None:
    """Not before it: a device that is silent may still reply, one that has left may return."""
    experiment = tables(3, count=2, quorum=2, too_few="skip", deadline_s=SAFE_DEADLINE_S)

    with loopback_server(experiment, tmp_path) as server, server.devices([0]):
        with Stranger(server.address, [1]) as leaving:
            leaving.read_round()  # silent in the first round, gone in the middle of the second
            wait_until(lambda: server.count("round") > 0, "the first round")
        summary = server.finish()

    assert summary["loss"]["initial"] == summary["loss"]["final"]
    assert summary["skipped"]["rounds"] == 3
    assert all(fact in summary["skipped"]["last"] for fact in ("1 of 2", "quorum"))
    assert [record["missing"] for record in read_rounds(server.out)] == [[1]] * 3
    assert min(record["seconds"] for record in read_rounds(server.out)) > 0.9 * SAFE_DEADLINE_S
    assert summary["model_sha256"] == replay(experiment, server.out, 3)


@pytest.mark.long
def test_rejected_replies_do_not_use_up_the_rounds(tmp_path: Path) -> None:
    """A round with too few others lasts until its deadline, though all devices have replied."""
    experiment = tables(2, count=2, quorum=2, too_few="skip", deadline_s=SAFE_DEADLINE_S)

    with (
        loopback_server(experiment, tmp_path) as server,
        server.devices([0]),
        Stranger(server.address, [1]) as byzantine,
    ):
        for _ in range(2):
            asked = byzantine.read_round()
            reply = {"round": asked.round, "plan_id": asked.plan_id, "parts": [{}]}
            byzantine.send(request(reply=reply))
        server.finish()

    records = read_rounds(server.out)
    assert [[*record["rejected"]] for record in records] == [["1"]] * 2
    assert min(record["seconds"] for record in records) > 0.9 * SAFE_DEADLINE_S


@pytest.mark.long
@pytest.mark.parametrize("too_few", ["stop", "skip"])
def test_no_deadline_passes_while_no_device_is_connected(tmp_path: Path, too_few: str) -> None:
    experiment = tables(ENDLESS, quorum=4, too_few=too_few, deadline_s=SAFE_DEADLINE_S)

    with loopback_server(experiment, tmp_path) as server:
        with server.devices(range(4)):
            wait_until(lambda: len(server.rounds()) > 20, "some rounds")
        wait_until(lambda: server.count("waiting") > 0, "the server to wait")
        time.sleep(1.2 * SAFE_DEADLINE_S)
        closed = len(server.rounds())
        with server.devices(range(4)):
            wait_until(lambda: len(server.rounds()) > closed + 20, "further rounds")
            server.stop()

    assert all(record["missing"] == [] for record in read_rounds(server.out))


def test_closed_rounds_are_recorded_before_a_wait_for_devices(tmp_path: Path) -> None:
    with loopback_server(tables(3, count=1, deadline_s=PATIENCE_S), tmp_path) as server:
        with Stranger(server.address, [0]) as device:
            asked = device.read_round()
            part = {"slot": 0, "values": bytes(4 * device.welcome.dimension)}
            reply = {"round": asked.round, "plan_id": asked.plan_id, "parts": [part]}
            device.send(request(reply=reply))
            assert device.read_round().round == 1  # round 0 is closed
        wait_until(lambda: len(server.rounds()) == 1, "the record of round 0")


@pytest.mark.long
def test_a_run_resumed_with_a_larger_quorum_is_replayed(tmp_path: Path) -> None:
    few, all_four = (tables(rounds, quorum=quorum) for rounds, quorum in ((3, 3), (6, 4)))

    with loopback_server(few, tmp_path) as server, server.devices(range(3)):
        server.finish()
    with loopback_server(all_four, tmp_path, resume=True) as server, server.devices(range(4)):
        summary = server.finish()

    assert [record["missing"] for record in read_rounds(server.out)] == [[3]] * 3 + [[]] * 3
    assert summary["model_sha256"] == replay(all_four, server.out, 6)


@pytest.mark.long
@pytest.mark.parametrize(("missing", "trimmed"), [("fault", 0), ("slow", 1)])
def test_a_run_starts_with_a_quorum(tmp_path: Path, missing: str, trimmed: int) -> None:
    """`missing` decides how many Byzantine devices the aggregator expects among the others."""
    expected = {"quorum": 4, "missing": missing, "tolerate": 1}
    experiment = tables(5, count=5, **expected) | {"aggregator": {"kind": "trimmed-mean"}}

    with loopback_server(experiment, tmp_path) as server, server.devices(range(4)):
        summary = server.finish()

    assert [record["missing"] for record in read_rounds(server.out)] == [[4]] * 5
    explicit = experiment | {"aggregator": {"kind": "trimmed-mean", "trim": trimmed}}
    for replayed in (experiment, explicit):
        assert summary["model_sha256"] == replay(replayed, server.out, 5)


def test_a_run_with_rejected_replies_is_replayed(tmp_path: Path) -> None:
    experiment = tables(4, count=5, byzantine=[4], missing="slow", deadline_s=PATIENCE_S) | {
        "aggregator": {"kind": "trimmed-mean"},
        "attack": {"kind": "sign-flip"},
    }

    with (
        loopback_server(experiment, tmp_path) as server,
        server.devices(range(4)),
        Stranger(server.address, [4]) as byzantine,
    ):
        for round in range(3):  # and no reply to the last
            asked = byzantine.read_round()
            byzantine.send(request(reply={"round": round, "plan_id": asked.plan_id, "parts": [{}]}))
        byzantine.read_round()
        byzantine.close()
        summary = server.finish()

    records = read_rounds(server.out)
    assert [record["missing"] for record in records] == [[], [], [], [4]]
    assert [list(record["rejected"]) for record in records] == [["4"], ["4"], ["4"], []]
    assert summary["model_sha256"] == replay(experiment, server.out, 4)


@pytest.mark.long
def test_a_suspended_device_process_takes_part_again(tmp_path: Path) -> None:
    """Also after more rounds than it may send late replies to."""
    experiment = tables(ENDLESS, quorum=3)

    with (
        loopback_server(experiment, tmp_path) as server,
        server.devices([0, 1, 2]),
        devices(server.address, 3) as (process,),
    ):
        wait_until(lambda: len(server.rounds()) > 20, "some rounds")
        process.send_signal(signal.SIGSTOP)
        wait_until(lambda: server.rounds()[-1].participation.missing == {3}, "a round without it")
        before = len(server.rounds())
        wait_until(lambda: len(server.rounds()) > before + 12, "further rounds without it")
        process.send_signal(signal.SIGCONT)
        wait_until(lambda: not server.rounds()[-1].participation.missing, "its return")
        back = len(server.rounds())
        wait_until(lambda: len(server.rounds()) > back + 20, "some rounds with it")
        summary = server.stop()
        assert process.poll() is None

    records = read_rounds(server.out)
    assert not any(record["rejected"] for record in records)
    late = [reason for record in records for _, reason in record.get("stray", ())]
    assert all("round" in reason for reason in late)
    assert summary["model_sha256"] == replay(experiment, server.out, len(records))


@pytest.mark.long
def test_devices_that_take_part_are_drawn_among_those_connected(tmp_path: Path) -> None:
    """Devices join late and leave, while others train."""
    experiment = tables(ENDLESS, count=8, quorum=2, per_round=3) | {
        "estimator": {"kind": "momentum"}
    }

    with loopback_server(experiment, tmp_path) as server, server.devices([0, 1, 2, 5]):
        server.wait_for_rounds(100)
        with server.devices([3]), server.devices([6, 7]):
            for device in (3, 6, 7):
                server.wait_for_reply(device)
        closed = len(server.rounds())
        wait_until(lambda: len(server.rounds()) > closed + 20, "rounds without them")
        summary = server.stop()

    records = read_rounds(server.out)
    took_part = [set(record["participants"]) for record in records]
    assert all(len(devices) == 3 for devices in took_part)
    assert set().union(*took_part[:100]) == {0, 1, 2, 5}
    assert set().union(*took_part) == {0, 1, 2, 3, 5, 6, 7}
    assert summary["model_sha256"] == replay(experiment, server.out, len(records))


@pytest.mark.long
def test_no_round_opens_with_fewer_devices_than_the_aggregator_needs(tmp_path: Path) -> None:
    """Otherwise all rounds would be skipped at once, while most devices have yet to join."""
    experiment = tables(20, count=8, quorum=1, per_round=4, deadline_s=SAFE_DEADLINE_S) | {
        "aggregator": {"kind": "trimmed-mean", "trim": 1}
    }

    with loopback_server(experiment, tmp_path) as server, server.devices([0, 1]):
        wait_until(lambda: server.count("waiting") + server.count("round") > 0, "the first event")
        with server.devices([5]):
            summary = server.finish()

    assert summary.get("skipped") is None
    assert all(record["participants"] == [0, 1, 5] for record in read_rounds(server.out))


@pytest.mark.long
def test_a_device_that_was_away_for_many_rounds_needs_one_message(tmp_path: Path) -> None:
    """This holds even if the others are sent only the coordinates that have changed."""
    experiment: dict[str, Any] = tables(ENDLESS, count=3, per_round=2, deadline_s=PATIENCE_S) | {
        "estimator": {"kind": "momentum"},
        "downlink": {"delta": True},
    }

    with loopback_server(experiment, tmp_path) as server, server.devices([0, 2]):
        with server.devices([1]):
            server.wait_for_rounds(10)
            server.wait_for_reply(1)
        left = len(server.rounds())
        wait_until(lambda: len(server.rounds()) > left + 200, "200 rounds")
        with Stranger(server.address, [1]) as returned:
            asked = returned.read_round()
        wait_until(lambda: server.count("gone") == 2, "the end of its stream")
        with server.devices([1]):
            back = len(server.rounds())
            server.wait_for_reply(1)
            server.wait_for_rounds(20)
            summary = server.stop()

    assert asked.round > left + 200
    assert len(asked.model_float64) == 8 * experiment["problem"]["dimension"]
    assert asked.last_accepted[0] > 0  # the device's state is that after its last reply
    assert any(1 in record["participants"] for record in read_rounds(server.out)[back:])
    assert summary["model_sha256"] == replay(experiment, server.out, summary["rounds"])


@pytest.mark.long
def test_a_device_that_takes_no_part_is_sent_nothing(tmp_path: Path) -> None:
    """Also not the list of checkpoints, which is new after nearly each round here."""
    experiment = tables(150, count=20, per_round=1, deadline_s=PATIENCE_S)

    with (
        loopback_server(experiment, tmp_path, checkpoint_every=1) as server,
        server.devices(range(19)),
        Stranger(server.address, [19]) as device,
    ):
        events = []
        while (message := device.read()).WhichOneof("event") != "finished":
            events.append(message.WhichOneof("event"))
            if events[-1] == "round":
                asked = message.round
                part = {"slot": 0, "values": bytes(4 * 20)}
                reply = {"round": asked.round, "plan_id": asked.plan_id, "parts": [part]}
                device.send(request(reply=reply))
        server.finish()

    asked_in = [
        record["round"] for record in read_rounds(server.out) if record["participants"] == [19]
    ]
    assert events.count("round") == len(asked_in)
    # Before a round, after it, and when one is written during it.
    assert max(len([*same]) for event, same in groupby(events) if event == "checkpoints") <= 3


@pytest.mark.long
def test_further_devices_do_not_delay_the_start(tmp_path: Path) -> None:
    """Neither new ones nor one whose data does not fit, so that it joins again and again."""
    experiment = tables(ENDLESS, count=40, quorum=2)

    with loopback_server(experiment, tmp_path) as server, server.devices([0, 1]):
        wait_until(lambda: server.count("ready") > 0, "the quorum")
        for device in range(3, 33):
            with Stranger(server.address) as never_ready, server.devices([device]):
                never_ready.send(join([2]))
                never_ready.read()
                time.sleep(DEADLINE_S / 3)
            if server.count("started"):
                break
        else:
            pytest.fail("the run has not started after ten deadlines")
        server.stop()
