"""The streams of a run: who may join, send a message, or fetch a lost estimator state."""

from contextlib import nullcontext
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from support.connection_parts import parts_of
from support.expected_errors import raises
from support.reply_samples import DECLINED, reply_to
from support.samples import small, sparse_payload

from comlad.errors import MessageError, Status
from comlad.system.tls import PeerIdentity
from comlad.wire.control import encode_report
from comlad_server.coordinator import inputs
from comlad_server.ledger.byte_count import MessagePart, OutgoingMessage
from comlad_server.network.connections.assembly import Connections
from comlad_server.network.connections.downloads import Fetches
from comlad_server.network.connections.streams import Stream
from comlad_server.training.round_phases import OpenRound
from comlad_server.training.session import Session

STATE = {"estimate": np.arange(6.0)}  # of device 3
PEER = "ipv4:127.0.0.1:1234"


async def write(_: bytes) -> None: ...


def fetches_of(parts: Connections) -> Fetches:
    return Fetches(
        streams=parts.streams,
        dispatcher=parts.dispatcher,
        final=parts.final,
        datasets=Mock(),
        downloads=Mock(),
        traffic=parts.traffic,
        observe=lambda _: None,
    )


def connect(*groups: tuple[int, ...]) -> tuple[Connections, OpenRound, list[Stream]]:
    """A round that is open to a stream for each of these groups, all on one connection."""
    session = Session(small(estimator={"kind": "ef21"}, compressor={"kind": "top-k", "keep": 2}))
    connections = parts_of(session)
    streams = [Stream(group, write, PEER) for group in groups]
    for stream in streams:
        connections.lifecycle.join(stream)
    opened = session.open_round()
    opened.estimator_states = {3: STATE}
    connections.dispatcher.open_round(opened)
    return connections, opened, streams


def rejection(fetches: Fetches, stream: Stream, device: int, plan_id: int) -> MessageError:
    with pytest.raises(MessageError) as caught:
        fetches.recover_state(stream, device, plan_id)
    return caught.value


def test_gives_the_state_of_a_device_of_the_stream() -> None:
    connections, opened, (_, stream) = connect((0,), (1, 3))
    plan_id = opened.plan.plan_id

    assert fetches_of(connections).recover_state(stream, 3, plan_id) == STATE
    assert fetches_of(connections).recover_state(stream, 1, plan_id) == {}  # without accepted reply
    assert opened.cohort.recovered == {1, 3}


@pytest.mark.parametrize("device", [0, 2, 99])
def test_denies_the_state_of_a_device_elsewhere(device: int) -> None:
    connections, opened, (stream, _) = connect((1, 3), (0,))

    error = rejection(fetches_of(connections), stream, device, opened.plan.plan_id)

    assert (error.key, error.status) == ("device_id", Status.PERMISSION_DENIED)
    assert not opened.cohort.recovered


@pytest.mark.parametrize("certified", [[1], [3], [0], [1, 2]], ids=str)
def test_a_token_needs_a_certificate_for_all_of_its_devices(certified: list[int]) -> None:
    connections, _, (stream, _) = connect((1, 3), (0,))

    with pytest.raises(MessageError) as caught:
        connections.streams.stream_for_token(stream.token, PeerIdentity.of_devices(certified))

    assert caught.value.status is Status.PERMISSION_DENIED
    assert (
        connections.streams.stream_for_token(stream.token, PeerIdentity.of_devices([1, 3]))
        is stream
    )


def test_a_token_ends_with_its_stream() -> None:
    connections, _, (stream,) = connect((1, 3))

    connections.lifecycle.leave(stream)

    with raises("unknown-name", "token", error=MessageError):
        connections.streams.stream_for_token(stream.token, None)


def test_gives_the_state_for_the_open_plan_only() -> None:
    connections, opened, (stream, _) = connect((1, 3), (0,))
    other = opened.plan.plan_id ^ 1

    assert rejection(fetches_of(connections), stream, 3, other).key == "plan_id"

    connections.dispatcher.stop_accepting()

    assert (
        rejection(fetches_of(connections), stream, 3, other ^ 1).status
        is Status.FAILED_PRECONDITION
    )


def test_gives_the_state_once_to_each_stream() -> None:
    connections, opened, (stream,) = connect((1, 3))
    fetches = fetches_of(connections)
    fetches.recover_state(stream, 3, opened.plan.plan_id)
    opened.replies.plan = replace(opened.plan, plan_id=7)  # the next round changes nothing

    assert rejection(fetches, stream, 3, 7).status is Status.ALREADY_EXISTS

    connections.lifecycle.leave(stream)
    assert rejection(fetches, stream, 3, 7).status is Status.PERMISSION_DENIED
    connections.lifecycle.join(restarted := Stream((1, 3), write, PEER))

    assert fetches.recover_state(restarted, 3, 7) == STATE


def test_removing_a_replaced_stream_again_keeps_its_successor() -> None:
    connections, opened, (old,) = connect((1, 3))
    connections.lifecycle.join(new := Stream((3,), write, PEER), replace=True)

    connections.lifecycle.revoke(old, MessageError("revoked"))
    connections.lifecycle.cut_off(old)
    connections.lifecycle.leave(old)

    assert [*connections.streams.joined] == [new]
    assert fetches_of(connections).recover_state(new, 3, opened.plan.plan_id) == STATE


def test_charges_a_call_outside_the_stream_to_its_device() -> None:
    connections, opened, (stream,) = connect((1, 3))
    before = opened.byte_count.total().bytes["down"]["message"]

    for size, payload in ((100, 40), (20, 8)):
        part = MessagePart(slot=1, payload_bytes=payload, bytes=size)
        message = OutgoingMessage(stream.devices, size, payload=0, parts=[part])
        connections.traffic.count_when_sent(stream.peer, message)

    counted = opened.byte_count.total().devices
    assert counted["down"] == {"payload": [0, 0, 0, 48, 0], "message": [0, 0, 0, 120, 0]}
    assert counted["up"] == {"payload": [0] * 5, "message": [0] * 5}
    assert opened.byte_count.total().bytes["down"]["message"] == before + 120


@pytest.mark.parametrize("is_late", [True, False])
def test_cuts_off_replies_between_rounds_unless_they_are_late(is_late: bool) -> None:
    """With [devices] per_round a run may wait for more devices while some are connected."""
    connections, _, (stream,) = connect((1,))
    connections.streams.mark_ready(stream)
    if is_late:
        stream.rejections.round_sent()
    connections.dispatcher.stop_accepting()

    with nullcontext() if is_late else raises("unexpected", error=MessageError):
        connections.receiver.receive(stream, b"")


def test_measures_the_time_until_the_first_complete_reply(monkeypatch: pytest.MonkeyPatch) -> None:
    connections, opened, (both, one) = connect((0, 2), (1,))
    opened.is_measured = True
    now = 0.0
    monkeypatch.setattr(connections.dispatcher, "clock", lambda: now)
    monkeypatch.setattr(opened.inbox, "receive", lambda *_: [])
    connections.dispatcher.open_round(opened)
    for stream in (one, both, one):  # a reply in two chunks, and one between them
        now += 1
        connections.receiver.receive(stream, b"")
    connections.coordinator.handle(inputs.ReplyRejected(1, "too long"))
    connections.receiver.receive(one, b"")

    assert opened.reply_seconds == {(1,): 3, (0, 2): 2}


def test_measures_no_time_in_other_rounds() -> None:
    connections, opened, (stream,) = connect((0,))
    opened.is_measured = False

    connections.receiver.receive(
        stream, reply_to(opened.plan, [sparse_payload(6, np.arange(2), np.ones(2, np.float32))])
    )

    assert opened.reply_seconds == {}


@pytest.mark.parametrize(
    ("devices", "is_cut_off", "awaited"),
    [
        ({"tolerate": 1}, False, {0, 1, 2, 3, 4}),
        ({"tolerate": 1}, True, {2, 3, 4}),
        ({"tolerate": 2}, False, {2, 3, 4}),
        ({"tolerate": 1, "quorum": 3}, False, {2, 3, 4}),
    ],
)
def test_awaits_devices_that_have_left_only_in_an_outage(
    monkeypatch: pytest.MonkeyPatch, devices: dict[str, Any], is_cut_off: bool, awaited: set[int]
) -> None:
    session = Session(small(devices={"count": 5} | devices, attack=None))
    connections = parts_of(session)
    monkeypatch.setattr(connections.dispatcher, "clock", lambda: 0.0)
    monkeypatch.setattr(Stream, "send_round", lambda *_: None)
    streams = [Stream((device,), write, PEER) for device in range(5)]
    for stream in streams:
        connections.lifecycle.join(stream)
        connections.lifecycle.set_ready(stream)
    connections.dispatcher.open_round(session.open_round())

    for stream in streams[:2]:
        if is_cut_off:
            connections.lifecycle.cut_off(stream)
        connections.lifecycle.leave(stream)
        connections.dispatcher.handle(inputs.Tick())

    assert session.coordinator.awaited == awaited


def join_status(
    connections: Connections, stream: Stream, *, replace: bool = False
) -> Status | None:
    try:
        connections.lifecycle.join(stream, replace=replace)
    except MessageError as error:
        return error.status
    return None


def test_a_process_is_refused_once_all_of_its_devices_are_banned() -> None:
    connections, _, (stream,) = connect((1, 3))

    connections.coordinator.handle(inputs.Banned(1, "caught", 0))
    connections.lifecycle.drop_if_banned(1)
    assert stream in connections.streams

    connections.coordinator.handle(inputs.Banned(3, "caught", 0))
    connections.lifecycle.drop_if_banned(3)
    assert not connections.streams.joined
    assert stream.end_reason is not None
    assert join_status(connections, Stream((3,), write), replace=True) is Status.PERMISSION_DENIED


def test_without_a_certificate_a_process_replaces_only_its_own_streams() -> None:
    connections, _, _ = connect((2,))
    connections.lifecycle.join(Stream((0,), write, process_key=b"own"))
    connections.lifecycle.join(Stream((1,), write, process_key=b"different"))

    def status(devices: tuple[int, ...], key: bytes) -> Status | None:
        return join_status(connections, Stream(devices, write, process_key=key))

    assert status((0, 1), b"own") is Status.ALREADY_EXISTS
    assert status((2,), b"") is Status.ALREADY_EXISTS  # two missing keys are not equal
    assert status((0,), b"own") is None


def test_a_stream_that_was_cut_off_locks_out_only_its_own_devices() -> None:
    connections, _, (stream,) = connect((1, 3))

    connections.lifecycle.cut_off(stream)

    assert join_status(connections, Stream((3,), write)) is Status.UNAVAILABLE
    assert join_status(connections, Stream((2,), write)) is None


def test_a_device_without_a_script_cannot_decline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Stream, "send_round", lambda *_: None)
    connections, _, (stream,) = connect((1,))
    connections.lifecycle.set_ready(stream)

    with pytest.raises(MessageError, match="only a training script"):
        connections.receiver.receive(stream, DECLINED)


def test_a_device_reports_once_and_only_on_rounds_that_have_started() -> None:
    connections, _, (stream,) = connect((1,))
    connections.receiver.receive(stream, encode_report(0, [{"loss": 1.0}]))

    for round in (0, 1):
        with raises("unexpected", "round", error=MessageError):
            connections.receiver.receive(stream, encode_report(round, [{"loss": 2.0}]))
    newer = Stream((1,), write)
    connections.lifecycle.join(newer, replace=True)
    connections.receiver.receive(newer, encode_report(0, [{"loss": 3.0}]))

    assert connections.claims.take_for_round().reports[1].metrics == {"loss": 1.0}
