"""The Train call: one task per device process, which reads and forwards its messages."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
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


class TrainCall:
    """Takes an admitted call through the handshake, and then passes its messages to `receiver`."""

    def __init__(
        self,
        *,
        peers: Peers,
        handshake: Handshake,
        lifecycle: StreamLifecycle,
        receiver: Receiver,
        downloads: Downloads,
        tuner: "TcpTuner",
    ) -> None:
        self._peers = peers
        self._handshake = handshake
        self._lifecycle = lifecycle
        self._receiver = receiver
        self._downloads = downloads
        self._tuner = tuner

    async def serve(self, context: Context, call: Call) -> None:
        """Serve a stream until either side ends it; raises MessageError if it may not join."""
        request = await self._handshake.receive_join(context, call)
        if request is None:  # the run is over
            return
        stream, offer = request

        # The certificate's owner may have lost a connection that still looks open here.
        resume = self._lifecycle.join(stream, replace=call.identity is not None)
        self._peers.add_stream(stream.devices, call, end=partial(self._lifecycle.revoke, stream))
        self._handshake.welcome(stream, call, offer, resume)

        reader = stream.start_reading(self._read_messages(stream, context))
        try:
            with self._tuner.tuned(stream):
                await asyncio.wait({reader})
        finally:
            reader.cancel()
            self._downloads.close(stream)
            self._lifecycle.leave(stream)

        # The reader is cancelled if the server ends the stream.
        error = stream.end_reason if reader.cancelled() else reader.exception()
        if isinstance(error, MessageError):
            await abort(context, error)
        elif error is not None:
            raise error

    async def _read_messages(self, stream: Stream, context: Context) -> None:
        """Forward messages until the stream ends; cut it off if it violates the protocol."""
        async with self._downloads.while_progressing(stream):
            data = await context.read()
        try:
            if not isinstance(data, bytes):
                return
            claims = await self._handshake.accept_ready(stream, data)
            self._lifecycle.set_ready(stream, claims.resume)

            while True:
                data = await context.read()
                if not isinstance(data, bytes):  # the end of the stream
                    return
                stream.transfer.count_received(len(data))
                self._receiver.receive(stream, data)
                del data  # so that it is freed before the next message arrives
        except MessageError as error:
            self._receiver.record_violation(stream, str(error))
            self._lifecycle.cut_off(stream)
            raise


class TcpTuner:
    """Sets the congestion control of connections, and limits their retransmission backoff."""

    def __init__(self, congestion: CongestionControl, notices: RunNotices) -> None:
        self._congestion = congestion
        self._notices = notices

    @contextmanager
    def tuned(self, stream: Stream) -> Iterator[None]:
        """Tune a stream's connection for a distant peer while the block runs."""
        _, _, address = unquote(stream.peer).partition(":")  # a peer looks like ipv4:HOST:PORT
        tcp = stream.transfer.tcp
        if warning := self._congestion.apply(tcp, address):
            self._notices.report_once([warning])

        limiter = None
        if tcp is not None and tcp.is_remote:
            limiter = asyncio.create_task(keep_backoff_limited(tcp))
        try:
            yield
        finally:
            if limiter is not None:
                limiter.cancel()
