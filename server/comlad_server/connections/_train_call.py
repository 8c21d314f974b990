"""The Train call: one task per device process, which reads and forwards its messages."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from functools import partial
from urllib.parse import unquote

from comlad.errors import MessageError
from comlad.system.tcp import CongestionControl
from comlad.system.tcp_backoff import keep_backoff_limited
from comlad.v1 import training_pb2 as pb
from comlad.wire import parse_program_claim, starts_with_event
from comlad_server.connections._datasets import DatasetCache, DatasetOffer
from comlad_server.connections._downloads import Downloads
from comlad_server.connections._handshake import Handshake
from comlad_server.connections._refusals import IGNORE_LOST_PEER, Context, Refusals
from comlad_server.connections._reports import ReportReceiver
from comlad_server.connections._stream import Stream
from comlad_server.connections.ending import FinalModelSender, UnnotifiedDevices
from comlad_server.connections.lifecycle import StreamLifecycle
from comlad_server.connections.round_channel import RoundChannel
from comlad_server.ledger.traffic_counter import TrafficCounter
from comlad_server.records.notices import RunNotices
from comlad_server.security.admission import Call, Peers, abort


class TrainCall:
    """Implements Train. Messages after the handshake go to `channel`, `reports` or `uploads`."""

    def __init__(
        self,
        *,
        peers: Peers,
        handshake: Handshake,
        lifecycle: StreamLifecycle,
        channel: RoundChannel,
        reports: ReportReceiver,
        datasets: DatasetCache,
        downloads: Downloads,
        final: FinalModelSender,
        unnotified: UnnotifiedDevices,
        traffic: TrafficCounter,
        refusals: Refusals,
        congestion: CongestionControl,
        notices: RunNotices,
    ) -> None:
        self._peers = peers
        self._handshake = handshake
        self._lifecycle = lifecycle
        self._channel = channel
        self._reports = reports
        self._datasets = datasets
        self._downloads = downloads
        self._final = final
        self._unnotified = unnotified
        self._traffic = traffic
        self._refusals = refusals
        self._congestion = congestion
        self._notices = notices

    async def train(self, _: AsyncIterator[bytes], context: Context) -> None:
        """Serve the stream of one device process, from its Join until either side ends it."""
        peer = context.peer()
        self._traffic.add_call(peer)
        try:
            with self._peers.admitted(context, "device") as call:
                await self._serve(context, call)
        except MessageError as error:
            self._refusals.count_stranger(f"{peer}: {error}")
            await abort(context, error)

    async def _serve(self, context: Context, call: Call) -> None:
        devices, join = await self._handshake.read_join(context, call.identity)
        # Otherwise the Welcome would carry the headers. If the stream were cut off during that
        # write, gRPC would fail to send the status, and the device would wait for it forever.
        with IGNORE_LOST_PEER:
            await context.send_initial_metadata(())
        # This may wait, so it comes first: nothing may happen between the join and its Welcome.
        offer = await self._datasets.offer(devices)
        stream = Stream(
            devices,
            context.write,
            peer=context.peer(),
            process_key=join.process_key,
            identity=call.identity,
            claim=parse_program_claim(join),
            wants_model=join.wants_model,
        )

        finished = self._unnotified.finished
        if finished is not None and not self._needs_final_model(stream, join, finished):
            with IGNORE_LOST_PEER:
                await context.write(finished)
                self._unnotified.mark_notified(devices)
            return

        await self._serve_stream(stream, offer, context, call)

    def _needs_final_model(self, stream: Stream, join: pb.Join, finished: bytes) -> bool:
        return self._final.is_due(stream) and not self._handshake.has_seen_end(join, finished)

    async def _serve_stream(
        self, stream: Stream, offer: DatasetOffer, context: Context, call: Call
    ) -> None:
        # The certificate's owner may have lost a connection that still looks open here.
        resume = self._lifecycle.join(stream, replace=call.identity is not None)
        self._peers.add_stream(stream.devices, call, end=partial(self._lifecycle.revoke, stream))
        self._handshake.welcome(stream, call, offer, resume)

        reader = stream.start_reading(self._read_messages(stream, context))
        try:
            with self._tuned(stream):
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
                if starts_with_event(data, "report"):
                    self._reports.receive(stream, data)
                else:
                    self._channel.receive(stream, data)
                del data  # so that it is freed before the next message arrives
        except MessageError as error:
            self._lifecycle.cut_off(stream, str(error))
            raise

    @contextmanager
    def _tuned(self, stream: Stream) -> Iterator[None]:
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
