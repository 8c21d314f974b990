"""An in-memory network with the part of gRPC's interface that the server and the devices use.

As with TCP, a connection delivers its messages in order until it breaks. Each end learns of a break
separately, so the server may still hold a stream that its device has already given up.

Each connection counts its bytes at the server's end, as a packet capture would. The counts include
headers, which take no time to send.
"""

import asyncio
import math
from collections import deque
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace
from typing import Any, Protocol, Self

import grpc
import grpc.aio

from comlad.system.grpc_settings import KEEPALIVE_S, MAX_OUTAGE_S
from comlad.system.tcp import TcpInfo
from simulator.machine import Process, now

# The time after which keepalive pings reveal that the peer is gone.
TIMEOUT_S = KEEPALIVE_S + MAX_OUTAGE_S
# A write returns at once if at most this many bytes have yet to be sent.
_BUFFER_BYTES = 2**14
# The headers of HTTP/2 and gRPC around each message.
_HEADER_BYTES = 14
_NO_TRAFFIC = TcpInfo(*[0] * len(TcpInfo._fields))

Metadata = tuple[tuple[str, str], ...]
_Status = tuple[grpc.StatusCode, str]
_BROKEN = grpc.StatusCode.UNAVAILABLE, "the connection broke"


class Interceptor(Protocol):
    """Lets an attacker change the messages of its Train streams."""

    async def intercept(self, call: Call, message: bytes) -> None:
        """Replace `Call.send`."""

    def filter_response(self, call: Call, message: bytes) -> bytes | None:
        """Return the message that the device's client gets, if any."""


@dataclass
class Link:
    """The path between one site and the server. Faults change its fields."""

    latency_s: float
    bytes_per_s: float
    stalled_until: float = 0.0
    breaks_after_bytes: float = math.inf  # of each connection, in both directions together
    connections: list[Connection] = field(default_factory=list)  # those that are not broken

    def cut(self, device_notices_s: float = 0.0, server_notices_s: float = 0.0) -> None:
        for connection in list(self.connections):
            connection.cut(device_notices_s, server_notices_s)


class Listener:
    """Replaces the `grpc.aio.Server` of one server process.

    Attributes:
        on_response: Called with each message that the server writes.
    """

    def __init__(self, process: Process) -> None:
        self.process = process
        self.is_listening = False
        self.connections: list[Connection] = []  # including the broken ones
        self.on_response: Callable[[Call, bytes], None] = lambda *_: None
        self._handlers: list[Any] = []

    def connection_of(self, peer: str) -> Connection | None:
        return next((each for each in reversed(self.connections) if each.peer == peer), None)

    def add_generic_rpc_handlers(self, handlers: Any) -> None:
        self._handlers += handlers

    def add_registered_method_handlers(self, *_: Any) -> None:
        pass

    def handler(self, path: str) -> Any:
        details = SimpleNamespace(method=path)
        return next(filter(None, (each.service(details) for each in self._handlers)))

    async def start(self) -> None:
        self.is_listening = True

    async def stop(self, grace_s: float) -> None:
        self.is_listening = False
        calls = [call for connection in self.connections for call in connection.calls]
        contexts = [context for call in calls for context in call.contexts]
        if tasks := [context.task for context in contexts if context.task is not None]:
            await asyncio.wait(tasks, timeout=grace_s)
        for connection in self.connections:
            connection.close_at_server()

    def crash(self, devices_notice_s: float) -> None:
        self.is_listening = False
        for connection in self.connections:
            connection.cut(device_notices_s=devices_notice_s)


class _Pipe:
    """One direction of a connection. Its bytes are first written, then sent, and then delivered."""

    def __init__(self, connection: Connection) -> None:
        self.written_bytes = 0
        self.delivered_bytes = 0
        self._connection = connection
        self._link = connection.link
        self._busy_until = 0.0
        self._in_transit: deque[tuple[float, int, Callable[[], object]]] = deque()

    def send(self, deliver: Callable[[], object], size: int = 0) -> None:
        """Call `deliver` once `size` bytes have crossed the link, unless the connection breaks."""
        link = self._link
        self._busy_until = max(self._busy_until, now()) + size / link.bytes_per_s
        self._in_transit.append((self._busy_until + link.latency_s, size, deliver))
        self.written_bytes += _HEADER_BYTES + size
        if len(self._in_transit) == 1:
            self._deliver_due()

    @property
    def sent_bytes(self) -> int:
        """The bytes that have left the sender, including those that a break has lost."""
        latest_arrival = min(now(), self._connection.broken_at) + self._link.latency_s
        sizes = [size for arrival, size, _ in self._in_transit if arrival <= latest_arrival]
        return self.delivered_bytes + sum(sizes) + _HEADER_BYTES * len(sizes)

    async def drain(self) -> None:
        """Wait until the send buffer has room again."""
        seconds = self._busy_until - now() - _BUFFER_BYTES / self._link.bytes_per_s
        if seconds > 0:
            await asyncio.sleep(seconds)

    def _deliver_due(self) -> None:
        connection = self._connection
        while self._in_transit and not connection.is_broken:
            arrival, size, deliver = self._in_transit[0]
            arrival = max(arrival, self._link.stalled_until)
            if arrival > now():
                asyncio.get_running_loop().call_at(arrival, self._deliver_due)
                return

            connection.carried_bytes += size
            if connection.carried_bytes > self._link.breaks_after_bytes:
                connection.cut()
                return
            deliver()
            self._in_transit.popleft()
            self.delivered_bytes += _HEADER_BYTES + size


class KernelCounter:
    """Replaces the server's `TcpCounter` of a connection."""

    is_remote = False  # there is no socket to tune

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._final: TcpInfo | None = None

    def read(self) -> TcpInfo:
        if self._final is not None:
            return self._final
        connection = self._connection
        sent = connection.down.sent_bytes
        return _NO_TRAFFIC._replace(
            state=int(connection.is_open_at_server),
            received=connection.up.delivered_bytes,
            acknowledged=connection.down.delivered_bytes,
            sent=sent,
            unsent=connection.down.written_bytes - sent,
        )

    def transferred(self) -> int:
        info = self.read()
        return info.acknowledged + info.received

    def close(self) -> None:
        self._final = self.read()


class Connection:
    """Replaces the `grpc.aio.Channel` of a device process.

    Attributes:
        devices: The ids of the process's devices.
        was_served: The server has begun to handle a call.
        metadata_bytes: The size of the metadata of those calls. Only attackers send any.
    """

    def __init__(
        self,
        link: Link,
        listener: Listener,
        devices: tuple[int, ...],
        interceptor: Interceptor | None = None,
    ) -> None:
        self.devices = devices
        self.link = link
        self.listener = listener
        number = len(listener.connections)  # each connection has a new address, as after NAT
        self.peer = f"ipv4:10.0.{number // 256 % 256}.{number % 256}:{1024 + number % 60_000}"
        self.calls: list[Call] = []
        self.broken_at = math.inf
        self.is_open_at_server = True
        self.was_served = False
        self.metadata_bytes = 0
        self.carried_bytes = 0
        self.up = _Pipe(self)
        self.down = _Pipe(self)
        self._interceptor = interceptor
        self._has_failed_at_device = False
        link.connections.append(self)
        listener.connections.append(self)

    @property
    def is_broken(self) -> bool:
        return self.broken_at < math.inf

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.up.send(self.cut)

    def stream_stream(self, path: str) -> Callable[[], Call]:
        return partial(self.call, path, None)

    def unary_stream(self, path: str, serialize: Any, parse: Any) -> Any:
        async def fetch(request: Any) -> AsyncIterator[Any]:
            async for message in self.call(path, serialize(request)):
                yield parse(message)

        return fetch

    def cut(self, device_notices_s: float = 0.0, server_notices_s: float = 0.0) -> None:
        """Lose all messages in transit. Each end notices that after the given time."""
        if self.is_broken:
            return
        self.broken_at = now()
        self.link.connections.remove(self)
        loop = asyncio.get_running_loop()
        loop.call_later(device_notices_s, self._fail_at_device)
        loop.call_later(server_notices_s, self._fail_at_server)

    def close_at_server(self) -> None:
        self._fail_at_server()
        self.down.send(self.cut)

    def call(self, path: str, request: bytes | None, metadata: Metadata = ()) -> Call:
        """Start a call. Only the Train stream has no request."""
        interceptor = self._interceptor if request is None else None
        call = Call(self, path, metadata, interceptor)
        self.calls.append(call)
        call.start(request)
        if self._has_failed_at_device:
            call.end_at_device(_BROKEN)
        return call

    def _fail_at_device(self) -> None:
        self._has_failed_at_device = True
        for call in self.calls:
            call.end_at_device(_BROKEN)

    def _fail_at_server(self) -> None:
        self.is_open_at_server = False
        for call in self.calls:
            call.cancel_at_server()


class Call:
    """The device's end of a call."""

    def __init__(
        self, connection: Connection, path: str, metadata: Metadata, interceptor: Interceptor | None
    ) -> None:
        self.connection = connection
        self.path = path
        self.metadata = metadata
        self.metadata_bytes = sum(len(key) + len(value) for key, value in metadata)
        self.contexts: list[_ServicerContext] = []  # one for each `start`
        self.responses = asyncio.Queue[bytes | None]()  # None follows the last one
        self._interceptor = interceptor
        self._status: asyncio.Future[_Status] = asyncio.Future()

    @property
    def _context(self) -> _ServicerContext:
        return self.contexts[-1]

    def start(self, request: bytes | None = None) -> None:
        """Open a stream. If an attacker does that again, its client sees only the new stream."""
        self.contexts.append(_ServicerContext(self))
        size = len(request or b"") + self.metadata_bytes
        self.connection.up.send(partial(self._context.start, request), size)

    async def write(self, message: bytes) -> None:
        if self._interceptor is None:
            await self.send(message)
        else:
            await self._interceptor.intercept(self, message)

    async def send(self, message: bytes) -> None:
        if self.done():
            raise asyncio.InvalidStateError("the call has ended")
        self.connection.up.send(partial(self._context.requests.put_nowait, message), len(message))
        await self.connection.up.drain()

    async def done_writing(self) -> None:
        self.connection.up.send(partial(self._context.requests.put_nowait, None))

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> bytes:
        if (message := await self.responses.get()) is not None:
            return message
        self.responses.put_nowait(None)
        code, details = self._status.result()
        if code == grpc.StatusCode.OK:
            raise StopAsyncIteration
        raise grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(), details)

    def add_done_callback(self, callback: Callable[[Any], None]) -> None:
        self._status.add_done_callback(callback)

    def done(self) -> bool:
        return self._status.done()

    async def code(self) -> grpc.StatusCode:
        code, _ = await asyncio.shield(self._status)
        return code

    async def details(self) -> str:
        _, details = await asyncio.shield(self._status)
        return details

    def cancel(self) -> None:
        if not self.done():
            self.end_at_device((grpc.StatusCode.CANCELLED, "cancelled"))
            self.connection.up.send(self.cancel_at_server)

    def end_at_device(self, status: _Status) -> None:
        if not self.done():
            self._status.set_result(status)
            self.responses.put_nowait(None)

    def receive(self, sender: _ServicerContext, response: bytes | _Status) -> None:
        if sender is not self._context:
            return
        if not isinstance(response, bytes):
            self.end_at_device(response)
        elif self._interceptor is None:
            self.responses.put_nowait(response)
        elif (message := self._interceptor.filter_response(self, response)) is not None:
            self.responses.put_nowait(message)

    def cancel_at_server(self) -> None:
        for context in self.contexts:
            context.cancel()


class _ServicerContext:
    """The server's end of a call."""

    def __init__(self, call: Call) -> None:
        self.requests = asyncio.Queue[bytes | None]()  # None is the device's half-close
        self.is_open = True
        self.task: asyncio.Task[None] | None = None  # the handler
        self._call = call
        self._pipe = call.connection.down

    def start(self, request: bytes | None) -> None:
        listener = self._call.connection.listener
        if not listener.is_listening:
            self._send(_BROKEN)
            return
        handler = listener.handler(self._call.path)
        self.task = listener.process.spawn(self.serve(handler, request))

    def cancel(self) -> None:
        if self.task is not None and self.is_open:
            self.task.cancel()
        self.is_open = False

    async def serve(self, handler: Any, request: bytes | None) -> None:
        """Run a handler and send its status. Unexpected exceptions fail the simulation."""
        connection = self._call.connection
        connection.was_served = True
        connection.metadata_bytes += self._call.metadata_bytes

        status = grpc.StatusCode.OK, ""
        try:
            if request is None:
                await handler.stream_stream(None, self)
            elif handler.unary_unary is not None:
                self._send(await handler.unary_unary(handler.request_deserializer(request), self))
            else:
                await handler.unary_stream(handler.request_deserializer(request), self)
        except grpc.aio.AbortError as error:
            status = error.args
        except Exception as error:
            asyncio.get_running_loop().call_exception_handler({"exception": error})
        self.is_open = False
        self._send(status)

    def peer(self) -> str:
        return self._call.connection.peer

    def invocation_metadata(self) -> Metadata:
        return self._call.metadata

    def auth_context(self) -> dict[str, list[bytes]]:
        return {"transport_security_type": [b"insecure"]}

    async def read(self) -> bytes | None:
        return await self.requests.get()

    async def send_initial_metadata(self, metadata: object) -> None:
        """The server's metadata is empty."""

    async def write(self, message: bytes) -> None:
        if not self.is_open:
            raise grpc.aio.InternalError("the call has ended")
        self._call.connection.listener.on_response(self._call, message)
        self._send(message)
        await self._pipe.drain()

    async def abort(self, code: grpc.StatusCode, details: str) -> None:
        raise grpc.aio.AbortError(code, details)

    def _send(self, response: bytes | _Status) -> None:
        size = len(response) if isinstance(response, bytes) else 0
        self._pipe.send(partial(self._call.receive, self, response), size)
