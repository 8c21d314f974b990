"""Find the open streams of a run, by their token or by a device."""

from collections.abc import Collection, Mapping, Set

from comlad.errors import MessageError, Status
from comlad.system.tls import PeerIdentity
from comlad_server.connections._refusals import protocol_error
from comlad_server.connections._stream import Stream
from comlad_server.coordinator import Coordinator
from comlad_server.session import OpenRound


class StreamTable:
    """The streams that have joined and not yet left. Only `StreamLifecycle` changes the table."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._by_token: dict[bytes, Stream] = {}
        self._by_device: dict[int, Stream] = {}
        self._ready: set[Stream] = set()

    @property
    def joined(self) -> Collection[Stream]:
        """All streams, in the order in which they joined."""
        return self._by_token.values()

    @property
    def by_device(self) -> Mapping[int, Stream]:
        """The stream of each device that has joined. The mapping stays up to date."""
        return self._by_device

    @property
    def ready(self) -> Set[Stream]:
        """The streams that have sent Ready, and receive rounds."""
        return self._ready

    def __contains__(self, stream: Stream) -> bool:
        return stream.token in self._by_token

    def stream_of(self, device: int) -> Stream | None:
        """The stream of a device; None unless that stream has sent Ready."""
        return self._by_device[device] if device in self._coordinator.connected else None

    def stream_for_token(self, token: bytes, identity: PeerIdentity | None) -> Stream:
        """Find a stream by its token; raises MessageError unless it belongs to the caller."""
        if (stream := self._by_token.get(token)) is None:  # it may have ended a moment ago
            reason = "no stream with this token is open; use the token from the latest Welcome"
            raise MessageError(reason, Status.UNAVAILABLE, key="token", code="unknown-name")
        if identity is not None and not all(device in identity for device in stream.devices):
            reason = f"the token is for devices that the certificate of {identity} does not name"
            raise protocol_error(reason, Status.PERMISSION_DENIED, "token")
        return stream

    def overlapping(self, stream: Stream) -> list[Stream]:
        """The streams that currently have any device of a new stream, each once."""
        streams = [
            self._by_device[device] for device in stream.devices if device in self._by_device
        ]
        return list(dict.fromkeys(streams))

    def participating(self, opened: OpenRound | None) -> Collection[Stream]:
        """The ready streams with a participant of the open round; between rounds, all of them."""
        if opened is None or opened.cohort.participants is None:
            return self._ready
        connected = self._coordinator.connected
        participants = opened.cohort.participants
        return {self._by_device[device] for device in participants if device in connected}

    def add(self, stream: Stream) -> None:
        self._by_device.update(dict.fromkeys(stream.devices, stream))
        self._by_token[stream.token] = stream

    def mark_ready(self, stream: Stream) -> None:
        self._ready.add(stream)

    def remove(self, stream: Stream) -> None:
        del self._by_token[stream.token]
        for device in stream.devices:
            del self._by_device[device]
        self._ready.discard(stream)
