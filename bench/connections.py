"""Server CPU time and memory with a separate connection for every device.

The devices compute nothing, so that one process can run 10,000. They use grpclib, because grpcio's
client starves itself at that number.
"""

import asyncio
import resource
from collections.abc import Awaitable, Iterable, Sequence
from contextlib import suppress

import psutil
from grpclib.client import Channel, StreamStreamMethod, UnaryStreamMethod
from grpclib.exceptions import GRPCError, StreamTerminatedError

from bench.harness import Rows, peak_memory, serving
from comlad.v1 import training_pb2 as pb
from comlad.wire._control import PROTOCOL

_ROUNDS = 5
_KEPT = 100
_REJOINS = 100
_TRAIN = "/comlad.v1.TrainingService/Train"
_FETCH = "/comlad.v1.TrainingService/FetchDataset"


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
        port = int(server.address.rpartition(":")[2])
        connecting = asyncio.Semaphore(100)
        devices = [_Device(i, port, connecting) for i in range(count)]
        results = asyncio.run(_phases(server.process, devices))
        if server.process.wait():
            raise RuntimeError("the run failed")
    return results


async def _phases(server: psutil.Process, devices: Sequence["_Device"]) -> list[float]:
    count = len(devices)
    memory = server.memory_info().rss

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
    # After the last round, the server may close a connection before its Finished is read.
    await asyncio.gather(*map(_Device.answer, devices), return_exceptions=True)
    await asyncio.gather(*map(_Device.leave, devices))
    return [*results, memory / count / 1e3]


async def _cpu_when_idle(process: psutil.Process) -> float:
    """Wait until a process has stopped computing, and return its CPU seconds."""
    before = -1.0
    while (now := sum(process.cpu_times()[:2])) - before > 0.015:
        before = now
        await asyncio.sleep(0.3)
    return now


class _Device:
    """One device on its own connection to a local port; its update is always zero.

    All devices share `connecting`. Otherwise the event loop would open thousands of sockets before
    it begins their handshakes, and the server would close them as silent.
    """

    def __init__(self, id: int, port: int, connecting: asyncio.Semaphore) -> None:
        self._join = pb.TrainRequest(join=pb.Join(device_ids=[id], protocol=PROTOCOL))
        self._port = port
        self._connecting = connecting

    async def join(self) -> None:
        """Join, fetch the dataset, send Ready and receive a Round; retry if the server is busy."""
        for _ in range(20):
            with suppress(OSError, GRPCError, StreamTerminatedError):
                return await self._enter()
            await self.leave()
            await asyncio.sleep(0.5)
        raise ConnectionError(f"device {self._join.join.device_ids[0]} could not join")

    async def answer(self, rounds: int = 1) -> None:
        """Reply to the last Round, and receive the next one or Finished."""
        for _ in range(rounds):
            await self._stream.send_message(pb.TrainRequest(reply=self._reply))
            await self._receive()

    async def leave(self) -> None:
        self._channel.close()

    async def _enter(self) -> None:
        self._channel = Channel("127.0.0.1", self._port)
        train = StreamStreamMethod(self._channel, _TRAIN, pb.TrainRequest, pb.TrainResponse)
        self._stream = await train.open().__aenter__()  # `leave` drops it with the connection
        async with self._connecting:
            await self._stream.send_message(self._join)
        welcome = (await self._receive()).welcome
        request = pb.FetchDatasetRequest(sha256=welcome.dataset_sha256, token=welcome.token)
        fetch = UnaryStreamMethod(self._channel, _FETCH, type(request), pb.FetchDatasetResponse)
        await fetch(request)
        ready = pb.Ready(arithmetic_sha256=bytes(32))
        await self._stream.send_message(pb.TrainRequest(ready=ready))
        await self._receive()

    async def _receive(self) -> pb.TrainResponse:
        chunks = []
        while (response := await self._stream.recv_message()) is not None:
            if response.HasField("chunk"):
                chunks.append(response.chunk.data)
                if not response.chunk.last:
                    continue
                response = pb.TrainResponse.FromString(b"".join(chunks))
            if response.HasField("rejection"):
                raise RuntimeError(response.rejection.reason)
            round = response.round
            part = pb.DevicePart(values=bytes(4 * _KEPT))
            self._reply = pb.Reply(round=round.round, plan_id=round.plan_id, parts=[part])
            return response
        raise ConnectionError("the server ended the stream")
