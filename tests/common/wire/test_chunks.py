"""The sizes of chunks, and the splitting and reassembly of large messages."""

import mmap
import random
from itertools import cycle, pairwise
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import psutil
import pytest
from support.expected_errors import raises
from support.samples import fresh_rng

from comlad.algorithms.compression import Buffer
from comlad.errors import ErrorCode, MessageError, Status
from comlad.v1 import training_pb2 as pb
from comlad.wire.chunks import (
    LARGE_CHUNK_BYTES,
    MIN_CHUNK_BYTES,
    Assembly,
    ChunkSizer,
    StrayError,
    Uploads,
    chunk_bounds,
    counted_size,
    largest_chunk,
    split_message,
    stray_reply_error,
    view_chunk,
)
from comlad.wire.pieces import as_field

PLAN = 2**31 + 5

MBIT = 10**6 / 8


def chunk(offset: int, data: bytes, **changes: Any) -> pb.Chunk:
    made = pb.Chunk(plan_id=PLAN, offset=offset, data=data)
    made.MergeFrom(pb.Chunk(**changes))
    return made


def request(sent: pb.Chunk) -> bytes:
    return pb.TrainRequest(chunk=sent).SerializeToString()


def irregular_pieces(message: bytes, rng: random.Random) -> list[Buffer]:
    """Cut a message at random offsets, and next to the ends of chunks. Some pieces are empty."""
    cuts = rng.choices(range(len(message)), k=rng.choice([0, 3, 400]))
    cuts += rng.choices([0, 2**16 - 1, 2**16, 2**16 + 1], k=3)
    bounds = pairwise([0, *sorted(cuts), len(message) + 2**17])
    return [memoryview(message)[start:end] for start, end in bounds]


@pytest.mark.parametrize("size", [2**16 + 1, 2**17 - 1, 2**17, 2**17 + 2**14, 300_001])
def test_any_pieces_offset_and_chunk_sizes_give_the_same_message(size: int) -> None:
    rng = random.Random(size)
    message = fresh_rng().bytes(size)

    for offset in (0, MIN_CHUNK_BYTES, 2**16 - 1, 2**16, size - 1):
        pieces = irregular_pieces(message, rng)
        next_size = cycle([2**16, *rng.choices([2**16, 2**17], k=3)]).__next__
        assembly = Assembly(PLAN, max_bytes=size)
        if offset:
            assembly.add(chunk(0, message[:offset]))

        split = split_message(pb.TrainRequest, PLAN, pieces, offset, next_size)

        sent = [b"".join(each) for each in split]
        *earlier, last = [assembly.add(pb.TrainRequest.FromString(each).chunk) for each in sent]
        assert earlier == [None] * len(earlier)
        assert last is not None
        assert last.tobytes() == message
        assert last.readonly
        assert sum(map(counted_size, sent)) == size - offset


@pytest.mark.parametrize(
    ("offset", "ends"),
    [
        (0, [2**16, 2**17, 3 * 2**16, 200_000]),
        (3 * 2**14, [2**16, 2**17, 3 * 2**16, 200_000]),
        (3 * 2**14 + 1, [2**17, 200_000]),  # less than 16 KiB would be left until 64 KiB
        (199_999, [200_000]),
    ],
)
def test_chunks_end_at_multiples_of_their_size(offset: int, ends: list[int]) -> None:
    bounds = chunk_bounds(200_000, offset, cycle([2**16, 2**17]).__next__)

    assert list(bounds) == list(pairwise([offset, *ends]))


@pytest.mark.parametrize("offset", [-1, 10])
def test_rejects_an_offset_outside_the_message(offset: int) -> None:
    with pytest.raises(ValueError, match="offset"):
        list(split_message(pb.TrainRequest, PLAN, [bytes(10)], offset))


def test_does_not_split_a_message_of_64_kib() -> None:
    pieces: list[Buffer] = [b"a" * 100, memoryview(b"b" * (2**16 - 100))]

    assert list(split_message(pb.TrainRequest, PLAN, pieces)) == [pieces]


def test_splits_without_copying_long_pieces() -> None:
    message = bytes(2**17)

    for *_, data in split_message(pb.TrainRequest, PLAN, [b"head", message]):
        assert isinstance(data, memoryview)
        assert data.obj is message


class TestAView:
    def test_has_the_fields_of_a_large_chunk_without_a_copy(self) -> None:
        data = request(chunk(2**64 - 1, fresh_rng().bytes(2**14), last=True))

        view = view_chunk(data, pb.TrainRequest)

        assert view is not None
        assert tuple(view) == (PLAN, 2**64 - 1, fresh_rng().bytes(2**14), True)
        assert isinstance(view.data, memoryview)
        assert view.data.obj is data

    def test_needs_data_that_fill_half_of_the_message(self) -> None:
        data = request(chunk(0, bytes(2**14)))
        padding = 2**15 - len(data) - 4  # the unknown field has 4 bytes of tag and length

        assert view_chunk(data + b"".join(as_field(99, [bytes(padding)])), pb.TrainRequest)
        assert not view_chunk(data + b"".join(as_field(99, [bytes(padding + 1)])), pb.TrainRequest)

    @pytest.mark.parametrize(
        "data",
        [
            request(chunk(0, bytes(100))),
            request(chunk(0, bytes(2**14)))[:-1],
            request(chunk(0, bytes(2**14))) + b"\x1a\x00",
            pb.TrainResponse(chunk=chunk(0, bytes(2**14))).SerializeToString(),
        ],
        ids=["small", "cut off", "a later reply", "the wrong direction"],
    )
    def test_is_not_made_of_any_other_message(self, data: bytes) -> None:
        assert view_chunk(data, pb.TrainRequest) is None


def test_a_chunk_cannot_hide_bytes_from_the_count() -> None:
    plain = request(chunk(0, b"data"))
    padded = plain + b"".join(as_field(99, [bytes(1000)]))
    replaced = plain + b"\x1a\x00"  # an empty Reply follows
    preceded = b"\x78\x00" + plain  # an unknown field comes first

    assert counted_size(padded) == len(padded) - 32  # the largest header is free
    assert counted_size(replaced) == len(replaced)
    assert counted_size(preceded) == len(preceded)
    assert counted_size(b"") == 0


MIDDLE = bytes(MIN_CHUNK_BYTES)


@pytest.mark.parametrize(
    ("bad", "code", "key"),
    [
        (chunk(len(MIDDLE), MIDDLE, plan_id=1), "unexpected", "plan_id"),
        (chunk(0, MIDDLE), "unexpected", "offset"),
        (chunk(len(MIDDLE) + 1, MIDDLE), "unexpected", "offset"),
        (chunk(len(MIDDLE), MIDDLE[:-1]), "wrong-size", "data"),
        (chunk(len(MIDDLE), b"", last=True), "wrong-size", "data"),
        (chunk(len(MIDDLE), bytes(40_001 - len(MIDDLE))), "wrong-size", ""),
    ],
)  # fmt: skip
def test_rejects_a_wrong_next_chunk(bad: pb.Chunk, code: ErrorCode, key: str) -> None:
    assembly = Assembly(PLAN, 40_000)
    assembly.add(chunk(0, MIDDLE))

    with raises(code, key, MessageError):
        assembly.add(bad)

    assert assembly.size == len(MIDDLE)


def test_names_the_size_of_a_message_that_is_too_large() -> None:
    with pytest.raises(MessageError, match="has 16384 bytes, but the limit is 10") as caught:
        Assembly(PLAN, 10).add(chunk(0, MIDDLE))

    assert caught.value.status is Status.RESOURCE_EXHAUSTED


def test_releases_the_pages_of_a_spooled_message_after_each_chunk(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    file = mmap.mmap(-1, 2**23)
    drop_pages = Mock()
    monkeypatch.setattr("comlad.arrays.memory._spool_directory", tmp_path)
    monkeypatch.setattr("comlad.arrays.memory.map_temporary_file", lambda *_: file)
    monkeypatch.setattr("comlad.arrays.memory.drop_pages", drop_pages)

    Assembly(PLAN, 2**22).add(chunk(0, MIDDLE))

    drop_pages.assert_called_once_with(file)


@pytest.mark.parametrize("aligned", [0, 3, 8, 9])
def test_aligns_an_offset_of_a_message_of_the_largest_size(aligned: int) -> None:
    message = Assembly(PLAN, 100, aligned).add(chunk(0, bytes(range(100)), last=True))

    assert message is not None
    assert message.tobytes() == bytes(range(100))
    assert np.frombuffer(message, np.uint8)[aligned:].ctypes.data % 8 == 0


@pytest.mark.parametrize(
    ("head", "size"),
    # The tag, a varint of three bytes, and the 2^16 bytes that it announces.
    [(b"\x12\x80\x80\x04", 4 + 2**16), (b"\xff" * 11, 0)],
    ids=["valid", "malformed"],
)
def test_reads_the_claimed_size_from_the_first_chunk(head: bytes, size: int) -> None:
    assembly = Assembly(PLAN, 40_000)
    assert assembly.claimed_size == 0

    assembly.add(chunk(0, head + MIDDLE))

    assert assembly.claimed_size == size


def test_takes_memory_only_for_what_it_received() -> None:
    before = psutil.Process().memory_info().rss

    assembly = Assembly(PLAN, 10**9)
    assembly.add(chunk(0, bytes(LARGE_CHUNK_BYTES)))

    assert psutil.Process().memory_info().rss - before < 10**8


class TestUploads:
    STREAM = (2,)

    def add(self, uploads: Uploads, sent: Any) -> memoryview | None:
        return uploads.add(self.STREAM, sent, PLAN, max_bytes=40_000)

    def started(self) -> Uploads:
        uploads = Uploads()
        assert self.add(uploads, chunk(0, MIDDLE)) is None
        return uploads

    def test_keep_only_incomplete_replies(self) -> None:
        uploads = self.started()
        assert (uploads.received(self.STREAM), uploads.received((3,))) == (len(MIDDLE), 0)

        assert self.add(uploads, chunk(len(MIDDLE), b"x", last=True)) == memoryview(MIDDLE + b"x")

        assert uploads.received(self.STREAM) == 0

    def test_keep_a_reply_despite_stray_chunks(self) -> None:
        uploads = self.started()

        with raises("unexpected", "plan", StrayError):
            self.add(uploads, chunk(0, MIDDLE, plan_id=1))
        assert self.add(uploads, chunk(len(MIDDLE), b"x", plan_id=1, last=True)) is None

        assert self.add(uploads, chunk(len(MIDDLE), b"y", last=True)) == memoryview(MIDDLE + b"y")

    @pytest.mark.parametrize("cause", ["a gap", "fail"])
    def test_drop_the_rest_of_a_failed_reply_until_a_new_one_starts(self, cause: str) -> None:
        uploads = self.started()
        rest = chunk(len(MIDDLE), b"x", last=True)
        if cause == "fail":
            uploads.fail(self.STREAM)
        else:
            with raises("unexpected", "offset", MessageError):
                self.add(uploads, chunk(len(MIDDLE) + 1, MIDDLE))

        assert uploads.received(self.STREAM) == 0
        assert self.add(uploads, rest) is None
        self.add(uploads, chunk(0, MIDDLE))
        assert self.add(uploads, rest) is not None

    @pytest.mark.parametrize("has_failed", [False, True])
    def test_expect_a_first_chunk_after_they_forget_a_stream(self, has_failed: bool) -> None:
        uploads = self.started()
        if has_failed:
            uploads.fail(self.STREAM)

        uploads.forget(self.STREAM)

        with raises("unexpected", "offset", MessageError):
            self.add(uploads, chunk(len(MIDDLE), b"x", last=True))

    def test_count_at_least_16_kib_for_each_dropped_chunk(self) -> None:
        uploads = Uploads()
        padded = chunk(1, b"", plan_id=1)
        padded.MergeFromString(b"".join(as_field(99, [bytes(20_000)])))
        view = view_chunk(request(chunk(1, bytes(30_000), plan_id=1)), pb.TrainRequest)

        for dropped in (chunk(1, b"", plan_id=1), padded, view):
            self.add(uploads, dropped)

        assert uploads.dropped_bytes == {self.STREAM: 2**14 + padded.ByteSize() + 30_000}


@pytest.mark.parametrize(("name", "actual"), [("round", 4), ("round", 6), ("plan", 6)])
def test_names_the_stray_reply_and_the_open_one(name: str, actual: int) -> None:
    error = stray_reply_error(name, actual, expected=5)

    assert f"for {name} {actual}, but {name} 5 is open" in str(error)
    assert "wait_budget" in str(error)
    assert error.status is Status.FAILED_PRECONDITION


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


@pytest.mark.parametrize(("mbit", "size"), [(10, 2**19), (13, 2**20), (30, 2**21)])
def test_a_chunk_takes_at_most_a_second(mbit: int, size: int) -> None:
    # 10 Mbit/s are 1.25 MB/s, of which the allowance for buffers takes 0.42 MB/s.
    assert max(Link().send(mbit * MBIT, seconds=100)) == size


def test_chunks_shrink_during_a_pause() -> None:
    link = Link()
    link.send(1000 * MBIT, seconds=1)

    link.now += 60

    assert link.sizer.next_size() == 2**16


def test_a_fast_link_gets_large_chunks_within_a_second() -> None:
    assert Link().send(1000 * MBIT, seconds=1)[-1] == 2**21


def test_chunks_shrink_when_the_link_slows_down() -> None:
    link = Link()
    link.send(1000 * MBIT, seconds=3)

    assert link.send(0.5 * MBIT, seconds=90)[-1] == 2**16


@pytest.mark.parametrize(
    ("receivers", "size"), [(1, 2**21), (32, 2**21), (33, 2**20), (10**4, 2**16)]
)
def test_many_receivers_get_smaller_chunks(receivers: int, size: int) -> None:
    assert largest_chunk(receivers) == size
