"""Replies that are accepted, and their bytes."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, ClassVar
from unittest.mock import Mock

import numpy as np
import pytest
from support.reply_samples import chunked_reply_to, reply_to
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
from comlad.problems import PROBLEMS
from comlad.rounds import LastAccepted, RoundPlan
from comlad.v1 import training_pb2 as pb
from comlad.wire import as_field
from comlad_server.coordinator import inputs
from comlad_server.ledger import ByteCount, Direction
from comlad_server.messages import Inbox, reply_bound
from comlad_server.messages._inbox import plan_bound
from comlad_server.rounds import Replies
from comlad_server.setup import PreparedRun, prepare

Stream = tuple[int, ...]


def reply_of(prepared: PreparedRun, plan: RoundPlan, stream: Stream) -> bytes:
    payloads = payloads_for(prepared, plan)
    return reply_to(plan, [payloads[device] for device in stream])


@pytest.mark.parametrize("dimension", [6, 60_000])  # a large reply has its own parser
def test_ignores_the_retired_commitment_of_a_reply(dimension: int) -> None:
    prepared = small(f"problem.dimension={dimension}", compressor=None)
    inbox, plan, _ = open_inbox(prepared)
    request = pb.TrainRequest.FromString(reply_of(prepared, plan, (3,)))
    request.reply.parts[0].MergeFromString(b"".join(as_field(90, [bytes(64)])))

    assert not inbox.receive((3,), request.SerializeToString())
    assert inbox.replies.cohort.accepted == {3}


def test_rejects_a_retired_state_chunk_like_any_unknown_message() -> None:
    inbox, _, _ = open_inbox(small())
    state_chunk = b"".join(as_field(6, [pb.Reply(round=3).SerializeToString()]))

    reject(inbox, (3,), state_chunk)

    assert inbox.replies.cohort.rejected == {3: "expected a Reply after Ready"}


def test_refuses_a_reply_to_a_round_that_a_busy_process_was_not_sent() -> None:
    prepared = small()
    plan = replace(first_plan(prepared), round=1)
    coordinator = prepared.coordinator()
    coordinator.handle(inputs.Ready([(3,)]))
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
    prepared = small()
    plan = first_plan(prepared)
    coordinator = prepared.coordinator()
    coordinator.handle(inputs.Ready([(3, 4)]))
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
    prepared = small()
    plan = first_plan(prepared)
    coordinator = prepared.coordinator()
    coordinator.open(0)
    coordinator.handle(inputs.Planned())
    coordinator.handle(inputs.Ready([(3, 4)]))
    coordinator.open(1)
    coordinator.handle(inputs.Planned())
    coordinator.handle(inputs.Replied([(3, 4)], has_parts=True))  # too late for round 0
    if has_caught_up:
        coordinator.handle(inputs.Replied([(3, 4)], has_parts=True))  # in time for round 1
    for round in (2, 3):
        coordinator.open(round)
        coordinator.handle(inputs.Planned())
    inbox = Inbox(Replies(prepared.method, replace(plan, round=3), coordinator), ByteCount(5))

    rejection = reject(inbox, (3, 4), reply_of(prepared, plan, (3, 4)))

    assert len(inbox.replies.stray) == strays
    assert ("wait_budget" in rejection.reason) == has_caught_up


def test_lists_missing_devices() -> None:
    prepared = small()
    inbox, plan, _ = open_inbox(prepared)

    inbox.receive((3, 1), reply_of(prepared, plan, (3, 1)))

    assert sorted(inbox.replies.cohort.missing) == [0, 2, 4]
    assert inbox.replies.cohort.all_replied([1, 3])
    assert not inbox.replies.cohort.all_replied([1, 2])
    assert inbox.replies.cohort.all_replied([])


def test_accepts_the_parts_of_a_reply_in_separate_messages() -> None:
    prepared = small()
    inbox, plan, _ = open_inbox(prepared)
    uncompressed = pb.TrainRequest.FromString(reply_of(prepared, plan, (3, 1)))

    for part in reversed(uncompressed.reply.parts):
        single = pb.Reply(round=plan.round, plan_id=plan.plan_id, parts=[part])
        assert inbox.receive((3, 1), pb.TrainRequest(reply=single).SerializeToString()) == []

    assert sorted(inbox.replies.cohort.accepted) == [1, 3]


class TestUncompressedVectors:
    TOP: ClassVar[dict[str, Any]] = {"compressor": {"kind": "top-k", "keep": 4}}
    WARM = small(estimator={"kind": "ef21", "start": "warm"}, **TOP)
    LARGE = small(
        estimator={"kind": "byz-vr-marina", "probability": 0.5},
        problem={"kind": "quadratic", "dimension": 1000},
    )
    MARINA = small(estimator={"kind": "byz-vr-marina", "probability": 0.5})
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
        plan = replace(first_plan(self.WARM), round=7, last_accepted=replies)

        uncompressed, compressed = (
            self.rejection_of(self.WARM, plan, sent)
            for sent in (self.UNCOMPRESSED, self.COMPRESSED)
        )

        if next_round:
            assert "16 bytes" in str(uncompressed)
            assert compressed is None
        else:
            assert uncompressed is None
            assert "24 bytes" in str(compressed)

    @pytest.mark.parametrize("full", [False, True])
    @pytest.mark.parametrize("next_round", [0, 7])
    def test_are_expected_in_full_rounds_of_marina(self, full: bool, next_round: int) -> None:
        replies = (LastAccepted(next_round),) * 5
        plan = replace(first_plan(self.MARINA), round=7, full_round=full, last_accepted=replies)

        uncompressed, compressed = (
            self.rejection_of(self.MARINA, plan, sent)
            for sent in (self.UNCOMPRESSED, self.COMPRESSED)
        )

        if full:
            assert uncompressed is None
            assert "24 bytes" in str(compressed)
        else:
            assert "16 bytes" in str(uncompressed)
            assert compressed is None

    @pytest.mark.parametrize("estimator", [{"kind": "ef21"}, {"kind": "plain", "biased": True}])
    def test_are_rejected_for_other_estimators(self, estimator: dict[str, Any]) -> None:
        prepared = small(estimator=estimator, **self.TOP)
        plan = first_plan(prepared)

        assert self.rejection_of(prepared, plan, self.COMPRESSED) is None
        assert self.rejection_of(prepared, plan, self.UNCOMPRESSED) is not None

    def test_are_too_large_in_other_rounds(self) -> None:
        large = self.LARGE
        plan = replace(first_plan(large), full_round=False)
        uncompressed = dense_payload(np.ones(1000, np.float32))

        rejection = reject(
            Inbox(replies_to(large, plan), ByteCount(5)), (3,), reply_to(plan, [uncompressed])
        )

        bound = plan_bound(replies_to(large, plan), [3])
        assert rejection.status == Status.RESOURCE_EXHAUSTED
        assert str(bound) in rejection.reason

    def test_are_accepted_in_full_rounds(self) -> None:
        plan = first_plan(self.LARGE)
        uncompressed = dense_payload(np.ones(1000, np.float32))
        inbox = Inbox(replies_to(self.LARGE, plan), ByteCount(5))

        assert plan.full_round
        assert inbox.receive((3,), reply_to(plan, [uncompressed])) == []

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

    @pytest.mark.parametrize("prepared", [WARM, MARINA], ids=["warm", "marina"])
    def test_are_within_the_bound_of_a_reply(self, prepared: PreparedRun) -> None:
        wide = {"kind": "linear-regression", "dimension": 20_000}
        prepared = prepare(replace(prepared.experiment, problem=PROBLEMS.read(wide)))
        inbox, plan, _ = open_inbox(prepared)

        data = reply_of(prepared, plan, (4, 1))

        assert 2 * 4 * 20_000 < len(data) <= reply_bound(prepared.method, 2)
        assert inbox.receive((4, 1), data) == []


def test_loses_only_one_reply_by_an_error_of_the_compressor() -> None:
    inbox, plan, _ = open_inbox(small())
    inbox.replies.compressors[4] = Mock(read=Mock(side_effect=KeyError(7)), max_bytes=lambda _: 17)

    rejection = reject(inbox, (4, 2), reply_to(plan, [GOOD, GOOD]))

    assert "KeyError: 7" in rejection.reason
    assert rejection.status == Status.INTERNAL
    assert (inbox.replies.cohort.accepted, list(inbox.replies.cohort.rejected)) == ({2}, [4])


def test_loses_the_same_reply_in_a_simulation() -> None:
    inbox, _, _ = open_inbox(small())
    inbox.replies.compressors[4] = Mock(read=Mock(side_effect=KeyError(7)))

    inbox.receive_simulated([(4, 2)], [GOOD] * 5)

    assert (inbox.replies.cohort.accepted, list(inbox.replies.cohort.rejected)) == ({2}, [4])


def test_takes_the_reply_of_a_device_that_does_not_participate_as_stray() -> None:
    plan = replace(first_plan(small()), participants=(0, 2, 3, 4))
    inbox = Inbox(replies_to(small(), plan), ByteCount(5))

    reject(inbox, (1, 2), reply_to(plan, [GOOD, GOOD]))

    assert [device for device, _ in inbox.replies.stray] == [1]
    assert sorted(inbox.replies.cohort.accepted) == [2]


class TestSimulatedReplies:
    # Four of its vectors do not fit into one message.
    LONG = small(
        problem={"kind": "quadratic", "dimension": 140_000}, compressor={"kind": "identity"}
    )
    STREAMS = ((3,), (1,), (0,), (2,), (4,))

    def result(self, inbox: Inbox, counted: ByteCount) -> object:
        replies = inbox.replies
        accepted = {i: row.tobytes() for i, row in accepted_vectors(replies).items()}
        return accepted, replies.cohort.rejected, counted.accounts()

    def assert_same_result(
        self, prepared: PreparedRun, streams: Sequence[Stream], payloads: Sequence[Payload | None]
    ) -> None:
        """Assert that simulated replies have the result of their messages."""
        sent, plan, counted_sent = open_inbox(prepared)
        simulated, _, counted_simulated = open_inbox(prepared)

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

    @pytest.mark.parametrize(
        ("streams", "value"),
        [(STREAMS, np.nan), ([(3, 1), (0, 2, 4)], 0), ([(3, 1, 0, 2, 4)], np.nan)],
    )
    def test_of_long_vectors_have_the_result_of_their_messages(
        self, streams: Sequence[Stream], value: float
    ) -> None:
        vectors = np.random.default_rng(0).normal(size=(5, 140_000))
        vectors[3, 7] = value
        payloads = [None if i == 1 else dense_payload(vector) for i, vector in enumerate(vectors)]

        self.assert_same_result(self.LONG, streams, payloads)

    @pytest.mark.parametrize(
        "payload",
        [
            dense_payload(np.ones(6)),
            dense_payload(np.ones(10)),  # more than a payload has, and then more than a message has
            dense_payload(np.ones(700, np.float32)),
            sparse_payload(6, np.arange(4), np.ones(3, np.float32)),
            sparse_payload(6, np.arange(3, 7), np.ones(4, np.float32)),
            sparse_payload(6, np.array([1, 2, 2, 3]), np.ones(4, np.float32)),
            sparse_payload(6, np.arange(0), np.ones(0, np.float32)),
            sparse_payload(6, np.arange(4), np.array([1, np.inf, 1, 1], np.float32)),
            dense_payload(np.ones(4, np.float32)),
        ],
        ids=repr,
    )
    def test_are_rejected_like_their_messages(self, payload: Payload) -> None:
        for streams in ([(2,), (3,)], [(2, 3)]):
            self.assert_same_result(small(), streams, [None, None, GOOD, payload, None])


class TestCountedBytes:
    def test_belong_to_the_device_if_it_is_alone_on_the_stream(self) -> None:
        prepared = small()
        inbox, plan, counted = open_inbox(prepared)
        data = reply_of(prepared, plan, (3,))

        inbox.receive((3,), data)

        by_device = counted.total().devices["up"]
        assert by_device["message"] == [0, 0, 0, len(data), 0]
        assert by_device["payload"] == [0, 0, 0, 1 + 4 * 4, 0]  # a bitmap, four float32
        assert counted.total().streams == []

    @pytest.mark.parametrize("stream", [(3,), (3, 1), (0, 1, 2, 3, 4)])
    def test_add_up_to_the_size_of_the_message(self, stream: Stream) -> None:
        prepared = small()
        inbox, plan, counted = open_inbox(prepared)
        data = reply_of(prepared, plan, stream)

        inbox.receive(stream, data)

        assert counted.total().bytes["up"]["message"] == len(data)

    def test_of_each_part_belong_to_its_device(self) -> None:
        prepared = small()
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

    def test_of_payloads_do_not_depend_on_the_processes(self) -> None:
        prepared = small()
        alone, plan, counted_alone = open_inbox(prepared)
        together, _, counted_together = open_inbox(prepared)

        for device in range(5):
            alone.receive((device,), reply_of(prepared, plan, (device,)))
        together.receive((4, 2, 0, 1, 3), reply_of(prepared, plan, (4, 2, 0, 1, 3)))

        payloads = counted_alone.total().devices["up"]["payload"]
        assert counted_together.total().devices["up"]["payload"] == payloads

    @pytest.mark.parametrize("stream", [(3,), (3, 1)])
    def test_include_rejected_messages_and_rejections(self, stream: Stream) -> None:
        inbox, _, counted = open_inbox(small())

        (rejected,) = inbox.receive(stream, b"\xff\xff\xff")

        assert counted.total().bytes["up"]["message"] == 3
        assert counted.total().bytes["down"]["message"] == len(rejected)


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"compressor": {"kind": "identity"}},
        {"compressor": {"kind": "random-sparsification", "keep": 1.0, "dtype": "float64"}},
        {"problem": {"kind": "linear-regression", "dimension": 20_000}},
        {
            "problem": {"kind": "linear-regression", "dimension": 20_000},
            "compressor": {"kind": "random-sparsification", "keep": 0.9},
        },
        {
            "problem": {"kind": "linear-regression", "dimension": 20_000},
            "compressor": {"kind": "qsgd", "levels": 4},
        },
        {
            "problem": {"kind": "linear-regression", "dimension": 20_000},
            "compressor": [{"kind": "top-k", "keep": 200}, {"kind": "terngrad"}],
        },
    ],
)
@pytest.mark.parametrize("stream", [(4,), (0, 1, 2, 3, 4)])
def test_bounds_the_size_of_honest_replies(changes: dict[str, Any], stream: Stream) -> None:
    prepared = small(**changes)
    _, plan, _ = open_inbox(prepared)

    size = len(reply_of(prepared, plan, stream))

    # Not much larger either: it limits what a Byzantine device can make the server read.
    assert size <= reply_bound(prepared.method, len(stream)) <= 3.5 * size + 200
