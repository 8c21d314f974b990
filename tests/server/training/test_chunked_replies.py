"""Long replies, most of them in chunks: valid, late, and invalid ones."""

import random
from collections import Counter
from dataclasses import dataclass, field, replace
from itertools import accumulate, pairwise
from typing import Any

import numpy as np
import pytest
from support.reply_samples import reply_to, shared_run
from support.samples import (
    accepted_vectors,
    dense_payload,
    first_plan,
    open_inbox,
    reject,
    rejections_of,
    replies_to,
)

from comlad.algorithms.compression import Attachments
from comlad.errors import Status
from comlad.rounds.plan import RoundPlan
from comlad.v1 import training_pb2 as pb
from comlad.wire.pieces import as_field
from comlad_server.ledger.accounts import Purpose
from comlad_server.ledger.byte_count import ByteCount
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.inbox import Inbox, ends_reply, reply_bound, view_reply
from comlad_server.training.replies import Replies

Stream = tuple[int, ...]
Q = 17_000  # such a reply is parsed with views
BOUND = 8 * Q + 128
SMALLEST = bytes(2**14)


def long_run(dimension: int = Q) -> PreparedRun:
    problem = f'problem={{kind="quadratic", dimension={dimension}}}'
    return shared_run(problem, 'compressor={kind="identity", dtype="float64"}')


def reply_of(plan: RoundPlan, *firsts: float, dimension: int = Q) -> bytes:
    """A reply with a vector for each slot, which counts up from one of these values."""
    return reply_to(plan, [dense_payload(np.arange(dimension) + first) for first in firsts])


def chunk(plan_id: int, offset: int, data: bytes, last: bool = False) -> bytes:
    made = pb.Chunk(plan_id=plan_id, offset=offset, data=data, last=last)
    return pb.TrainRequest(chunk=made).SerializeToString()


def feed(inbox: Inbox, stream: Stream, messages: list[bytes]) -> list[str]:
    return [
        rejection.reason
        for message in messages
        for rejection in rejections_of(inbox, stream, message)
    ]


@dataclass
class Scenario:
    """The messages of each stream in a round, and their expected outcome."""

    plan: RoundPlan
    dimension: int
    rng: random.Random
    # None stands for the end of a connection.
    messages: dict[Stream, list[bytes | None]] = field(default_factory=dict)
    uploaded: Counter[str] = field(default_factory=Counter)  # by purpose
    rejected: set[int] = field(default_factory=set)
    rejections: int = 0

    def chunks(self, data: bytes, plan_id: int) -> list[tuple[bytes, int]]:
        """Chunks of irregular sizes, each with the size of its data."""
        sizes = self.rng.choices([2**14, 2**14 + 1, 20_003], k=len(data) // 2**14)
        ends = [end for end in accumulate(sizes) if end < len(data) - 1]
        if len(data) - 1 - ends[-1] >= 2**14:
            ends.append(len(data) - 1)
        return [
            (chunk(plan_id, start, data[start:end], last=end == len(data)), end - start)
            for start, end in pairwise([0, *ends, len(data)])
        ]

    def send(self, stream: Stream, chunks: list[tuple[bytes, int]], purpose: str) -> None:
        self.messages.setdefault(stream, []).extend(message for message, _ in chunks)
        self.uploaded[purpose] += sum(size for _, size in chunks)

    def reply(self, plan: RoundPlan, *firsts: float) -> list[tuple[bytes, int]]:
        return self.chunks(reply_of(plan, *firsts, dimension=self.dimension), plan.plan_id)

    def add(self, stream: Stream, behavior: str) -> None:
        honest = self.reply(self.plan, *map(float, stream))
        wrong = [-1.0] * len(stream)
        self.rejections += behavior not in ("honest", "interrupted")
        match behavior:
            case "interrupted":
                self.send(stream, self.reply(self.plan, *wrong)[:2], "recovery")
                self.messages[stream].append(None)
            case "late":
                earlier = replace(self.plan, plan_id=self.plan.plan_id ^ 1)
                self.send(stream, self.reply(earlier, *wrong), "unrequested")
            case "stray in between":
                self.send(stream, honest[:2], "rounds")
                empty = reply_to(self.plan, [])
                self.send(stream, [(empty, len(empty))], "unrequested")
                honest = honest[2:]
            case "gap":
                self.send(stream, [honest[0], *honest[2:]], "unrequested")
                self.rejected.update(stream)
                return
            case "not finite":
                self.send(stream, self.reply(self.plan, *map(float, stream[:-1]), np.nan), "rounds")
                data = reply_of(self.plan, *wrong, dimension=self.dimension)
                last_part = pb.TrainRequest.FromString(data).reply.parts[-1]
                refused = last_part.ByteSize() if len(stream) > 1 else len(data)
                self.uploaded.update(rounds=-refused, unrequested=refused)
                self.rejected.add(stream[-1])
                return

        self.send(stream, honest, "rounds")
        if behavior == "twice":
            self.send(stream, self.reply(self.plan, *wrong), "unrequested")


BEHAVIORS = ["honest", "interrupted", "late", "stray in between", "gap", "not finite", "twice"]


@pytest.mark.parametrize("seed", range(len(BEHAVIORS)))
def test_interleaved_streams_do_not_disturb_each_other(seed: int) -> None:
    dimension = Q if seed % 3 == 0 else 6001
    inbox, plan, counted = open_inbox(long_run(dimension))
    scenario = Scenario(plan, dimension, random.Random(seed))
    for position, stream in enumerate([(3,), (4, 0), (1,), (2,)]):
        scenario.add(stream, BEHAVIORS[(seed + position) % len(BEHAVIORS)])
        scenario.messages[stream].append(None)
    turns = [stream for stream, messages in scenario.messages.items() for _ in messages]
    scenario.rng.shuffle(turns)
    rejections = []

    for stream in turns:
        message = scenario.messages[stream].pop(0)
        if message is None:
            inbox.uploads.forget(stream)
            inbox.abandon(stream)
        else:
            rejections += inbox.receive(stream, message)

    accounts = counted.accounts()
    uploaded = {purpose: account.bytes["up"]["message"] for purpose, account in accounts.items()}
    assert uploaded == dict(+scenario.uploaded)
    assert len(rejections) == scenario.rejections
    assert counted.total().bytes["down"]["message"] == sum(map(len, rejections))
    assert inbox.replies.cohort.rejected.keys() == scenario.rejected
    assert not inbox.replies.cohort.missing
    assert not any(map(inbox.is_flooding, scenario.messages))
    for device, vector in accepted_vectors(inbox.replies).items():
        assert np.array_equal(vector, np.arange(dimension) + device)


def test_only_the_first_reply_of_a_stream_keeps_its_message_in_memory() -> None:
    prepared = long_run()
    plan = first_plan(prepared)
    values: dict[int, Any] = {}

    def on_received(device: int, value_bytes: Any, *_: Any) -> None:
        values[device] = value_bytes

    replies = Replies(prepared.method, plan, replies_to(prepared, plan).coordinator, [on_received])
    inbox = Inbox(replies, ByteCount(5))
    vector = dense_payload(np.ones(Q))

    for payloads in ([vector, None], [None, vector]):
        data = reply_to(plan, payloads)
        room = reply_bound(prepared.method, 2) - len(data) - 4  # less a tag and a length
        inbox.receive((4, 1), data + b"".join(as_field(15, [bytes(room)])))

    assert replies.cohort.accepted == {1, 4}
    assert (type(values[4]), type(values[1])) == (memoryview, bytes)


def test_a_long_reply_with_every_field_is_not_copied() -> None:
    attached: dict[str, Any] = {"steps": 1, "buffers": b"b", "samples": 2, "buffer_indices": b"i"}
    part = pb.DevicePart(slot=1, values=b"values", indices=b"indices", **attached)
    data = pb.TrainRequest(reply=pb.Reply(round=1, plan_id=1, parts=[part] * 2)).SerializeToString()

    viewed = view_reply(data, devices=2)

    assert viewed is not None
    [read, _] = viewed[1]
    assert tuple(read) == (1, b"values", b"indices", Attachments(**attached))
    assert type(read.values) is memoryview
    assert type(read.indices) is type(read.attached.buffers) is bytes
    assert type(read.attached.buffer_indices) is bytes


def test_a_reply_with_more_parts_than_devices_is_left_to_the_flood_check() -> None:
    data = pb.TrainRequest(reply=pb.Reply(parts=[pb.DevicePart()] * 2)).SerializeToString()

    assert view_reply(data, devices=1) is None


def test_refuses_a_second_reply_at_its_first_chunk() -> None:
    inbox, plan, _ = open_inbox(long_run())
    feed(inbox, (2,), [chunk(plan.plan_id, 0, SMALLEST), reply_of(plan, 3.0)])

    late = reject(inbox, (2,), chunk(plan.plan_id ^ 1, 0, SMALLEST))
    second = reject(inbox, (2,), chunk(plan.plan_id, 0, SMALLEST))

    assert (late.status, second.status) == (Status.FAILED_PRECONDITION, Status.ALREADY_EXISTS)
    assert inbox.uploads.received((2,)) == 0


def test_a_first_update_that_is_abandoned_or_rejected_is_not_setup() -> None:
    prepared = shared_run(
        'problem={kind="quadratic", dimension=5000}',
        'estimator={kind="ef21", start="warm"}',
        'compressor={kind="top-k", keep=4}',
    )
    inbox, plan, counted = open_inbox(prepared)
    for stream in ((1,), (2,)):
        inbox.receive(stream, chunk(plan.plan_id, 0, SMALLEST))
    assert list(counted.accounts()) == [Purpose.SETUP]

    inbox.abandon((1,))
    reject(inbox, (2,), chunk(plan.plan_id, 1, SMALLEST))

    assert set(counted.accounts()) == {Purpose.RECOVERY, Purpose.UNREQUESTED}


# The offset and data of each chunk, whether the last one says so, and what the rejection names.
INVALID_CHUNKS: dict[str, tuple[list[tuple[int, bytes]], bool, str]] = {
    "a second beginning": ([(0, SMALLEST), (0, SMALLEST)], False, "offset 0"),
    "no beginning": ([(2**14, SMALLEST)], False, "offset 16384"),
    "a short chunk": ([(0, SMALLEST[:-1])], False, "16384"),
    "a small chunk in a chunk": ([(0, chunk(1, 0, b"x"))], True, "Reply"),
    "a large chunk in a chunk": ([(0, chunk(1, 0, bytes(2**17)))], True, "Reply"),
    "long noise": ([(0, b"\xff" * 2**17)], True, "TrainRequest"),
    "a large chunk": ([(0, bytes(BOUND))], True, str(BOUND)),
    "a long reply": (
        [(0, bytes(BOUND - 2**14)), (BOUND - 2**14, bytes(2**14 + 1))],
        True,
        str(BOUND),
    ),
}


@pytest.mark.parametrize(("chunks", "last", "fact"), INVALID_CHUNKS.values(), ids=INVALID_CHUNKS)
def test_rejects_invalid_chunks(chunks: list[tuple[int, bytes]], last: bool, fact: str) -> None:
    inbox, plan, _ = open_inbox(long_run())
    *earlier, (offset, data) = chunks
    assert feed(inbox, (2,), [chunk(plan.plan_id, *each) for each in earlier]) == []

    rejection = reject(inbox, (2,), chunk(plan.plan_id, offset, data, last))

    assert fact in rejection.reason
    assert list(inbox.replies.cohort.rejected) == [2]


def test_more_dropped_chunks_than_eight_replies_are_a_flood() -> None:
    inbox, plan, _ = open_inbox(long_run())
    half = chunk(plan.plan_id ^ 1, 1, bytes(BOUND // 2))

    assert feed(inbox, (2,), [half] * 16) == []
    assert not inbox.is_flooding((2,))
    feed(inbox, (2,), [chunk(plan.plan_id ^ 1, 1, b"")])

    assert inbox.is_flooding((2,))
    assert not inbox.is_flooding((3,))


@pytest.mark.parametrize("size", [1, 2**14])
def test_only_a_chunk_that_is_not_the_last_leaves_a_reply_open(size: int) -> None:
    assert not ends_reply(chunk(1, 0, bytes(size)))
    assert ends_reply(chunk(1, 0, bytes(size), last=True))
    assert ends_reply(chunk(1, 0, bytes(size))[:-1])
    assert ends_reply(pb.TrainRequest(reply=pb.Reply(round=1)).SerializeToString())
