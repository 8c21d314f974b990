"""Talk to the devices about their part in the run.

Devices report their script versions and failures. In return, the server tells a device when it did
not use an update, and which checkpoints it has. None of these messages affects the model or counts
as message bytes.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence, Set
from contextlib import suppress

from comlad.rounds import Devices
from comlad.rounds.stages import Failure
from comlad.wire import encode_checkpoints, encode_unused
from comlad_server.connections._stream import Stream
from comlad_server.connections.dispatch import Dispatcher
from comlad_server.connections.stream_table import StreamTable
from comlad_server.coordinator import ReplyStatus
from comlad_server.events import Observer
from comlad_server.events.devices import (
    ScriptFailed,
    ScriptVersionChanged,
    ScriptVersionReported,
    ScriptVersionsDiffer,
)
from comlad_server.events.script_versions import describe_versions
from comlad_server.records import name_devices
from comlad_server.session import ClosedRound, DeviceNotes


class ScriptReports:
    """Passes the scripts' versions and failures on to the records, and announces them at once.

    Attributes:
        notes: The session's notes for the next round record, which receive the reports.
    """

    def __init__(
        self, notes: DeviceNotes, devices: Devices, observe: Observer, attackers: Set[int]
    ) -> None:
        self._attackers = attackers  # they may run a different script on purpose
        self.notes = notes
        self._devices = devices
        self._observe = observe
        # Only the versions that were reported to this server. After a restart, the recorded
        # version of a device that has yet to join may be out of date.
        self._current_versions: dict[int, str] = {}

    def set_version(self, devices: Sequence[int], version: str) -> None:
        """Note the script version with which some devices have joined, unless it is empty."""
        new = [device for device in devices if self._current_versions.get(device) != version]
        if not version or not new:
            return
        previous = self.notes.versions.get(new[0], version)
        self.notes.add_version(new, version)
        self._current_versions.update(dict.fromkeys(new, version))

        sites = name_devices(new, self._devices)
        if previous == version:
            self._observe(ScriptVersionReported(devices=new, sites=sites, version=version))
        else:
            self._observe(
                ScriptVersionChanged(previous=previous, devices=new, sites=sites, version=version)
            )

        # Warn about the first device with a further version, and again once all have joined.
        versions = self._current_versions
        honest_versions = {device: versions[device] for device in versions.keys() - self._attackers}
        is_honest = self._attackers.isdisjoint(new)
        is_further_version = is_honest and [*honest_versions.values()].count(version) == len(new)
        if is_further_version or len(versions) == self._devices.member_count:
            warning = describe_versions(honest_versions, self._devices)
            if warning:
                self._observe(ScriptVersionsDiffer(devices=new, notice=warning))

    def add_failure(self, devices: Sequence[int], failure: Failure, *, is_final: bool) -> None:
        """Note the failure of a script; `is_final` if the last round has closed."""
        self.notes.add_failures(dict.fromkeys(devices, failure))
        self._observe(
            ScriptFailed(
                devices=list(devices),
                sites=name_devices(devices, self._devices),
                is_final=is_final,
                reason=failure.reason,
                text=failure.text,
            )
        )


class CheckpointList:
    """Tells the devices which rounds have a checkpoint, so that they keep the matching states."""

    def __init__(self, streams: StreamTable, dispatcher: Dispatcher) -> None:
        self._streams = streams
        self._dispatcher = dispatcher
        self._message = b""  # empty if there are no checkpoints

    def announce(self, rounds: Collection[int]) -> None:
        """Send a new list: at once to participants, later to all other devices."""
        self._message = encode_checkpoints(rounds) if rounds else b""
        participating = self._streams.participating(self._dispatcher.opened)
        for stream in self._streams.ready:
            stream.outbox.send_checkpoints(self._message, now=stream in participating)

    def send_to(self, stream: Stream) -> None:
        """Send the current list to a stream that has become ready."""
        if self._message:
            stream.outbox.send_checkpoints(self._message)


class UnusedUpdates:
    """Tells the processes that have asked for it when their update was not used.

    A process gets at most one notice per round that it was sent, plus one per rollback.

    Args:
        stream_of: Returns the stream of a device; None unless it is ready.
    """

    def __init__(self, stream_of: Callable[[int], Stream | None]) -> None:
        self._stream_of = stream_of
        self._undelivered: dict[int, bytes] = {}  # the latest notice of each disconnected device

    def round_closed(self, closed: ClosedRound, seconds: float) -> None:
        """Send the notices about a round that was open for this many seconds."""
        for device, round, reason in _unused_updates(closed, seconds):
            self._undelivered[device] = encode_unused(round, reason)
        self.send(list(self._undelivered))

    def send(self, devices: Iterable[int]) -> None:
        """Send the waiting notices of those `devices` that are connected, one per stream."""
        notices: dict[Stream, bytes] = {}
        for device in devices:
            stream = self._stream_of(device)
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
