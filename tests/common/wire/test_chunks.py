"""The sizes of chunks, and the splitting and reassembly of large messages."""

import tracemalloc
from itertools import cycle
from typing import Any

import psutil
import pytest
from support.expected_errors import raises
from support.samples import fresh_rng

from comlad.algorithms.compression import Buffer
from comlad.errors import ErrorCode, MessageError, Status
from comlad.v1 import training_pb2 as pb
from comlad.wire import ChunkSizer
from comlad.wire._chunks import (
    LARGE_CHUNK_BYTES,
    MIN_CHUNK_BYTES,
    Assembly,
    counted_size,
    largest_chunk,
    split_message,
)

PLAN = 2**31 + 5

MBIT = 10**6 / 8


def chunk(offset: int, data: bytes, **changes: Any) -> pb.Chunk:
    made = pb.Chunk(plan_id=PLAN, offset=offset, data=data)
    made.MergeFrom(pb.Chunk(**changes))
    return made


def joined(chunks: list[pb.Chunk], cap: int = 10**7) -> memoryview | None:
    assembly = Assembly(chunks[0].plan_id, cap)
    *first, last = chunks
    assert [assembly.add(each) for each in first] == [None] * len(first)
    return assembly.add(last)


@pytest.mark.parametrize("size", [2**16 + 1, 2**17 - 1, 2**17, 4 * 10**6])
def test_joins_the_chunks_of_a_message(size: int) -> None:
    message = fresh_rng().bytes(size)
    pieces: list[Buffer] = [b"", message[:5], memoryview(message)[5:-9], message[-9:]]

    sent = split_message(pb.TrainRequest, PLAN, pieces)

    chunks = [pb.TrainRequest.FromString(b"".join(each)).chunk for each in sent]
    assert {len(each.data) for each in chunks[:-1]} == {2**16}
    assert joined(chunks) == memoryview(message)


@pytest.mark.parametrize("offset", [MIN_CHUNK_BYTES, 2**16 - 1, 2**16, 2**16 + 1, 199_999])
def test_continues_from_any_offset(offset: int) -> None:
    message = fresh_rng().bytes(200_000)

    sent = split_message(pb.TrainRequest, PLAN, [message], offset)

    rest = [pb.TrainRequest.FromString(b"".join(each)).chunk for each in sent]
    assert joined([chunk(0, message[:offset]), *rest]) == memoryview(message)


@pytest.mark.parametrize("offset", [-1, 10])
def test_rejects_an_offset_outside_the_message(offset: int) -> None:
    with pytest.raises(ValueError, match="offset"):
        list(split_message(pb.TrainRequest, PLAN, [bytes(10)], offset))


def test_does_not_split_a_message_of_64_kib() -> None:
    pieces: list[Buffer] = [b"a" * 100, memoryview(b"b" * (2**16 - 100))]

    assert list(split_message(pb.TrainRequest, PLAN, pieces)) == [pieces]


@pytest.mark.parametrize("sizes", [[2**16], [2**21], [2**16, 2**20, 2**17], [2**23]])
def test_message_and_byte_count_do_not_depend_on_chunk_sizes(sizes: list[int]) -> None:
    message = pb.TrainRequest(reply=pb.Reply(parts=[pb.DevicePart(values=bytes(2**22))]))
    data = message.SerializeToString()

    split = split_message(pb.TrainRequest, PLAN, [data], next_size=cycle(sizes).__next__)

    sent = [b"".join(each) for each in split]
    assert sum(map(counted_size, sent)) == len(data)
    if sent != [data]:
        assert joined([pb.TrainRequest.FromString(each).chunk for each in sent]) == memoryview(data)


def test_splits_without_copying_the_message() -> None:
    message = bytes(8 * 10**6)
    tracemalloc.start()
    try:
        for _ in split_message(pb.TrainRequest, PLAN, [message]):
            pass
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()

    assert peak < 3 * 2**20


MIDDLE = bytes(MIN_CHUNK_BYTES)


@pytest.mark.parametrize(
    ("bad", "code", "key"),
    [
        (chunk(len(MIDDLE), MIDDLE, plan_id=1), "unexpected", "plan_id"),
        (chunk(0, MIDDLE), "unexpected", "offset"),
        (chunk(len(MIDDLE) + 1, MIDDLE), "unexpected", "offset"),
        (chunk(2**64 - 1, MIDDLE), "unexpected", "offset"),
        (chunk(len(MIDDLE), b""), "wrong-size", "data"),
        (chunk(len(MIDDLE), b"x"), "wrong-size", "data"),
        (chunk(len(MIDDLE), b"", last=True), "wrong-size", "data"),
        (chunk(len(MIDDLE), MIDDLE * 2), "wrong-size", ""),
    ],
)  # fmt: skip
def test_rejects_a_wrong_next_chunk(bad: pb.Chunk, code: ErrorCode, key: str) -> None:
    assembly = Assembly(PLAN, 40_000)
    assembly.add(chunk(0, MIDDLE))

    with raises(code, key, MessageError):
        assembly.add(bad)


def test_rejects_too_many_bytes_as_resource_exhausted() -> None:
    with pytest.raises(MessageError) as caught:
        Assembly(PLAN, 10).add(chunk(0, MIDDLE))

    assert caught.value.status is Status.RESOURCE_EXHAUSTED


def test_takes_memory_only_for_what_it_received() -> None:
    before = psutil.Process().memory_info().rss

    assembly = Assembly(PLAN, 10**9)
    assembly.add(chunk(0, bytes(LARGE_CHUNK_BYTES)))

    assert psutil.Process().memory_info().rss - before < 10**8


class Link:
    def __init__(self) -> None:
        self.now = 0.0
        self.sizer = ChunkSizer(lambda: self.now)
        self._free_buffer = 2**22

    def send(self, bytes_per_s: float, seconds: float) -> list[int]:
        """Send chunks for some time, and return their sizes."""
        end = self.now + seconds
        sizes = []
        while self.now < end:
            size = self.sizer.next_size()
            buffered = min(size, self._free_buffer)
            self._free_buffer -= buffered
            self.now += (size - buffered) / bytes_per_s
            self.sizer.record(size)
            sizes.append(size)
        return sizes


def test_buffers_do_not_make_a_slow_link_look_fast() -> None:
    assert set(Link().send(0.5 * MBIT, seconds=100)) == {2**16}


@pytest.mark.parametrize("mbit", [1, 3, 10, 30])
def test_a_chunk_takes_at_most_a_second(mbit: int) -> None:
    assert max(Link().send(mbit * MBIT, seconds=100)) <= mbit * MBIT


def test_a_fast_link_gets_large_chunks_within_a_second() -> None:
    assert Link().send(1000 * MBIT, seconds=1)[-1] == 2**21


def test_chunks_shrink_when_the_link_slows_down() -> None:
    link = Link()
    link.send(1000 * MBIT, seconds=30)

    assert link.send(0.5 * MBIT, seconds=90)[-1] == 2**16


@pytest.mark.parametrize(("receivers", "size"), [(1, 2**21), (33, 2**20), (10**4, 2**16)])
def test_many_receivers_get_smaller_chunks(receivers: int, size: int) -> None:
    assert largest_chunk(receivers) == size
