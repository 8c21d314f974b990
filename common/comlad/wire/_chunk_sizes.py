"""Choose the size of chunks from the rate of the link.

Large chunks cost a third as much CPU time per byte as small ones. However, a disconnect loses the
current chunk, and progress is visible only between chunks. A chunk therefore has as many bytes as
the link has recently carried in one second.

Chunk headers do not count as message bytes, so byte counts do not depend on this choice.
"""

import math
from collections.abc import Callable

# The range of chunk sizes. A small chunk takes 1 s at 0.5 Mbit/s.
SMALL_CHUNK_BYTES = 2**16
LARGE_CHUNK_BYTES = 2**21
_CHUNK_S = 1.0
# The time after which sent bytes have lost most of their weight in the measured rate.
_MEMORY_S = 10.0
# Buffers on the way accept up to this many bytes at once, even if the link is slow.
_BUFFERED_BYTES = 2**22
# Every stream buffers a chunk. Together they may use this much, unless their chunks are small.
_TOTAL_CHUNK_BYTES = 2**26


class ChunkSizer:
    """Measures how fast one connection accepts data. A new connection starts with small chunks.

    Pauses between messages lower the measured rate. That costs little, because the CPU time for
    chunks matters only if they are frequent.

    Args:
        clock: Returns monotonic seconds.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._recent_bytes = 0.0  # a sum whose terms decay exponentially with their age
        self._updated_at = clock()

    def record(self, size: int) -> None:
        """Count a message of `size` bytes that the connection has just accepted."""
        now = self._clock()
        decay = math.exp((self._updated_at - now) / _MEMORY_S)
        self._recent_bytes = decay * self._recent_bytes + size
        self._updated_at = now

    def next_size(self) -> int:
        """The size of the next chunk: a power of two from 64 KiB to 2 MiB."""
        self.record(0)
        bytes_per_s = (self._recent_bytes - _BUFFERED_BYTES) / _MEMORY_S
        return _rounded(int(bytes_per_s * _CHUNK_S))


def small_chunks() -> int:
    """The size of the next chunk on a link whose rate is unknown."""
    return SMALL_CHUNK_BYTES


def largest_chunk(receivers: int) -> int:
    """The largest chunk of a message that is sent to this many receivers at once."""
    return _rounded(_TOTAL_CHUNK_BYTES // receivers)


def _rounded(size: int) -> int:
    """Round down to a power of two in the range of chunk sizes."""
    clipped = min(max(size, SMALL_CHUNK_BYTES), LARGE_CHUNK_BYTES)
    return 1 << (clipped.bit_length() - 1)
