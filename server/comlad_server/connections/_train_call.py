"""The Train call: one task per device process, which reads and forwards its messages."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from urllib.parse import unquote

from comlad.errors import MessageError
from comlad.system.tcp import CongestionControl
from comlad.system.tcp_backoff import keep_backoff_limited
from comlad_server.connections._downloads import Downloads
from comlad_server.connections._receiver import Receiver
from comlad_server.connections._refusals import Context
from comlad_server.connections.handshake import Handshake
from comlad_server.connections.lifecycle import StreamLifecycle
from comlad_server.connections.streams import Stream
from comlad_server.records.notices import RunNotices
from comlad_server.security.admission import Call, Peers, abort


@dataclass(frozen=True, kw_only=True)
class TrainCall:
    """Takes an admitted call through the handshake, and then passes its messages to `receiver`."""

    peers: Peers
    handshake: Handshake
    lifecycle: StreamLifecycle
    receiver: Receiver
    downloads: Downloads
    congestion: CongestionControl
    notices: RunNotices

    async def serve(self, context: Context, call: Call) -> None:
        """Serve a stream until either side ends it; raises MessageError if it may not join."""
        request = await self.handshake.receive_join(context, call)
        if request is None:  # the run is over
            return
        stream, offer = request

        # The certificate's owner may have lost a connection that still looks open here.
        resume = self.lifecycle.join(stream, replace=call.identity is not None)
        self.peers.add_stream(stream.devices, call, end=partial(self.lifecycle.revoke, stream))
        self.handshake.welcome(stream, call, offer, resume)

        reader = stream.start_reading(self._read_messages(stream, context))
        try:
            with self._tuned(stream):
                await asyncio.wait({reader})
        finally:
            reader.cancel()
            self.downloads.close(stream)
            self.lifecycle.leave(stream)

        # The reader is cancelled if the server ends the stream.
        error = stream.end_reason if reader.cancelled() else reader.exception()
        if isinstance(error, MessageError):
            await abort(context, error)
        elif error is not None:
            raise error

    async def _read_messages(self, stream: Stream, context: Context) -> None:
        """Forward messages until the stream ends; cut it off if it violates the protocol."""
        async with self.downloads.while_progressing(stream):
            data = await context.read()
        try:
            if not isinstance(data, bytes):
                return
            claims = await self.handshake.accept_ready(stream, data)
            self.lifecycle.set_ready(stream, claims.resume)

            while True:
                data = await context.read()
                if not isinstance(data, bytes):  # the end of the stream
                    return
                stream.transfer.count_received(len(data))
                self.receiver.receive(stream, data)
                del data  # so that it is freed before the next message arrives
        except MessageError as error:
            self.receiver.record_violation(stream, str(error))
            self.lifecycle.cut_off(stream)
            raise

    @contextmanager
    def _tuned(self, stream: Stream) -> Iterator[None]:
        """Set a connection's congestion control, and limit its backoff while the block runs."""
        _, _, address = unquote(stream.peer).partition(":")  # a peer looks like ipv4:HOST:PORT
        tcp = stream.transfer.tcp
        if warning := self.congestion.apply(tcp, address):
            self.notices.report_once([warning])

        limiter = None
        if tcp is not None and tcp.is_remote:
            limiter = asyncio.create_task(keep_backoff_limited(tcp))
        try:
            yield
        finally:
            if limiter is not None:
                limiter.cancel()
