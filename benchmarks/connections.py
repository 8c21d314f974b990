"""Server CPU time and memory with a separate connection for every device.

The devices compute nothing, so that one process can run 10,000. They use grpclib, because grpcio's
client starves itself at that number.
"""

import asyncio
import struct
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from statistics import quantiles

import psutil
from grpclib.client import Channel, StreamStreamMethod, UnaryStreamMethod
from grpclib.exceptions import GRPCError, StreamTerminatedError

from benchmarks.harness import Rows, peak_memory, serving
from comlad.errors import ConfigError
from comlad.v1 import training_pb2 as pb
from comlad.wire.control import PROTOCOL
from comlad_server.network.security.slots import SPARE_CONNECTIONS

_SMALL_RUN = 1000  # devices
_ROUNDS = 5
_KEPT = 100  # the number of coordinates in a reply
_REJOINS = 100
_EVENTS = 32  # the number of single events of each kind
_JOIN_ATTEMPTS = 20
_MAX_FILES = 2**15
_SPARE_FILES = 200  # file descriptors that are not available for connections
# A process is idle if it uses at most this much CPU time between two polls.
_IDLE_CPU_SECONDS = 0.015
_POLL_SECONDS = 0.3
_EVENT_SECONDS = 0.05  # the time that the server gets for a single event
_UPDATE = struct.pack("<f", 1.0) * _KEPT  # a run with only zero updates would fail
_TRAIN = "/comlad.v1.TrainingService/Train"
_FETCH = "/comlad.v1.TrainingService/FetchDataset"


def measure() -> Rows:
    import resource  # missing on Windows, where pytest also imports this module

    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    files = min(hard_limit, _MAX_FILES)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))

    yield (
        "devices",
        "connections",
        "model, bytes",
        "join, ms",
        "round, µs",
        *(f"{phase}, ms" for phase in ("reconnect", "leave", "return")),
        "memory, kB",
    )
    largest = max_devices(files)
    for count, connections, problem, dimension in (
        (_SMALL_RUN, 4, "linear-regression", _KEPT),
        (_SMALL_RUN, _SMALL_RUN, "linear-regression", _KEPT),
        (largest, largest, "linear-regression", _KEPT),
        (300, 300, "quadratic", 125_000),
    ):
        model_bytes = 8 * dimension  # float64
        costs = measure_run(count, problem, dimension, per_connection=count // connections)
        yield count, connections, model_bytes, *costs


def measure_events() -> Rows:
    yield "devices", "reconnect, ms", "early reply, ms", "one of the last f replies, ms"
    for count in (300, 3000, 6000):
        yield count, *measure_single_events(count)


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


def measure_run(count: int, problem: str, dimension: int, per_connection: int = 1) -> list[float]:
    """The CPU milliseconds of each phase (microseconds for a round) and kilobytes, per device."""
    groups = [range(first, first + per_connection) for first in range(0, count, per_connection)]
    with _fleet(groups, problem, dimension) as (server, devices):
        results = asyncio.run(_phases(server, devices, per_connection))
        if server.wait():
            raise RuntimeError("the run failed")
    return results


def measure_single_events(count: int) -> list[float]:
    """The CPU milliseconds of a reconnect, of an early reply and of one of the last f replies."""
    singles = [range(device, device + 1) for device in range(2 * _EVENTS)]
    # Once the early devices and the majority have replied, exactly f devices are missing.
    boundary = count - _tolerated(count) + _EVENTS
    groups = [*singles, range(len(singles), boundary), range(boundary, count)]
    with _fleet(groups, "quadratic", _KEPT) as (server, devices):
        return asyncio.run(_single_events(server, devices))


def _tolerated(count: int) -> int:
    return count * 45 // 100


@contextmanager
def _fleet(
    groups: Sequence[range], problem: str, dimension: int
) -> Iterator[tuple[psutil.Process, list[_Device]]]:
    """Run a server, and yield its process and one client for each group of device ids."""
    count = groups[-1].stop
    devices = {"count": count, "tolerate": _tolerated(count)}
    tables = {
        "rounds": _ROUNDS + 2,
        "devices": devices | {"deadline_s": 600.0, "wait_budget": 100.0},
        "problem": {"kind": problem, "dimension": dimension},
        "compressor": {"kind": "random-sparsification", "keep": _KEPT, "index": "common"},
        "aggregator": {"kind": "mean"},
        "step": {"learning_rate": 1e-9},
    }
    with serving(tables, "--checkpoint-every=0") as server:
        port = int(server.address.rpartition(":")[2])
        connecting = asyncio.Semaphore(100)
        yield server.process, [_Device(ids, port, connecting) for ids in groups]


async def _phases(
    server: psutil.Process, devices: Sequence[_Device], per_connection: int
) -> list[float]:
    count = len(devices) * per_connection
    rejoining = devices[:_REJOINS]
    initial_memory = server.memory_info().rss

    async def cpu_ms(steps: Iterable[Awaitable[None]], per: int = count) -> float:
        before = await _cpu_when_idle(server)
        await asyncio.gather(*steps)
        after = await _cpu_when_idle(server)
        return 1e3 * (after - before) / per

    async def reconnect() -> None:
        for device in rejoining:
            await device.rejoin()

    join_ms = await cpu_ms(device.join() for device in devices)
    await asyncio.gather(*(device.answer() for device in devices))  # not measured: warms caches
    round_ms = await cpu_ms((device.answer(_ROUNDS) for device in devices), per=count * _ROUNDS)
    memory_growth = peak_memory(server.pid) - initial_memory

    reconnect_ms = await cpu_ms([reconnect()], per=len(rejoining) * per_connection)
    leave_ms = await cpu_ms(device.leave() for device in devices)
    return_ms = await cpu_ms(device.join() for device in devices)

    # After the last round, the server may close a connection before its Finished is read.
    await asyncio.gather(*(device.answer() for device in devices), return_exceptions=True)
    await asyncio.gather(*(device.leave() for device in devices))
    kilobytes = memory_growth / count / 1e3
    return [join_ms, 1e3 * round_ms, reconnect_ms, leave_ms, return_ms, kilobytes]


async def _single_events(server: psutil.Process, devices: Sequence[_Device]) -> list[float]:
    early = devices[:_EVENTS]
    late = devices[_EVENTS : 2 * _EVENTS]
    majority = devices[-2]

    async def cpu_ms(events: Iterable[Callable[[], Awaitable[None]]]) -> float:
        await _cpu_when_idle(server)
        seconds = []
        for event in events:
            before = _cpu_seconds(server)
            await event()
            await asyncio.sleep(_EVENT_SECONDS)
            seconds.append(_cpu_seconds(server) - before)
        return 1e3 * quantiles(seconds)[0]  # the lower quartile omits the periodic work

    await asyncio.gather(*(device.join() for device in devices))
    await asyncio.sleep(1)  # a round does not await a device that leaves sooner
    reconnect_ms = await cpu_ms(device.rejoin for device in early)
    early_ms = await cpu_ms(device.reply for device in early)
    await majority.reply()
    last_ms = await cpu_ms(device.reply for device in late)

    await asyncio.gather(*(device.leave() for device in devices))
    return [reconnect_ms, early_ms, last_ms]


async def _cpu_when_idle(process: psutil.Process) -> float:
    """Wait until a process has stopped computing, and return its CPU seconds."""
    before = -1.0
    while True:
        now = _cpu_seconds(process)
        if now - before <= _IDLE_CPU_SECONDS:
            return now
        before = now
        await asyncio.sleep(_POLL_SECONDS)


def _cpu_seconds(process: psutil.Process) -> float:
    """Read Linux's CPU clock of a process. psutil would round the time to 10 ms."""
    clock_id = (~process.pid << 3) | 2  # as clock_getcpuclockid(3), which Python lacks
    return time.clock_gettime(clock_id)


class _Device:
    """A connection to a local port, usually of a single device; its updates are constant.

    All devices share `connecting`. Otherwise the event loop would open thousands of sockets before
    it begins their handshakes, and the server would close them as silent.
    """

    def __init__(self, ids: range, port: int, connecting: asyncio.Semaphore) -> None:
        self._join = pb.TrainRequest(join=pb.Join(device_ids=ids, protocol=PROTOCOL))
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
            await self.reply()
            await self._receive()

    async def reply(self) -> None:
        await self._stream.send_message(pb.TrainRequest(reply=self._reply))

    async def rejoin(self) -> None:
        await self.leave()
        try:
            await self.join()
        except StreamTerminatedError:  # a refusal, as when the join overtakes the departure
            await self.leave()
            await asyncio.sleep(1)
            await self.join()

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
            slots = range(len(self._join.join.device_ids))
            parts = [pb.DevicePart(slot=slot, values=_UPDATE) for slot in slots]
            self._reply = pb.Reply(round=round.round, plan_id=round.plan_id, parts=parts)
            return response
        raise ConnectionError("the server ended the stream")
