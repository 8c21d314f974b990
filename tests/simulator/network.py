"""An in-memory network with the part of gRPC's interface that the server and the devices use.

As with TCP, a connection delivers its messages in order until it breaks. Each end learns of a break
separately, so the server may still hold a stream that its device has already given up.
"""

import asyncio
import math
from collections import deque
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace
from typing import Any, Self

import grpc
import grpc.aio

from comlad.system.grpc_settings import KEEPALIVE_S, MAX_OUTAGE_S
from simulator.machine import Process, now

# The time after which keepalive pings reveal that the peer is gone.
TIMEOUT_S = KEEPALIVE_S + MAX_OUTAGE_S
# A write returns at once if at most this many bytes have yet to be sent.
_BUFFER_BYTES = 2**14

_Status = tuple[grpc.StatusCode, str]
_BROKEN = grpc.StatusCode.UNAVAILABLE, "the connection broke"


@dataclass
class Link:
    """The path between one site and the server. Faults change its fields."""

    latency_s: float
    bytes_per_s: float
    stalled_until: float = 0.0
    breaks_after_bytes: float = math.inf  # of each connection, in both directions together
    connections: list["Connection"] = field(default_factory=list)  # those that are not broken

    def cut(self, device_notices_s: float = 0.0, server_notices_s: float = 0.0) -> None:
        for connection in list(self.connections):
            connection.cut(device_notices_s, server_notices_s)


class Listener:
    """Replaces the `grpc.aio.Server` of one server process."""

    def __init__(self, process: Process) -> None:
        self.process = process
        self.is_listening = False
        self.connections: list[Connection] = []  # including the broken ones
        self._handlers: list[Any] = []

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
        if tasks := [call.task for call in calls if call.task is not None]:
            await asyncio.wait(tasks, timeout=grace_s)
        for connection in self.connections:
            connection.close_at_server()

    def crash(self, devices_notice_s: float) -> None:
        self.is_listening = False
        for connection in self.connections:
            connection.cut(device_notices_s=devices_notice_s)


class _Pipe:
    """One direction of a connection."""

    def __init__(self, connection: "Connection") -> None:
        self._connection = connection
        self._link = connection.link
        self._busy_until = 0.0
        self._in_transit: deque[tuple[float, int, Callable[[], object]]] = deque()

    def send(self, deliver: Callable[[], object], size: int = 0) -> None:
        """Call `deliver` once `size` bytes have crossed the link, unless the connection breaks."""
        link = self._link
        self._busy_until = max(self._busy_until, now()) + size / link.bytes_per_s
        self._in_transit.append((self._busy_until + link.latency_s, size, deliver))
        if len(self._in_transit) == 1:
            self._deliver_due()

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


class Connection:
    """Replaces the `grpc.aio.Channel` of a device process.

    Args:
        intercept: Replaces `Call.send` for the messages of the Train stream; for attackers.
    """

    def __init__(self, link: Link, listener: Listener, intercept: Any = None) -> None:
        self.link = link
        self.listener = listener
        number = len(listener.connections)  # each connection has a new address, as after NAT
        self.peer = f"ipv4:10.0.{number // 256 % 256}.{number % 256}:{1024 + number % 60_000}"
        self.calls: list[Call] = []
        self.is_broken = False
        self.carried_bytes = 0
        self.up = _Pipe(self)
        self.down = _Pipe(self)
        self._intercept = intercept
        self._has_failed_at_device = False
        link.connections.append(self)
        listener.connections.append(self)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.up.send(self.cut)

    def stream_stream(self, path: str) -> Callable[[], "Call"]:
        return partial(self._call, path, None, self._intercept)

    def unary_stream(self, path: str, serialize: Any, parse: Any) -> Any:
        async def fetch(request: Any) -> AsyncIterator[Any]:
            async for message in self._call(path, serialize(request)):
                yield parse(message)

        return fetch

    def cut(self, device_notices_s: float = 0.0, server_notices_s: float = 0.0) -> None:
        """Lose all messages in transit. Each end notices that after the given time."""
        if self.is_broken:
            return
        self.is_broken = True
        self.link.connections.remove(self)
        loop = asyncio.get_running_loop()
        loop.call_later(device_notices_s, self._fail_at_device)
        loop.call_later(server_notices_s, self._fail_at_server)

    def close_at_server(self) -> None:
        self._fail_at_server()
        self.down.send(self.cut)

    def _call(self, path: str, request: bytes | None, intercept: Any = None) -> "Call":
        call = Call(self, intercept)
        self.calls.append(call)
        self.up.send(partial(call.start_at_server, path, request))
        if self._has_failed_at_device:
            call.end_at_device(_BROKEN)
        return call

    def _fail_at_device(self) -> None:
        self._has_failed_at_device = True
        for call in self.calls:
            call.end_at_device(_BROKEN)

    def _fail_at_server(self) -> None:
        for call in self.calls:
            call.cancel_at_server()


class Call:
    """The device's end of a call."""

    def __init__(self, connection: Connection, intercept: Any) -> None:
        self.connection = connection
        self.task: asyncio.Task[None] | None = None  # the server's handler
        self.responses = asyncio.Queue[bytes | None]()  # None follows the last one
        self._intercept = intercept
        self._context = _ServicerContext(self)
        self._status: asyncio.Future[_Status] = asyncio.Future()

    async def write(self, message: bytes) -> None:
        if self._intercept is None:
            await self.send(message)
        else:
            await self._intercept(self, message)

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

    def start_at_server(self, path: str, request: bytes | None) -> None:
        listener = self.connection.listener
        if not listener.is_listening:
            self.connection.down.send(partial(self.end_at_device, _BROKEN))
            return
        self.task = listener.process.spawn(self._context.serve(listener.handler(path), request))

    def cancel_at_server(self) -> None:
        if self.task is not None and self._context.is_open:
            self.task.cancel()
        self._context.is_open = False


class _ServicerContext:
    """The server's end of a call."""

    def __init__(self, call: Call) -> None:
        self.requests = asyncio.Queue[bytes | None]()  # None is the device's half-close
        self.is_open = True
        self._call = call
        self._pipe = call.connection.down

    async def serve(self, handler: Any, request: bytes | None) -> None:
        """Run a handler and send its status. Unexpected exceptions fail the simulation."""
        status = grpc.StatusCode.OK, ""
        try:
            if request is None:
                await handler.stream_stream(None, self)
            else:
                await handler.unary_stream(handler.request_deserializer(request), self)
        except grpc.aio.AbortError as error:
            status = error.args
        except Exception as error:
            asyncio.get_running_loop().call_exception_handler({"exception": error})
        self.is_open = False
        self._pipe.send(partial(self._call.end_at_device, status))

    def peer(self) -> str:
        return self._call.connection.peer

    def auth_context(self) -> dict[str, list[bytes]]:
        return {"transport_security_type": [b"insecure"]}

    async def read(self) -> bytes | None:
        return await self.requests.get()

    async def send_initial_metadata(self, metadata: object) -> None:
        """The simulated network has no headers."""

    async def write(self, message: bytes) -> None:
        if not self.is_open:
            raise grpc.aio.InternalError("the call has ended")
        self._pipe.send(partial(self._call.responses.put_nowait, message), len(message))
        await self._pipe.drain()

    async def abort(self, code: grpc.StatusCode, details: str) -> None:
        raise grpc.aio.AbortError(code, details)
