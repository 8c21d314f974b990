"""Measure the progress of a stream's transfers, for deadlines and for the size of chunks."""

import time

from comlad.system.tcp import TcpCounter
from comlad.wire import ChunkSizer


class TransferCounter:
    """Counts the bytes of one stream and its downloads. The run's totals are in `TrafficCounter`.

    Attributes:
        message_bytes: The total size of all complete messages so far, in both directions.
        chunk_sizer: Chooses the size of the chunks of rounds and downloads.
        tcp: Reads the kernel's byte counters of the connection; None if they are unavailable.
    """

    def __init__(self) -> None:
        self.message_bytes = 0
        self.chunk_sizer = ChunkSizer(time.monotonic)
        self.tcp: TcpCounter | None = None

    def watch(self, tcp: TcpCounter | None) -> None:
        """Use the kernel's counters, which exist only once the stream's join has been accepted."""
        self.tcp = tcp

    def count_sent(self, size: int) -> None:
        """Count a message that gRPC has accepted, on this stream or in one of its downloads."""
        self.message_bytes += size
        self.chunk_sizer.record(size)

    def count_received(self, size: int) -> None:
        self.message_bytes += size

    def total_bytes(self) -> int:
        """Return the number of bytes that were sent and received so far.

        Incomplete messages are included only if the kernel's TCP counters are available.
        """
        return self.message_bytes if self.tcp is None else self.tcp.transferred()
