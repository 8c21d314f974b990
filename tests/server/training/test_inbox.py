"""Replies that are accepted, and their bytes."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from support.reply_samples import chunked_reply_to, reply_to, shared_run
from support.samples import (
    GOOD,
    accepted_vectors,
    dense_payload,
    first_plan,
    open_inbox,
    payloads_for,
    reject,
    rejections_of,
    replies_to,
    small,
    sparse_payload,
)

from comlad.algorithms.compression import Payload
from comlad.errors import Status
from comlad.rounds.plan import LastAccepted, RoundPlan
from comlad.v1 import training_pb2 as pb
from comlad.wire.pieces import as_field
from comlad_server.coordinator import inputs
from comlad_server.ledger.accounts import Direction, Purpose
from comlad_server.ledger.byte_count import ByteCount
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.inbox import Inbox, plan_bound
from comlad_server.training.replies import Replies

Stream = tuple[int, ...]
DENSE = 'compressor={kind="identity", dtype="float64"}'
WARM = 'estimator={kind="ef21", start="warm"}'
MARINA = 'estimator={kind="byz-vr-marina", probability=0.5}'


def reply_of(prepared: PreparedRun, plan: RoundPlan, stream: Stream) -> bytes:
    payloads = payloads_for(prepared, plan)
    return reply_to(plan, [payloads[device] for device in stream])


@pytest.mark.parametrize("dimension", [6, 17_000])  # a large reply has its own parser
def test_ignores_the_retired_commitment_of_a_reply(dimension: int) -> None:
    prepared = shared_run(f'problem={{kind="quadratic", dimension={dimension}}}', DENSE)
    inbox, plan, _ = open_inbox(prepared)
    request = pb.TrainRequest.FromString(reply_of(prepared, plan, (3,)))
    request.reply.parts[0].MergeFromString(b"".join(as_field(90, [bytes(64)])))

    assert not inbox.receive((3,), request.SerializeToString())
    assert inbox.replies.cohort.accepted == {3}


def test_an_unknown_slot_does_not_shift_the_blame_for_a_later_part() -> None:
    prepared = shared_run()
    inbox, plan, _ = open_inbox(prepared)
    parts = pb.TrainRequest.FromString(reply_of(prepared, plan, (2, 3))).reply.parts
    parts[1].values = b"?"
    request = pb.TrainRequest.FromString(reply_of(prepared, plan, (2,)))
    request.reply.parts[0].slot = 9
    request.reply.parts[0].values = b""
    request.reply.parts.extend(parts)

    inbox.receive((2, 3), request.SerializeToString())

    assert inbox.replies.cohort.accepted == {2}
    assert inbox.replies.cohort.rejected.keys() == {3}


def test_rejects_a_retired_state_chunk_like_any_unknown_message() -> None:
    inbox, _, _ = open_inbox(shared_run())
    state_chunk = b"".join(as_field(6, [pb.Reply(round=3).SerializeToString()]))

    reject(inbox, (3,), state_chunk)

    assert inbox.replies.cohort.rejected == {3: "expected a Reply after Ready"}


def test_refuses_a_reply_to_a_round_that_a_busy_process_was_not_sent() -> None:
    prepared = shared_run()
    plan = replace(first_plan(prepared), round=1)
    coordinator = prepared.coordinator()
    coordinator.handle(inputs.DevicesReady([(3,)]))
    for round in range(2):
        coordinator.open(round)
        coordinator.handle(inputs.Planned())
    inbox = Inbox(Replies(prepared.method, plan, coordinator), ByteCount(5))

    rejection = reject(inbox, (3,), reply_of(prepared, plan, (3,)))

    assert rejection.reason == "round 1 is sent only after the reply to round 0"
    assert 3 in inbox.replies.cohort.missing


BAN = inputs.Banned(3, "caught", first_round=0, is_provisional=True)


@pytest.mark.parametrize(
    ("sanctions", "strays"),
    [([], 1), ([BAN], 1), ([BAN, replace(BAN, device=4)], 0)],
)
def test_a_late_reply_is_not_a_fault_if_sanctions_have_ended_the_wait(
    sanctions: list[inputs.Input], strays: int
) -> None:
    prepared = shared_run()
    plan = first_plan(prepared)
    coordinator = prepared.coordinator()
    coordinator.handle(inputs.DevicesReady([(3, 4)]))
    coordinator.open(0)
    coordinator.handle(inputs.Planned())
    for sanction in sanctions:
        coordinator.handle(sanction)
    coordinator.open(1)
    coordinator.handle(inputs.Planned())
    inbox = Inbox(Replies(prepared.method, replace(plan, round=1), coordinator), ByteCount(5))
    late_reply = reply_of(prepared, plan, (3, 4))

    reject(inbox, (3, 4), late_reply)

    assert len(inbox.replies.stray) == strays
    for _ in range(20):
        inbox.receive((3, 4), late_reply)
    assert inbox.is_flooding((3, 4))


@pytest.mark.parametrize(("has_caught_up", "strays"), [(False, 0), (True, 1)])
def test_late_replies_are_not_faults_until_a_rejoined_process_has_caught_up(
    has_caught_up: bool, strays: int
) -> None:
    prepared = shared_run()
    plan = first_plan(prepared)
    coordinator = prepared.coordinator()
    coordinator.open(0)
    coordinator.handle(inputs.Planned())
    coordinator.handle(inputs.DevicesReady([(3, 4)]))
    coordinator.open(1)
    coordinator.handle(inputs.Planned())
    coordinator.handle(inputs.ReplyEnded([(3, 4)], has_parts=True))  # too late for round 0
    if has_caught_up:
        coordinator.handle(inputs.ReplyEnded([(3, 4)], has_parts=True))  # in time for round 1
    for round in (2, 3):
        coordinator.open(round)
        coordinator.handle(inputs.Planned())
    inbox = Inbox(Replies(prepared.method, replace(plan, round=3), coordinator), ByteCount(5))

    rejection = reject(inbox, (3, 4), reply_of(prepared, plan, (3, 4)))

    assert len(inbox.replies.stray) == strays
    assert ("wait_budget" in rejection.reason) == has_caught_up
    assert "TrainRequest" in reject(inbox, (3, 4), b"\xff").reason


def test_a_process_that_joins_during_a_round_is_judged_on_its_reply_to_that_round() -> None:
    inbox, plan, _ = open_inbox(shared_run())
    inbox.replies.coordinator.handle(inputs.Planned())
    inbox.replies.coordinator.handle(inputs.DevicesReady([(3, 4)]))

    reject(inbox, (3, 4), reply_to(plan, [GOOD, dense_payload(np.ones(1))]))

    assert (inbox.replies.cohort.accepted, list(inbox.replies.cohort.rejected)) == ({3}, [4])


def test_accepts_the_parts_of_a_reply_in_separate_messages() -> None:
    prepared = shared_run()
    inbox, plan, _ = open_inbox(prepared)
    uncompressed = pb.TrainRequest.FromString(reply_of(prepared, plan, (3, 1)))

    for part in reversed(uncompressed.reply.parts):
        single = pb.Reply(round=plan.round, plan_id=plan.plan_id, parts=[part])
        assert inbox.receive((3, 1), pb.TrainRequest(reply=single).SerializeToString()) == []

    assert sorted(inbox.replies.cohort.accepted) == [1, 3]


class TestUncompressedVectors:
    UNCOMPRESSED = dense_payload(np.ones(6, np.float32))
    COMPRESSED = GOOD

    def rejection_of(self, prepared: PreparedRun, plan: RoundPlan, payload: Payload) -> str | None:
        """The reason why the payload is rejected; None if it is accepted."""
        inbox = Inbox(replies_to(prepared, plan), ByteCount(5))
        rejections = rejections_of(inbox, (1, 3), reply_to(plan, [None, payload]))
        assert (3 in inbox.replies.cohort.accepted) == (not rejections)
        return rejections[0].reason if rejections else None

    @pytest.mark.parametrize("next_round", [0, 7])
    def test_are_expected_until_one_is_accepted_with_a_warm_start(self, next_round: int) -> None:
        replies = tuple(map(LastAccepted, (1, 1, 1, next_round, 1)))
        plan = replace(first_plan(shared_run(WARM)), round=7, last_accepted=replies)

        uncompressed, compressed = (
            self.rejection_of(shared_run(WARM), plan, sent)
            for sent in (self.UNCOMPRESSED, self.COMPRESSED)
        )

        if next_round:
            assert "16 bytes" in str(uncompressed)
            assert compressed is None
        else:
            assert uncompressed is None
            assert "24 bytes" in str(compressed)

    @pytest.mark.parametrize("full", [False, True])
    def test_are_expected_in_full_rounds_of_marina(self, full: bool) -> None:
        replies = (LastAccepted(7 if full else 0),) * 5
        plan = replace(
            first_plan(shared_run(MARINA)), round=7, full_round=full, last_accepted=replies
        )

        uncompressed, compressed = (
            self.rejection_of(shared_run(MARINA), plan, sent)
            for sent in (self.UNCOMPRESSED, self.COMPRESSED)
        )

        if full:
            assert uncompressed is None
            assert "24 bytes" in str(compressed)
        else:
            assert "16 bytes" in str(uncompressed)
            assert compressed is None

    def test_are_too_large_in_other_rounds(self) -> None:
        large = shared_run(MARINA, "problem.dimension=1000")
        plan = replace(first_plan(large), full_round=False)
        uncompressed = dense_payload(np.ones(1000, np.float32))

        rejection = reject(
            Inbox(replies_to(large, plan), ByteCount(5)), (3,), reply_to(plan, [uncompressed])
        )

        bound = plan_bound(replies_to(large, plan), [3])
        assert rejection.status == Status.RESOURCE_EXHAUSTED
        assert str(bound) in rejection.reason

    def test_have_the_value_type_of_the_compressor(self) -> None:
        wide = small("compressor.dtype=float64", estimator={"kind": "ef21", "start": "warm"})
        plan = first_plan(wide)

        assert self.rejection_of(wide, plan, dense_payload(np.ones(6))) is None
        assert self.rejection_of(wide, plan, self.UNCOMPRESSED) is not None

    def test_are_not_masked(self) -> None:
        changes = {"estimator": {"kind": "byz-vr-marina", "probability": 0.5}}
        prepared = small("compressor.index=common", **changes)
        plan = first_plan(prepared)
        masked = dense_payload(np.ones(4, np.float32))

        assert plan.full_round
        assert self.rejection_of(prepared, plan, self.UNCOMPRESSED) is None
        assert self.rejection_of(prepared, plan, masked) is not None
        assert self.rejection_of(prepared, replace(plan, full_round=False), masked) is None


def test_loses_only_one_reply_by_an_error_of_the_compressor(
    caplog: pytest.LogCaptureFixture,
) -> None:
    inbox, plan, _ = open_inbox(shared_run())
    inbox.replies.compressors[4] = Mock(read=Mock(side_effect=KeyError(7)), max_bytes=lambda _: 17)

    rejection = reject(inbox, (2, 4), reply_to(plan, [GOOD, GOOD]))

    assert "KeyError: 7" in rejection.reason
    assert rejection.status == Status.INTERNAL
    assert (inbox.replies.cohort.accepted, list(inbox.replies.cohort.rejected)) == ({2}, [4])
    assert caplog.messages == ["failed to process the reply of device 4"]


def test_loses_only_one_stream_by_an_error_before_its_reply_is_parsed(
    caplog: pytest.LogCaptureFixture,
) -> None:
    inbox, plan, _ = open_inbox(shared_run())
    inbox.replies.compressors[4] = Mock(max_bytes=Mock(side_effect=KeyError(7)))

    assert reject(inbox, (2, 4), reply_to(plan, [GOOD, GOOD])).status == Status.INTERNAL

    assert list(inbox.replies.cohort.rejected) == [2, 4]
    assert caplog.messages == ["failed to process the reply of device 2"]


def test_loses_the_same_reply_in_a_simulation() -> None:
    inbox, _, _ = open_inbox(shared_run())
    inbox.replies.compressors[4] = Mock(read=Mock(side_effect=KeyError(7)))

    inbox.receive_simulated([(4, 2)], [GOOD] * 5)

    assert (inbox.replies.cohort.accepted, list(inbox.replies.cohort.rejected)) == ({2}, [4])


def test_takes_the_reply_of_a_device_that_does_not_participate_as_stray() -> None:
    plan = replace(first_plan(shared_run()), participants=(0, 2, 3, 4))
    inbox = Inbox(replies_to(shared_run(), plan), ByteCount(5))

    reject(inbox, (1, 2), reply_to(plan, [GOOD, GOOD]))

    assert [device for device, _ in inbox.replies.stray] == [1]
    assert sorted(inbox.replies.cohort.accepted) == [2]


class TestSimulatedReplies:
    def result(self, inbox: Inbox, counted: ByteCount) -> object:
        replies = inbox.replies
        accepted = {i: row.tobytes() for i, row in accepted_vectors(replies).items()}
        return accepted, replies.cohort.rejected, replies.stray, counted.accounts()

    def assert_same_result(
        self,
        prepared: PreparedRun,
        streams: Sequence[Stream],
        payloads: Sequence[Payload | None],
        **changes: Any,
    ) -> None:
        """Assert that simulated replies have the result of their messages."""
        plan = replace(first_plan(prepared), **changes)
        counted_sent = ByteCount(5)
        counted_simulated = ByteCount(5)
        sent = Inbox(replies_to(prepared, plan), counted_sent)
        simulated = Inbox(replies_to(prepared, plan), counted_simulated)

        for stream in streams:
            own = [payloads[device] for device in stream]
            if any(payload is not None for payload in own):
                for message in chunked_reply_to(plan, own):
                    sent.receive(stream, message)
            else:  # the server counts an empty reply without passing it to the inbox
                (empty,) = chunked_reply_to(plan, own)
                counted_sent.add_message(Direction.UP, [stream], len(empty))
        simulated.receive_simulated(streams, payloads)

        assert self.result(simulated, counted_simulated) == self.result(sent, counted_sent)

    @pytest.mark.parametrize("streams", [[(3,), (1,), (0,), (2,), (4,)], [(3, 1), (0, 2, 4)]])
    def test_of_long_vectors_have_the_result_of_their_messages(self, streams: list[Stream]) -> None:
        prepared = shared_run('problem={kind="quadratic", dimension=6001}', DENSE)
        vectors = np.random.default_rng(0).normal(size=(5, 6001))
        vectors[3, 7] = np.nan
        payloads = [None if i == 1 else dense_payload(vector) for i, vector in enumerate(vectors)]

        self.assert_same_result(prepared, streams, payloads)

    def test_count_as_setup_like_their_messages(self) -> None:
        whole = dense_payload(np.ones(6, np.float32))
        last_accepted = tuple(map(LastAccepted, (0, 1, 0, 1, 0)))
        streams = [(device,) for device in range(5)]

        payloads = [whole, GOOD, None, whole, GOOD]
        self.assert_same_result(shared_run(WARM), streams, payloads, last_accepted=last_accepted)

    def test_are_too_large_outside_of_full_rounds_like_their_messages(self) -> None:
        prepared = shared_run(MARINA, "problem.dimension=1000")
        payloads = [dense_payload(np.ones(1000, np.float32))] * 5

        self.assert_same_result(prepared, [(2,)], payloads, full_round=False)

    @pytest.mark.parametrize(
        "payload",
        [
            replace(GOOD, steps=1),
            dense_payload(np.ones(10)),  # more than a payload has, and then more than a message has
            dense_payload(np.ones(700, np.float32)),
            sparse_payload(6, np.arange(3, 7), np.ones(4, np.float32)),
            sparse_payload(6, np.arange(0), np.ones(0, np.float32)),
            sparse_payload(6, np.arange(4), np.array([1, np.inf, 1, 1], np.float32)),
        ],
    )
    def test_are_rejected_like_their_messages(self, payload: Payload) -> None:
        for streams in ([(2,), (3,)], [(2, 3)]):
            self.assert_same_result(shared_run(), streams, [None, None, GOOD, payload, None])


class TestCountedBytes:
    def test_belong_to_the_device_if_it_is_alone_on_the_stream(self) -> None:
        prepared = shared_run()
        inbox, plan, counted = open_inbox(prepared)
        data = reply_of(prepared, plan, (3,))

        inbox.receive((3,), data)

        by_device = counted.total().devices["up"]
        assert by_device["message"] == [0, 0, 0, len(data), 0]
        assert by_device["payload"] == [0, 0, 0, 1 + 4 * 4, 0]  # a bitmap, four float32
        assert counted.total().streams == []

    def test_of_each_part_belong_to_its_device(self) -> None:
        prepared = shared_run()
        inbox, plan, counted = open_inbox(prepared)
        data = reply_of(prepared, plan, (3, 1))
        one, two = pb.TrainRequest.FromString(data).reply.parts

        inbox.receive((3, 1), data)

        assert counted.total().devices["up"]["message"] == [0, two.ByteSize(), 0, one.ByteSize(), 0]
        shared = len(data) - one.ByteSize() - two.ByteSize()
        assert counted.total().streams[0]["up"] == {"payload": 0, "message": shared}

    def test_of_masked_payloads_are_those_of_the_values(self) -> None:
        prepared = small("compressor.index=common")
        inbox, plan, counted = open_inbox(prepared)

        inbox.receive((3,), reply_of(prepared, plan, (3,)))

        assert counted.total().devices["up"]["payload"] == [0, 0, 0, 4 * 4, 0]

    @pytest.mark.parametrize("is_late", [False, True])
    def test_of_a_rejected_message_and_its_rejection_are_unrequested(self, is_late: bool) -> None:
        inbox, plan, counted = open_inbox(shared_run())
        data = reply_to(replace(plan, round=9), [GOOD, GOOD]) if is_late else b"\xff\xff\xff"

        [rejection] = inbox.receive((3, 1), data)

        [(purpose, account)] = counted.accounts().items()
        assert purpose is Purpose.UNREQUESTED
        assert account.bytes["up"] == {"payload": 2 * 17 if is_late else 0, "message": len(data)}
        assert account.bytes["down"]["message"] == len(rejection)

    def test_go_to_the_counter_of_the_stream(self) -> None:
        inbox, _, counted = open_inbox(shared_run())
        counter = ByteCount(5)

        inbox.receive((3,), b"\xff", counter)

        assert (list(counter.accounts()), counted.accounts()) == ([Purpose.UNREQUESTED], {})

    @pytest.mark.parametrize(
        ("estimator", "stream", "purpose"),
        [
            (WARM, (0,), Purpose.SETUP),
            (WARM, (0, 4), Purpose.SETUP),
            (WARM, (1,), Purpose.ROUNDS),
            (WARM, (1, 4), Purpose.ROUNDS),
            ('estimator={kind="ef21"}', (0,), Purpose.ROUNDS),
        ],
    )
    def test_are_setup_if_a_participant_starts_with_an_uncompressed_update(
        self, estimator: str, stream: Stream, purpose: Purpose
    ) -> None:
        prepared = shared_run(estimator)
        # Devices 0 and 4 have not replied before, but device 4 does not participate.
        last_accepted = tuple(map(LastAccepted, (0, 1, 1, 1, 0)))
        plan = replace(first_plan(prepared), last_accepted=last_accepted, participants=(0, 1, 2, 3))
        counted = ByteCount(5)
        payload = dense_payload(np.ones(6, np.float32)) if purpose is Purpose.SETUP else GOOD

        Inbox(replies_to(prepared, plan), counted).receive(stream, reply_to(plan, [payload]))

        assert list(counted.accounts()) == [purpose]
