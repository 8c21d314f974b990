"""Server CPU time and memory with a separate connection for every device.

The devices compute nothing and implement just enough HTTP/2 (RFC 9113), so that one process can run
10,000. gRPC's own client needs as much CPU time as the server, and starves itself at that number.
"""

import asyncio
import resource
from collections.abc import Awaitable, Iterable, Sequence
from contextlib import suppress
from typing import Any

import psutil

from bench.harness import Rows, peak_memory, serving
from comlad.v1 import training_pb2 as pb
from comlad.wire._control import PROTOCOL

_ROUNDS, _KEPT, _REJOINS = 5, 100, 100
_DATA, _HEADERS, _RESET, _SETTINGS, _PING, _WINDOW_UPDATE = 0, 1, 3, 4, 6, 8
_END_STREAM, _ACK, _END_HEADERS = 1, 1, 4
_TRAIN, _FETCH = 1, 3  # stream ids
_WINDOW = (2**30).to_bytes(4)  # so large that it never needs an update


def measure() -> Rows:
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files := min(files, 2**15), files))
    times = (f"{phase}, ms" for phase in ("join", "round", "reconnect", "leave", "return"))
    yield "devices", "model, bytes", *times, "memory, kB"
    for count in (1000, min(10_000, (files - 200) // 2)):
        yield count, 8 * _KEPT, *measure_run(count, "linear-regression", _KEPT)
    yield 300, 8 * 125_000, *measure_run(300, "quadratic", 125_000)


def measure_run(count: int, problem: str, dimension: int) -> list[float]:
    """The CPU milliseconds per device of each phase, and the kilobytes per device."""
    tables = {
        "rounds": _ROUNDS + 2,
        "devices": {"count": count, "deadline_s": 600.0},
        "problem": {"kind": problem, "dimension": dimension},
        "compressor": {"kind": "random-sparsification", "keep": _KEPT, "index": "common"},
        "aggregator": {"kind": "mean"},
        "step": {"learning_rate": 1e-9},
    }
    with serving(tables, "--checkpoint-every=0") as server:
        port, connecting = int(server.address.rpartition(":")[2]), asyncio.Semaphore(100)
        devices = [_Device(i, port, connecting) for i in range(count)]
        results = asyncio.run(_phases(server.process, devices))
        if server.process.wait():
            raise RuntimeError("the run failed")
    return results


async def _phases(server: psutil.Process, devices: Sequence["_Device"]) -> list[float]:
    count, memory = len(devices), server.memory_info().rss

    async def cpu_ms(steps: Iterable[Awaitable[None]], per: int = count) -> float:
        before = await _cpu_when_idle(server)
        await asyncio.gather(*steps)
        return 1e3 * (await _cpu_when_idle(server) - before) / per

    async def reconnect() -> None:
        for device in devices[:_REJOINS]:
            await device.leave()
            await device.join()

    results = [await cpu_ms(map(_Device.join, devices))]
    await asyncio.gather(*map(_Device.answer, devices))  # not measured: warms caches
    results.append(await cpu_ms((each.answer(_ROUNDS) for each in devices), count * _ROUNDS))
    memory = peak_memory(server.pid) - memory
    results.append(await cpu_ms([reconnect()], _REJOINS))
    results.append(await cpu_ms(map(_Device.leave, devices)))
    results.append(await cpu_ms(map(_Device.join, devices)))
    await asyncio.gather(*map(_Device.answer, devices))
    await asyncio.gather(*map(_Device.leave, devices))
    return [*results, memory / count / 1e3]


async def _cpu_when_idle(process: psutil.Process) -> float:
    """Wait until a process has stopped computing, and return its CPU seconds."""
    before = -1.0
    while (now := sum(process.cpu_times()[:2])) - before > 0.015:
        before = now
        await asyncio.sleep(0.3)
    return now


class _Connection(asyncio.Protocol):
    """Queues the gRPC messages of all calls, and None at the end of a call or the connection."""

    def connection_made(self, transport: Any) -> None:
        self.transport, self.messages = transport, asyncio.Queue[bytes | None]()
        self._frames, self._data = bytearray(), bytearray()
        transport.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        self._write(_SETTINGS, 0, 0, b"\0\4" + _WINDOW)
        self._write(_WINDOW_UPDATE, 0, 0, _WINDOW)

    def call(self, stream: int, method: str) -> None:
        headers = [":method", "POST", ":scheme", "http", ":authority", "server"]
        headers += ":path", f"/comlad.v1.TrainingService/{method}"
        headers += "content-type", "application/grpc", "te", "trailers"
        # In HPACK, a literal header is a zero byte and two strings with their lengths.
        block = "".join("\0" * (1 - i % 2) + chr(len(x)) + x for i, x in enumerate(headers))
        self._write(_HEADERS, _END_HEADERS, stream, block.encode())

    def send(self, stream: int, message: Any, flags: int = 0) -> None:
        data = message.SerializeToString()
        self._write(_DATA, flags, stream, len(data).to_bytes(5) + data)

    def data_received(self, data: bytes) -> None:
        frames = self._frames = self._frames + data
        while len(frames) >= (end := 9 + int.from_bytes(frames[:3])):
            kind, flags, body = frames[3], frames[4], frames[9:end]
            del frames[:end]
            if kind == _DATA:
                self._data += body
                while len(self._data) >= (end := 5 + int.from_bytes(self._data[1:5])):
                    self.messages.put_nowait(bytes(self._data[5:end]))
                    del self._data[:end]
            elif kind in (_SETTINGS, _PING) and not flags & _ACK:
                self._write(kind, _ACK, 0, bytes(body) * (kind == _PING))
            elif (kind == _HEADERS and flags & _END_STREAM) or (kind == _RESET and any(body)):
                self.messages.put_nowait(None)

    def connection_lost(self, _: Exception | None) -> None:
        self.messages.put_nowait(None)
        self.messages.put_nowait(None)  # for the second call

    def _write(self, kind: int, flags: int, stream: int, body: bytes) -> None:
        if not self.transport.is_closing():
            head = len(body).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4)
            self.transport.write(head + body)


class _Device:
    """One device on its own connection to a local port; its update is always zero.

    All devices share `connecting`. Otherwise the event loop would open thousands of sockets before
    it begins their handshakes, and the server would close them as silent.
    """

    def __init__(self, id: int, port: int, connecting: asyncio.Semaphore) -> None:
        self._join = pb.Join(device_ids=[id], protocol=PROTOCOL)
        self._port, self._connecting = port, connecting

    async def join(self) -> None:
        """Join, fetch the dataset, send Ready and receive a Round; retry if the server is busy."""
        connect = asyncio.get_running_loop().create_connection
        for _ in range(20):
            with suppress(OSError):
                async with self._connecting:
                    _, self._link = await connect(_Connection, "127.0.0.1", self._port)
                with suppress(ConnectionError):
                    return await self._enter(self._link)
                await self.leave()
            await asyncio.sleep(0.5)
        raise ConnectionError(f"device {self._join.device_ids[0]} could not join")

    async def answer(self, rounds: int = 1) -> None:
        """Reply to the last Round, and receive the next one or Finished."""
        for _ in range(rounds):
            self._link.send(_TRAIN, pb.TrainRequest(reply=self._reply))
            await self._receive()

    async def leave(self) -> None:
        self._link.transport.close()

    async def _enter(self, link: _Connection) -> None:
        link.call(_TRAIN, "Train")
        link.send(_TRAIN, pb.TrainRequest(join=self._join))
        welcome = (await self._receive()).welcome
        link.call(_FETCH, "FetchDataset")
        request = pb.FetchDatasetRequest(sha256=welcome.dataset_sha256, token=welcome.token)
        link.send(_FETCH, request, _END_STREAM)
        while await link.messages.get() is not None:
            pass
        link.send(_TRAIN, pb.TrainRequest(ready=pb.Ready(arithmetic_sha256=bytes(32))))
        await self._receive()

    async def _receive(self) -> pb.TrainResponse:
        chunks = []
        while (data := await self._link.messages.get()) is not None:
            if (response := pb.TrainResponse.FromString(data)).HasField("chunk"):
                chunks.append(response.chunk.data)
                if not response.chunk.last:
                    continue
                response = pb.TrainResponse.FromString(b"".join(chunks))
            if response.HasField("rejection"):
                raise RuntimeError(response.rejection.reason)
            round, part = response.round, pb.DevicePart(values=bytes(4 * _KEPT))
            self._reply = pb.Reply(round=round.round, plan_id=round.plan_id, parts=[part])
            return response
        raise ConnectionError("the server ended the stream")
