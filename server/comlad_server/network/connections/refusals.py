"""Refuse calls, and count the callers and the bytes that the server did not ask for."""

from contextlib import suppress
from dataclasses import dataclass

import grpc
import grpc.aio
from google.protobuf.message import Message

from comlad.errors import MessageError, Status
from comlad_server.ledger.accounts import Direction, Purpose
from comlad_server.network.security.admission import abort
from comlad_server.network.socket_counters.traffic_counter import TrafficCounter
from comlad_server.records.events.base import Observer
from comlad_server.records.events.defense import StrangerRejected
from comlad_server.storage.checkpoints import ServerTotals

Context = grpc.aio.ServicerContext[bytes, bytes]
IGNORE_LOST_PEER = suppress(grpc.aio.BaseError)  # a write fails if the peer is gone


@dataclass(frozen=True)
class Refusals:
    """Ends calls with an error, and adds them to the totals of the run."""

    traffic: TrafficCounter
    totals: ServerTotals
    observe: Observer

    async def refuse(self, request: Message, context: Context, error: MessageError) -> None:
        """End a call with an error, and count it as unrequested."""
        self.count_unrequested(request, context)
        self.traffic.note(context.peer(), Direction.DOWN, Purpose.UNREQUESTED, len(str(error)))
        await abort(context, error)

    def count_unrequested(self, request: Message, context: Context) -> None:
        peer = context.peer()
        self.traffic.add_call(peer)
        self.traffic.note(peer, Direction.UP, Purpose.UNREQUESTED, call_bytes(request, context))

    def count_stranger(self, reason: str) -> None:
        """Count a peer that was rejected before it joined."""
        self.totals.add_stranger()
        self.observe(StrangerRejected(reason=reason))


def protocol_error(reason: str, status: Status, key: str = "") -> MessageError:
    """The error for a well-formed message that the peer may not send."""
    return MessageError(reason, status, key=key, code="unexpected")


def call_bytes(request: Message, context: Context) -> int:
    """The size of a request and its metadata, before HTTP/2 compresses the metadata."""
    metadata = context.invocation_metadata() or ()
    return request.ByteSize() + sum(len(key) + len(value) for key, value in metadata)
