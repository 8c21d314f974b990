"""Replies in chunks: valid, late, and invalid ones."""

import tracemalloc
from typing import Any

import numpy as np
import pytest
from support.reply_samples import chunked_reply_to, reply_to
from support.samples import (
    accepted_vectors,
    dense_payload,
    open_inbox,
    reject,
    rejections_of,
    small,
)

from comlad.algorithms.compression import Payload
from comlad.errors import Status
from comlad.rounds import RoundPlan
from comlad.v1 import training_pb2 as pb
from comlad.wire._chunks import MIN_CHUNK_BYTES
from comlad.wire._pieces import MAX_MESSAGE_BYTES
from comlad_server.ledger import ByteCount
from comlad_server.messages import Inbox, reply_bound
from comlad_server.setup import PreparedRun

# A reply of one device is slightly too large for one message.
LARGE_CHUNK_BYTES = 2**20
Q = MAX_MESSAGE_BYTES // 8 + 1
DEVICES = 5


@pytest.fixture(scope="module")
def prepared() -> PreparedRun:
    changes: dict[str, Any] = {
        "problem": {"kind": "quadratic", "dimension": Q},
        "compressor": {"kind": "identity"},
    }
    return small(**changes)


Opened = tuple[Inbox, RoundPlan, ByteCount]


@pytest.fixture
def opened(prepared: PreparedRun) -> Opened:
    return open_inbox(prepared)


def vector(first: float = 1.0) -> Payload:
    values = np.zeros(Q)
    values[0] = first
    return dense_payload(values)


def chunks(plan: RoundPlan, *payloads: Payload) -> list[bytes]:
    messages = list(chunked_reply_to(plan, payloads or [vector()]))
    assert len(messages) > 2
    return messages


def chunk(plan: int, offset: int, data: bytes, last: bool = False) -> bytes:
    made = pb.Chunk(plan_id=plan, offset=offset, data=data, last=last)
    return pb.TrainRequest(chunk=made).SerializeToString()


def with_another_id(plan: RoundPlan) -> RoundPlan:
    """The same plan with another id."""
    return RoundPlan(plan.round, plan.plan_id ^ 1, plan.model, plan.permutation, plan.tasks)


def feed(inbox: Inbox, stream: tuple[int, ...], messages: list[bytes]) -> list[str]:
    return [
        rejection.reason
        for message in messages
        for rejection in rejections_of(inbox, stream, message)
    ]


class TestAReplyInChunks:
    def test_is_accepted_after_its_last_chunk(self, opened: Opened) -> None:
        inbox, plan, _ = opened
        *first, last = chunks(plan, vector(7))

        assert feed(inbox, (2,), first) == []
        assert sorted(inbox.replies.cohort.missing) == [0, 1, 2, 3, 4]
        assert feed(inbox, (2,), [last]) == []

        assert accepted_vectors(inbox.replies)[2].tobytes() == vector(7).values.tobytes()

    def test_may_have_parts_of_several_devices(self, opened: Opened) -> None:
        inbox, plan, _ = opened

        assert feed(inbox, (4, 1), chunks(plan, vector(3), vector(5))) == []

        assert {i: row[0] for i, row in accepted_vectors(inbox.replies).items()} == {4: 3, 1: 5}

    def test_may_interleave_with_those_of_a_different_stream(self, opened: Opened) -> None:
        inbox, plan, _ = opened
        both = zip(chunks(plan, vector(3)), chunks(plan, vector(5)), strict=True)

        for one, two in both:
            assert feed(inbox, (0,), [one]) == feed(inbox, (1,), [two]) == []

        assert {i: row[0] for i, row in accepted_vectors(inbox.replies).items()} == {0: 3, 1: 5}

    @pytest.mark.parametrize("stream", [(2,), (4, 1)])
    def test_counts_the_bytes_of_all_messages(
        self, opened: Opened, stream: tuple[int, ...]
    ) -> None:
        inbox, plan, counted = opened
        messages = chunks(plan, *(vector() for _ in stream))
        request = pb.TrainRequest.FromString(reply_to(plan, [vector() for _ in stream]))

        feed(inbox, stream, messages)

        assert counted.total().bytes["up"]["message"] == request.ByteSize()
        assert counted.total().bytes["up"]["payload"] == len(stream) * 8 * Q
        own = counted.total().devices["up"]["message"]
        for device, part in zip(stream, request.reply.parts, strict=True):
            alone = len(stream) == 1
            assert own[device] == (request.ByteSize() if alone else part.ByteSize())

    def test_may_start_again_after_its_stream_ended(self, opened: Opened) -> None:
        inbox, plan, _ = opened
        messages = chunks(plan)
        feed(inbox, (2,), messages[:2])

        inbox.uploads.forget((2,))

        assert feed(inbox, (2,), messages) == []
        assert list(inbox.replies.cohort.accepted) == [2]

    def test_to_an_earlier_plan_is_rejected_once(self, opened: Opened) -> None:
        inbox, plan, counted = opened
        late = chunks(with_another_id(plan))

        (reason,) = feed(inbox, (2,), late)

        assert f"plan {plan.plan_id ^ 1}" in reason
        assert inbox.replies.stray == [(2, reason)]
        assert counted.total().bytes["up"]["message"] == len(
            reply_to(with_another_id(plan), [vector()])
        )
        assert not inbox.is_flooding((2,))
        assert feed(inbox, (2,), chunks(plan)) == []
        assert list(inbox.replies.cohort.accepted) == [2]

    def test_to_an_earlier_plan_is_dropped_without_its_first_chunk(self, opened: Opened) -> None:
        inbox, plan, _ = opened

        assert feed(inbox, (2,), chunks(with_another_id(plan))[1:]) == []

        assert inbox.replies.stray == []
        assert feed(inbox, (2,), chunks(plan)) == []
        assert list(inbox.replies.cohort.accepted) == [2]

    def test_is_rejected_if_it_is_the_second_one(self, opened: Opened) -> None:
        inbox, plan, _ = opened
        feed(inbox, (2,), chunks(plan, vector(3)))

        reasons = feed(inbox, (2,), chunks(plan, vector(5)))

        assert len(reasons) == 1
        assert accepted_vectors(inbox.replies)[2][0] == 3

    def test_takes_no_memory_if_it_is_the_second_one(self, opened: Opened) -> None:
        inbox, plan, _ = opened
        messages = chunks(plan)
        feed(inbox, (2,), messages)
        tracemalloc.start()
        try:
            feed(inbox, (2,), messages[:-1])
            peak = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

        assert peak < 3 * LARGE_CHUNK_BYTES


SMALL = bytes(MIN_CHUNK_BYTES)
BOUND = 8 * Q + 128


def first_chunk(plan: int) -> list[bytes]:
    return [chunk(plan, 0, SMALL)]


def nested_chunks(plan: int) -> list[bytes]:
    inner = chunk(plan, 0, SMALL)
    return [chunk(plan, 0, inner, last=True)]


# What device 2 sends instead of its reply, a fact that the rejection must name, and its status.
INVALID_CHUNKS: dict[str, tuple[Any, str, Status]] = {
    "a second beginning": (
        lambda plan: first_chunk(plan) * 2,
        "offset 0",
        Status.INVALID_ARGUMENT,
    ),
    "no beginning": (
        lambda plan: [chunk(plan, len(SMALL), SMALL)],
        "offset 16384",
        Status.INVALID_ARGUMENT,
    ),
    "a gap": (
        lambda plan: [*first_chunk(plan), chunk(plan, 2 * len(SMALL), SMALL)],
        "offset 32768",
        Status.INVALID_ARGUMENT,
    ),
    "single bytes": (
        lambda plan: [chunk(plan, 0, b"x")],
        "16384",
        Status.INVALID_ARGUMENT,
    ),
    "nothing": (
        lambda plan: [chunk(plan, 0, b"")],
        "16384",
        Status.INVALID_ARGUMENT,
    ),
    "a chunk in chunks": (
        nested_chunks,
        "Reply",
        Status.INVALID_ARGUMENT,
    ),
    "bytes that are not a message": (
        lambda plan: [chunk(plan, 0, b"\xff" * 9, last=True)],
        "TrainRequest",
        Status.INVALID_ARGUMENT,
    ),
    "more than any reply has": (
        lambda plan: [chunk(plan, start, bytes(2**20)) for start in range(0, BOUND, 2**20)],
        str(BOUND),
        Status.RESOURCE_EXHAUSTED,
    ),
}


@pytest.mark.parametrize(("make", "reason", "status"), INVALID_CHUNKS.values(), ids=INVALID_CHUNKS)
def test_rejects_invalid_chunks(
    prepared: PreparedRun, opened: Opened, make: Any, reason: str, status: Status
) -> None:
    assert reply_bound(prepared.method, 1) == BOUND
    inbox, plan, _ = opened
    *first, last = make(plan.plan_id)
    assert feed(inbox, (2,), first) == []

    rejection = reject(inbox, (2,), last)

    assert reason in rejection.reason
    assert rejection.status == status
    assert list(inbox.replies.cohort.rejected) == [2]
    assert len(feed(inbox, (2,), chunks(plan))) == 1
    assert sorted(inbox.replies.cohort.accepted) == []


@pytest.mark.parametrize("kind", ["a second beginning", "no beginning", "single bytes"])
def test_rejects_an_invalid_reply_only_once(opened: Opened, kind: str) -> None:
    inbox, plan, _ = opened
    feed(inbox, (2,), INVALID_CHUNKS[kind][0](plan.plan_id))

    assert feed(inbox, (2,), chunks(plan)[1:]) == []

    assert not inbox.is_flooding((2,))


@pytest.mark.parametrize("change", [0, 1])
@pytest.mark.parametrize("size", [0, 2**20])
def test_detects_a_flood_of_dropped_chunks(opened: Opened, change: int, size: int) -> None:
    inbox, plan, _ = opened
    flood = chunk(plan.plan_id ^ change, 2**60, bytes(size))
    most = 10 * BOUND // max(size, MIN_CHUNK_BYTES)
    sent = 0

    while not inbox.is_flooding((2,)) and sent < most:
        feed(inbox, (2,), [flood])
        sent += 1

    assert inbox.is_flooding((2,))
    assert not inbox.is_flooding((3,))


def test_detects_a_flood_of_first_chunks(opened: Opened) -> None:
    inbox, plan, _ = opened
    sent = 0

    while not inbox.is_flooding((2,)):
        feed(inbox, (2,), first_chunk(plan.plan_id))
        sent += 1

    assert sent < 30


def test_limits_the_memory_of_an_endless_reply(opened: Opened) -> None:
    inbox, plan, _ = opened
    piece = bytes(LARGE_CHUNK_BYTES)
    tracemalloc.start()
    try:
        for start in range(0, 10 * BOUND, LARGE_CHUNK_BYTES):
            inbox.receive((2,), chunk(plan.plan_id, start, piece))
        left, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak < BOUND + 3 * LARGE_CHUNK_BYTES
    assert left < 10_000


def test_drops_an_incomplete_reply_after_its_round(prepared: PreparedRun) -> None:
    inbox, plan, _ = open_inbox(prepared)
    first, *rest = chunks(plan)
    feed(inbox, (2,), [first])

    inbox, _, _ = open_inbox(prepared)  # of the same plan

    assert "offset" in feed(inbox, (2,), rest)[0]
