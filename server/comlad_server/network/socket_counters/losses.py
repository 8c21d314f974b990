"""Check the devices' reports of uplink bytes that were lost on their way to the server.

The server cannot see these bytes. It accepts at most as many as it has received from the device, so
a false report can at most double the device's own count.
"""

from dataclasses import dataclass
from weakref import WeakSet

from comlad.system.tcp import TcpCounter
from comlad.v1 import training_pb2 as pb


@dataclass(slots=True)
class _ReportedConnection:
    tcp: TcpCounter
    lost_bytes: int = 0  # the largest total that the device has reported

    def update(self, total: int) -> int:
        """Record a reported total, and return its increase."""
        increase = max(total - self.lost_bytes, 0)
        self.lost_bytes += increase
        return increase


@dataclass(slots=True)
class _Reporter:
    """A device process, with the two connections whose losses it may still report."""

    current: _ReportedConnection
    previous: _ReportedConnection | None = None
    earlier_bytes: int = 0  # received on all connections before the current one
    accepted_bytes: int = 0  # the reported losses that the server has counted so far


class LossReports:
    """The reports of all device processes, each of which is identified by its first device."""

    def __init__(self) -> None:
        self._reporters: dict[int, _Reporter] = {}
        self._replaced: WeakSet[TcpCounter] = WeakSet()

    def add(self, device: int, tcp: TcpCounter) -> None:
        """Note the connection of a device's new stream."""
        connection = _ReportedConnection(tcp)
        reporter = self._reporters.setdefault(device, _Reporter(connection))
        if reporter.current.tcp is tcp:
            return

        if tcp in self._replaced:  # its bytes must not raise the limit again
            return
        self._replaced.add(reporter.current.tcp)
        reporter.earlier_bytes += reporter.current.tcp.read().received
        reporter.previous = reporter.current
        reporter.current = connection

    def accept(self, device: int, tcp: TcpCounter, report: pb.ReportRetransmissionsRequest) -> int:
        """Return the new lost bytes in a report on this and the previous connection."""
        reporter = self._reporters.get(device)
        if reporter is None or reporter.current.tcp is not tcp:
            return 0

        lost = reporter.current.update(report.bytes)
        previous = reporter.previous
        if previous is not None:
            received = previous.tcp.read().received
            # If the device reports more acknowledged bytes than arrived, its report is about a
            # different connection. TCP counts the SYN as one acknowledged byte.
            if report.previous_acknowledged <= received + 1:
                lost += previous.update(report.previous_sent - received)

        limit = reporter.earlier_bytes + tcp.read().received
        accepted = min(lost, limit - reporter.accepted_bytes)
        reporter.accepted_bytes += accepted
        return accepted
