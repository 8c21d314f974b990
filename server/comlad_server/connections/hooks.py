"""Round hooks that also see the connections, and therefore exist only in a networked run."""

from collections.abc import Iterable, Sequence

from comlad.wire import ReadyClaims
from comlad_server.rounds import RoundHook
from comlad_server.security.admission import Call


class ServerHook(RoundHook):
    """A hook with further methods for the events of a server.

    The server performs its work after that of `Session.hooks`; the session never calls it. Unlike
    other round hooks, it may write files. This base class does nothing.
    """

    def joined(self, devices: Iterable[int], call: Call) -> None:
        """Called when a stream joins, before it receives its Welcome."""

    def admit(self, devices: Sequence[int], claims: ReadyClaims, fingerprint_matches: bool) -> None:
        """Raise MessageError to refuse a Ready.

        `fingerprint_matches` is True if the process's arithmetic fingerprint is the server's.
        """
