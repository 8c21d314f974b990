"""Tell the devices which checkpoints the server has, and when it did not use an update.

None of these messages affects the model or counts as message bytes.
"""

from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress

from comlad.wire.control import encode_checkpoints
from comlad.wire.failures import encode_unused
from comlad_server.coordinator import ReplyStatus
from comlad_server.network.connections.dispatch import Dispatcher
from comlad_server.network.connections.streams import Stream, StreamTable
from comlad_server.training.round_phases import ClosedRound


class DeviceFeedback:
    """Sends the feedback, and keeps it for the devices that are disconnected.

    A device needs the list of checkpoints to keep the matching states. Only a process that has
    asked for them gets notices about unused updates: at most one per round that it was sent, plus
    one per rollback.
    """

    def __init__(self, streams: StreamTable, dispatcher: Dispatcher) -> None:
        self._streams = streams
        self._dispatcher = dispatcher
        self._checkpoints = b""  # empty if there are no checkpoints
        self._undelivered: dict[int, bytes] = {}  # the latest notice of each disconnected device

    def announce_checkpoints(self, rounds: Collection[int]) -> None:
        """Send a new list: at once to participants, later to all other devices."""
        self._checkpoints = encode_checkpoints(rounds) if rounds else b""
        participating = self._streams.participating(self._dispatcher.opened)
        for stream in self._streams.ready:
            stream.outbox.send_checkpoints(self._checkpoints, now=stream in participating)

    def send_checkpoints(self, stream: Stream) -> None:
        """Send the current list to a stream that has become ready."""
        if self._checkpoints:
            stream.outbox.send_checkpoints(self._checkpoints)

    def announce_unused(self, closed: ClosedRound) -> None:
        """Send the notices about the round that has just closed."""
        for device, round, reason in _unused_updates(closed, self._dispatcher.elapsed):
            self._undelivered[device] = encode_unused(round, reason)
        self.send_unused(list(self._undelivered))

    def send_unused(self, devices: Iterable[int]) -> None:
        """Send the waiting notices of those `devices` that are connected, one per stream."""
        notices: dict[Stream, bytes] = {}
        for device in devices:
            stream = self._streams.stream_of(device)
            if stream is not None and device in self._undelivered:
                notices[stream] = self._undelivered.pop(device)

        for stream, notice in notices.items():
            if stream.wants_unused:
                with suppress(ConnectionError):  # it does not read its messages
                    stream.outbox.send(notice)


def _unused_updates(closed: ClosedRound, seconds: float) -> Iterator[tuple[int, int, str]]:
    """Yield the device, the round and the reason of each update that will never count.

    A rejected update is missing here, because it has already been answered with a `Rejection`.
    """
    opened = closed.opened
    cohort = opened.cohort

    too_late = f"it is late: the round closed after {seconds:.3g} s without it"
    for device in cohort.with_status(ReplyStatus.BUSY):
        yield device, cohort.round, too_late

    for device in cohort.sent & cohort.excluded:
        yield device, cohort.round, f"the device is excluded: {cohort.rejected[device]}"

    discarded = ""
    if closed.rolled_back:
        discarded = f"an audit has rolled back the last {closed.rolled_back} rounds"
    elif closed.outcome.skipped:
        discarded = f"the round was skipped: {closed.outcome.skipped}"
    if discarded:
        for device in cohort.accepted:
            yield device, cohort.round, discarded
