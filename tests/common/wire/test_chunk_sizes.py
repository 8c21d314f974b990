"""Chunk sizes on a simulated link, whose buffers accept the first bytes at once."""

import pytest

from comlad.wire import ChunkSizer
from comlad.wire._chunk_sizes import largest_chunk

MBIT = 10**6 / 8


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
