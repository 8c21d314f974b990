"""The stream of one device process: its identity, its claims, and its end."""

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Coroutine, Hashable

from comlad.errors import MessageError
from comlad.system.tcp import parse_peer
from comlad.system.tls import PeerIdentity
from comlad.wire import UNKNOWN, ProgramClaim, ReadyClaims
from comlad_server.connections._outbox import Outbox
from comlad_server.connections._transfer import TransferCounter
from comlad_server.ledger import OutgoingMessage, Purpose
from comlad_server.ledger.traffic_counter import TrafficCounter
from comlad_server.messages import Broadcast
from comlad_server.security.limits import RejectionBudget


class Stream:
    """The server's end of the gRPC stream to one device process.

    Args:
        devices: The ids of the process's devices. Messages refer to a device by its *slot*, which
            is its index in this tuple.
        write: Sends one encoded message. It raises `grpc.aio.BaseError` if the peer is gone.
        peer: The address of the process, as gRPC reports it.
        process_key: The secret that identifies the process when it reconnects. It is empty if the
            `Join` message did not contain one.
        identity: The devices that the process's certificate names; None without TLS.
        claim: The version and the role that the process has stated.
        wants_model: True if the process has asked for the final model.

    Attributes:
        outbox: Sends messages to the process.
        transfer: Counts the bytes in both directions.
        token: Identifies the stream in the process's other gRPC calls, such as downloads.
        backoff_keys: The device ids and, with TLS, the certificate's identity. If the server cuts
            off the stream, it refuses new streams with any of them for a while.
        rejections: Limits the number of rejected messages on this stream.
        wants_unused: True if the process has asked to be told when its update is not used.
        join_purpose: The purpose of the stream's handshake and of its dataset.
        end_reason: The error that was passed to `abort`, if any.
    """

    def __init__(
        self,
        devices: tuple[int, ...],
        write: Callable[[bytes], Awaitable[None]],
        peer: str = "",
        process_key: bytes = b"",
        *,
        identity: PeerIdentity | None = None,
        claim: ProgramClaim | None = None,
        wants_model: bool = False,
    ) -> None:
        self.devices = devices
        self.peer = peer
        self.process_key = process_key
        self.transfer = TransferCounter()
        self.outbox = Outbox(devices, write, self.transfer)
        self.token = secrets.token_bytes(16)
        self.backoff_keys: tuple[Hashable, ...] = devices
        if identity is not None:  # a suspended certificate must not rejoin with different ids
            self.backoff_keys = (*devices, identity)
        self.rejections = RejectionBudget(len(devices))
        self.claim = claim or ProgramClaim()
        self.wants_model = wants_model
        self.wants_unused = False
        self.join_purpose = Purpose.SETUP
        self.end_reason: MessageError | None = None
        self._reader: asyncio.Task[None] | None = None

    @property
    def host(self) -> str:
        """The IP address of the process, or of the proxy or tunnel through which it connects."""
        endpoint = parse_peer(self.peer)
        return UNKNOWN if endpoint is None else endpoint[0]

    @property
    def address(self) -> str:
        """The HOST:PORT of the connection, for messages."""
        endpoint = parse_peer(self.peer)
        if endpoint is None:
            return UNKNOWN
        host, port = endpoint
        return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

    def start_counting(self, traffic: TrafficCounter) -> None:
        """Charge the connection to the stream's devices, once their join has been accepted."""
        self.join_purpose = traffic.join_purpose(self)
        self.transfer.watch(traffic.add(self))

    def start_reading(self, read_all: Coroutine[None, None, None]) -> asyncio.Task[None]:
        """Run `read_all` in a task, which is cancelled if the server ends the stream."""
        self._reader = asyncio.create_task(read_all)
        return self._reader

    def receive_ready(self, claims: ReadyClaims) -> None:
        """Apply the `Ready` message, which names the model that the process already has."""
        self.wants_unused = claims.wants_unused
        self.outbox.start_from(claims.model_id, claims.buffers_id)

    def send_round(
        self,
        broadcast: Broadcast,
        count: Callable[[OutgoingMessage], None],
        base_id: int | None = None,
        offset: int = 0,
    ) -> None:
        """Queue a round as in `Outbox.queue_round`, and allow the process one more reply."""
        self.outbox.queue_round(broadcast, count, base_id, offset)
        self.rejections.round_sent()

    async def flush_and_end(self, message: bytes) -> None:
        """Drop the current round, send the queued messages and a final one, and end the stream."""
        await self.outbox.send_last(message)
        self._stop_reading()

    def abort(self, reason: MessageError) -> None:
        """End the stream with an error, without sending the queued messages."""
        self.end_reason = reason
        self._stop_reading()

    def _stop_reading(self) -> None:
        if self._reader is not None:
            self._reader.cancel()
