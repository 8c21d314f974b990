"""Decide whether a device process may join: bans, suspensions, duplicates and rate limits."""

from collections.abc import Callable, Hashable

from comlad.errors import MessageError, Status
from comlad_server.connections._duplicates import ProcessHistory
from comlad_server.connections._refusals import protocol_error
from comlad_server.connections._stream import Stream
from comlad_server.connections._timers import ExponentialBackoff
from comlad_server.connections.dispatch import is_same_key
from comlad_server.connections.join_log import JoinLog
from comlad_server.coordinator import Coordinator
from comlad_server.security.limits import DownloadLimit, JoinRateLimit

# A device whose stream was cut off must wait before it rejoins. The wait doubles each time.
_FIRST_BACKOFF_S = 1.0
_LONGEST_BACKOFF_S = 60.0
# The maximum number of joins per device within a period; comlad-device waits 0.2 s between them.
_MAX_JOINS = 8
_JOIN_PERIOD_S = 1.0


class JoinGate:
    """Checks each join against the earlier behavior of its devices.

    `join_log` records who takes part. It is None if the results of the run are already final.
    `clock` returns monotonic seconds.
    """

    def __init__(
        self,
        *,
        coordinator: Coordinator,
        download_limit: DownloadLimit,
        join_log: JoinLog | None,
        clock: Callable[[], float],
    ) -> None:
        self._clock = clock
        self._coordinator = coordinator
        self._download_limit = download_limit
        self._join_log = join_log
        self._backoff = ExponentialBackoff[Hashable](_FIRST_BACKOFF_S, _LONGEST_BACKOFF_S)
        self._joins = JoinRateLimit(_MAX_JOINS, _JOIN_PERIOD_S)
        self._processes = ProcessHistory()

    def check(self, stream: Stream, older_streams: list[Stream], *, may_replace: bool) -> None:
        """Raise MessageError if a stream may not join now; `older_streams` have its devices."""
        refusal = self.ban_error(stream)
        if refusal is not None:
            raise refusal

        now = self._clock()
        if self._download_limit.take_excess(stream.devices):
            self._backoff.suspend(stream.devices, now)
        seconds = self._backoff.remaining(stream.backoff_keys, now)
        if seconds > 0:
            cause = "its last stream was cut off, or it has downloaded the model too often"
            reason = f"the device is suspended, because {cause}; join again in {seconds:.1f} s"
            raise MessageError(reason, Status.UNAVAILABLE, code="unavailable")

        duplicate = self._processes.find_duplicate(stream)
        if duplicate is not None:
            if self._join_log is not None:
                self._join_log.add_duplicate(duplicate)
            if may_replace and self._processes.is_superseded(stream, older_streams):
                raise duplicate.refusal()

        is_same_process = all(
            is_same_key(stream.process_key, older.process_key) for older in older_streams
        )
        if not (may_replace or is_same_process):
            connected = {device for older in older_streams for device in older.devices}
            taken = min(connected.intersection(stream.devices))
            reason = f"device {taken} is already connected; give each process different device ids"
            raise protocol_error(reason, Status.ALREADY_EXISTS, key="device_ids")

        if self._joins.is_exceeded(stream.devices, now):
            self._backoff.suspend(stream.backoff_keys, now)
            reason = f"the device joined more than {_MAX_JOINS} times within {_JOIN_PERIOD_S:.0f} s"
            raise protocol_error(reason, Status.RESOURCE_EXHAUSTED)

    def record(self, stream: Stream) -> None:
        """Remember a stream that has joined."""
        self._processes.add(stream)
        if self._join_log is not None:
            self._join_log.add(stream)

    def record_ready(self, stream: Stream) -> None:
        """Remember the attack with which a stream takes part."""
        if self._join_log is not None:
            self._join_log.add_attack(stream)

    def suspend(self, stream: Stream) -> None:
        """Delay the next join of a stream's devices and of its certificate."""
        self._backoff.suspend(stream.backoff_keys, self._clock())

    def ban_error(self, stream: Stream) -> MessageError | None:
        """The error for a stream whose devices all have a final ban; None for any other stream."""
        banned = self._coordinator.roster.banned
        first_device = stream.devices[0]
        if any(device not in banned or banned[device].is_provisional for device in stream.devices):
            return None
        reason = f"excluded by an audit: device {first_device} was {banned[first_device].reason}"
        return protocol_error(reason, Status.PERMISSION_DENIED)
