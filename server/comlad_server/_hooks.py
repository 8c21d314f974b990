"""Server hooks: optional features that need I/O in a networked run, such as audits."""

from collections.abc import Iterable, Sequence
from typing import Any

from comlad.session import ClosedRound
from comlad.wire import ReadyClaims
from comlad_server._peers import Call
from comlad_server._stream import Stream


class ServerHook:
    """The points at which a feature can act. This base class does nothing."""

    def joined(self, devices: Iterable[int], call: Call) -> None:
        """Called when a stream joins, before it receives its Welcome."""

    def admit(self, devices: Sequence[int], claims: ReadyClaims, is_match: bool) -> None:
        """Raise MessageError to refuse a Ready; `is_match` if its fingerprint is the server's."""

    def sending_round(self, devices: Iterable[int]) -> None:
        """Called before a round is sent to these devices."""

    def receive(self, stream: Stream, data: bytes) -> bool:
        """Return True if the message is for this hook; a MessageError cuts off the stream."""
        return False

    async def closing(self) -> None:
        """Called when a round has its replies, for long work that must precede its result."""

    def closed(self, closed: ClosedRound) -> None:
        """Called when a round closes, before the next one is broadcast."""

    async def complete(self, closed: ClosedRound) -> None:
        """Finish the work on a closed round before it is recorded. May be called repeatedly."""

    def stop(self) -> None:
        """Stop waiting for devices, because the run is ending."""

    def summary(self) -> dict[str, Any]:
        """The keys that the hook adds to summary.json, or replaces."""
        return {}
