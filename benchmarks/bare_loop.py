"""A baseline: a gRPC server and clients that exchange bytes in rounds and compute nothing.

Like comlad, it sends 1 MiB chunks into reused buffers, and uses the same malloc settings.
"""

import asyncio
import os
import time
from concurrent.futures import ProcessPoolExecutor
from itertools import pairwise
from multiprocessing import get_context
from statistics import median
from typing import Any

import grpc
import grpc.aio
import uvloop

from benchmarks.harness import peak_memory
from benchmarks.round_costs import RoundCosts, Usage
from comlad.system.allocator import keep_freed_memory, share_freed_memory

_CHUNK = 2**20


def bare_costs(down: int, up: int, devices: int, rounds: int) -> RoundCosts:
    """The costs of a round in which each device receives `down` bytes and sends `up` bytes.

    Call it in a new process, because it changes the allocator's settings.
    """
    keep_freed_memory()
    if down >= 4 * _CHUNK:
        share_freed_memory()
    return uvloop.run(_serve(bytes(down), up=up, devices=devices, rounds=rounds))


def _device_main(port: int, up: int) -> Usage:
    keep_freed_memory()
    return _usage(uvloop.run(_reply(port, bytes(up))))


def _usage(cpu_times: list[float]) -> Usage:
    """The usage of this process, given its CPU time after each round."""
    seconds = median(end - start for start, end in pairwise(cpu_times))
    return Usage(cpu_seconds=seconds, peak_bytes=peak_memory(os.getpid()))


async def _serve(message: bytes, up: int, devices: int, rounds: int) -> RoundCosts:
    barrier = asyncio.Barrier(devices)
    end_times = []
    cpu_times = []

    async def train(_: object, stream: Any) -> None:
        buffer = bytearray()
        for _ in range(1 + rounds):  # the first round is a warm-up
            await _write(stream, message)
            await _read(stream, buffer)
            if await barrier.wait() == 0:  # true for exactly one of the streams
                end_times.append(time.perf_counter())
                cpu_times.append(time.process_time())

    server = grpc.aio.server()
    handlers: Any = {"Train": grpc.stream_stream_rpc_method_handler(train)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Loop", handlers)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()

    loop = asyncio.get_running_loop()
    with ProcessPoolExecutor(devices, get_context("spawn")) as pool:
        clients = [loop.run_in_executor(pool, _device_main, port, up) for _ in range(devices)]
        usages = await asyncio.gather(*clients)
    await server.stop(None)
    return RoundCosts(
        seconds=(end_times[-1] - end_times[0]) / rounds,
        server=_usage(cpu_times),
        device=Usage(*map(median, zip(*usages, strict=True))),
        bytes_down=len(message),
        bytes_up=up,
    )


async def _reply(port: int, reply: bytes) -> list[float]:
    """Answer every message, and return the CPU time of this process after each reply."""
    cpu_times = []
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        stream: Any = channel.stream_stream("/Loop/Train")()
        buffer = bytearray()
        while await _read(stream, buffer):
            await _write(stream, reply)
            cpu_times.append(time.process_time())
    return cpu_times


async def _write(stream: Any, message: bytes) -> None:
    """Send a message in chunks. A short chunk marks the end."""
    for start in range(0, len(message) + 1, _CHUNK):
        await stream.write(message[start : start + _CHUNK])


async def _read(stream: Any, buffer: bytearray) -> int:
    """Receive a message and return its size, which is 0 at the end of the stream."""
    size = 0
    while True:
        chunk = await stream.read() or b""
        if len(chunk) != _CHUNK:
            break
        buffer[size : size + _CHUNK] = chunk
        size += _CHUNK
    buffer[size:] = chunk
    return len(buffer)
