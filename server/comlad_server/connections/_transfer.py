"""Measure the progress of a stream's transfers, for signs of life and for the size of chunks."""

import time

from comlad.system.tcp import TcpCounter
from comlad.wire import ChunkSizer

# gRPC answers keepalive pings even if the program is stuck, so their traffic is not a sign of life.
_KEEPALIVE_BYTES_PER_S = 200


class TransferCounter:
    """Counts the bytes of one stream and its downloads. The run's totals are in `TrafficCounter`.

    Attributes:
        chunk_sizer: Chooses the size of the chunks of rounds and downloads.
        tcp: Reads the kernel's byte counters of the connection; None if they are unavailable.
    """

    def __init__(self) -> None:
        self._message_bytes = 0  # of all complete messages so far, in both directions
        self._measured_bytes = 0
        self.chunk_sizer = ChunkSizer(time.monotonic)
        self.tcp: TcpCounter | None = None

    def watch(self, tcp: TcpCounter | None) -> None:
        """Use the kernel's counters, which exist only once the stream's join has been accepted."""
        self.tcp = tcp

    def count_sent(self, size: int) -> None:
        """Count a message that gRPC has accepted, on this stream or in one of its downloads."""
        self._message_bytes += size
        self.chunk_sizer.record(size)

    def count_received(self, size: int) -> None:
        self._message_bytes += size

    def was_active(self, seconds: float) -> bool:
        """Return True if data has flowed since the previous call, which was `seconds` ago.

        Incomplete messages count only if the kernel's TCP counters are available.
        """
        # A proxy may route a download over a different connection than the stream.
        tcp_bytes = 0 if self.tcp is None else self.tcp.transferred()
        total_bytes = tcp_bytes + self._message_bytes
        new_bytes = total_bytes - self._measured_bytes
        self._measured_bytes = total_bytes
        return new_bytes > _KEEPALIVE_BYTES_PER_S * seconds
