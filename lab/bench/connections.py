"""Server CPU time and memory with a separate connection for every device.

The devices compute nothing, so that one process can run 10,000. They use grpclib, because grpcio's
client starves itself at that number.
"""

import asyncio
import struct
from collections.abc import Awaitable, Iterable, Sequence
from contextlib import suppress

import psutil
from grpclib.client import Channel, StreamStreamMethod, UnaryStreamMethod
from grpclib.exceptions import GRPCError

from bench.harness import Rows, peak_memory, serving
from comlad.errors import ConfigError
from comlad.v1 import training_pb2 as pb
from comlad.wire._control import PROTOCOL
from comlad_server.security.slots import SPARE_CONNECTIONS

_SMALL_RUN = 1000  # devices
_ROUNDS = 5
_KEPT = 100  # the number of coordinates in a reply
_REJOINS = 100
_JOIN_ATTEMPTS = 20
_MAX_FILES = 2**15
_SPARE_FILES = 200  # file descriptors that are not available for connections
# A process is idle if it uses at most this much CPU time between two polls.
_IDLE_CPU_SECONDS = 0.015
_POLL_SECONDS = 0.3
_UPDATE = struct.pack("<f", 1.0) * _KEPT  # a run with only zero updates would fail
_TRAIN = "/comlad.v1.TrainingService/Train"
_FETCH = "/comlad.v1.TrainingService/FetchDataset"


def measure() -> Rows:
    import resource  # missing on Windows, where pytest also imports this module

    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    files = min(hard_limit, _MAX_FILES)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))

    headings = [f"{phase}, ms" for phase in ("join", "round", "reconnect", "leave", "return")]
    yield "devices", "model, bytes", *headings, "memory, kB"
    for count, problem, dimension in (
        (_SMALL_RUN, "linear-regression", _KEPT),
        (max_devices(files), "linear-regression", _KEPT),
        (300, "quadratic", 125_000),
    ):
        model_bytes = 8 * dimension  # float64
        yield count, model_bytes, *measure_run(count, problem, dimension)


def max_devices(files: int) -> int:
    """The largest run for this limit on open files, in whole hundreds of devices.

    Raises:
        ConfigError: The limit does not allow 1,000 devices.
    """
    connections = (files - _SPARE_FILES) // 2
    # Without its spare slots, the server closes connections that are still queued to join.
    devices = connections - SPARE_CONNECTIONS
    if devices < _SMALL_RUN:
        raise ConfigError(f"{files} open files are too few; run ulimit -n 8192 as root")
    return min(10_000, devices // 100 * 100)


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
    initial_memory = server.memory_info().rss

    async def cpu_ms(steps: Iterable[Awaitable[None]], per: int = count) -> float:
        before = await _cpu_when_idle(server)
        await asyncio.gather(*steps)
        after = await _cpu_when_idle(server)
        return 1e3 * (after - before) / per

    async def reconnect() -> None:
        for device in devices[:_REJOINS]:
            await device.leave()
            await device.join()

    join_ms = await cpu_ms(device.join() for device in devices)
    await asyncio.gather(*(device.answer() for device in devices))  # not measured: warms caches
    round_ms = await cpu_ms((device.answer(_ROUNDS) for device in devices), per=count * _ROUNDS)
    memory_growth = peak_memory(server.pid) - initial_memory

    reconnect_ms = await cpu_ms([reconnect()], per=_REJOINS)
    leave_ms = await cpu_ms(device.leave() for device in devices)
    return_ms = await cpu_ms(device.join() for device in devices)

    # After the last round, the server may close a connection before its Finished is read.
    await asyncio.gather(*(device.answer() for device in devices), return_exceptions=True)
    await asyncio.gather(*(device.leave() for device in devices))
    return [join_ms, round_ms, reconnect_ms, leave_ms, return_ms, memory_growth / count / 1e3]


async def _cpu_when_idle(process: psutil.Process) -> float:
    """Wait until a process has stopped computing, and return its CPU seconds."""
    before = -1.0
    while True:
        times = process.cpu_times()
        now = times.user + times.system
        if now - before <= _IDLE_CPU_SECONDS:
            return now
        before = now
        await asyncio.sleep(_POLL_SECONDS)


class _Device:
    """One device on its own connection to a local port; its update is constant.

    All devices share `connecting`. Otherwise the event loop would open thousands of sockets before
    it begins their handshakes, and the server would close them as silent.
    """

    def __init__(self, id: int, port: int, connecting: asyncio.Semaphore) -> None:
        self._join = pb.TrainRequest(join=pb.Join(device_ids=[id], protocol=PROTOCOL))
        self._port = port
        self._connecting = connecting

    async def join(self) -> None:
        """Join, fetch the dataset, send Ready and receive a Round; retry if the server is busy."""
        for _ in range(_JOIN_ATTEMPTS):
            # Not StreamTerminatedError, which grpclib may raise instead of a cancellation.
            with suppress(OSError, GRPCError):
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
        response = await self._receive()

        welcome = response.welcome
        request = pb.FetchDatasetRequest(sha256=welcome.dataset_sha256, token=welcome.token)
        fetch = UnaryStreamMethod(
            self._channel, _FETCH, pb.FetchDatasetRequest, pb.FetchDatasetResponse
        )
        await fetch(request)

        ready = pb.Ready(arithmetic_sha256=bytes(32))
        await self._stream.send_message(pb.TrainRequest(ready=ready))
        await self._receive()

    async def _receive(self) -> pb.TrainResponse:
        """Receive a whole message, and prepare the reply in case it is a Round."""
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
            part = pb.DevicePart(values=_UPDATE)
            self._reply = pb.Reply(round=round.round, plan_id=round.plan_id, parts=[part])
            return response
        raise ConnectionError("the server ended the stream")
