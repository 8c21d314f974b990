"""The least a parameter server can be: a loop over gRPC streams, as an upper bound for comlad.

In each round the server writes a message to each device process and waits for their replies.
`Traffic` only moves bytes; `ComLad` also has the arithmetic of Com-LAD in plain numpy, and in
`Gradients` devices compute those of a network. Messages travel in chunks of 1 MiB, into a buffer
that is used again: several times as fast as whole ones. The processes have the settings of malloc
that those of comlad have.

    python -m bench.loops traffic 880 240       bytes down and up
    python -m bench.loops com-lad 100 30        dimension, and coordinates kept
    python -m bench.loops gradients 25 13       samples of a batch, and devices
"""

import argparse
import asyncio
import json
import subprocess
import sys
import time
from collections.abc import Callable, Generator
from dataclasses import astuple, dataclass
from typing import Any, ClassVar, NamedTuple

import grpc
import grpc.aio
import numpy as np
import uvloop
from threadpoolctl import threadpool_limits

from bench.numpy_lad import (
    coded_gradient,
    decode_sparse,
    draw_subset,
    encode_sparse,
    load_data,
    nearest_neighbour_means,
    trimmed_mean,
)
from bench.settings import BYZANTINE, DEVICES, LEARNING_RATE, LOAD, TRIM
from comlad.process.allocator import keep_freed_memory, share_freed_memory

__all__ = ["ComLad", "Gradients", "Seconds", "Traffic", "rounds_per_second", "seconds_of_round"]

_OPTIONS = [("grpc.max_receive_message_length", -1), ("grpc.max_send_message_length", -1)]
_METHOD = "/bench.Loop/Train"
_CHUNK = 2**20
_CNN_PARAMETERS = 431_080

# The server's part: yields the messages of a round by device, and is sent the replies.
_Rounds = Generator[list[bytes], list[bytes], None]
# A device's part: makes a reply of a message.
_Reply = Callable[[bytes], bytes]


@dataclass(frozen=True, slots=True)
class Traffic:
    """Messages of so many bytes down and up, and nothing computed."""

    down: int
    up: int
    devices: int = DEVICES

    def rounds(self) -> _Rounds:
        message = bytes(self.down)
        while True:
            yield [message] * self.devices

    def device(self, device: int) -> _Reply:
        reply = bytes(self.up)
        return lambda _: reply


@dataclass(frozen=True, slots=True)
class ComLad:
    """Com-LAD with NNM and the trimmed mean: Q coordinates, of which a device sends `kept`."""

    dimension: int
    kept: int

    devices: ClassVar[int] = DEVICES

    def rounds(self) -> _Rounds:
        rng, model = np.random.default_rng(0), np.zeros(self.dimension)
        learning_rate = LEARNING_RATE / self.dimension
        while True:
            permutation, tasks = bytes(rng.permutation(DEVICES).tolist()), rng.permutation(DEVICES)
            shared = model.tobytes() + permutation
            replies = yield [shared + bytes([task]) for task in tasks]
            vectors = np.zeros((DEVICES, self.dimension))
            for vector, reply in zip(vectors, replies, strict=True):
                decode_sparse(reply, vector)
            mixed = nearest_neighbour_means(vectors, DEVICES - BYZANTINE)
            model -= learning_rate * trimmed_mean(mixed, TRIM)

    def device(self, device: int) -> _Reply:
        features, targets = load_data(DEVICES, self.dimension)
        rng, factor = np.random.default_rng(device), -2 if device < BYZANTINE else 1

        def reply(message: bytes) -> bytes:
            model = np.frombuffer(message, np.float64, self.dimension)
            permutation = np.frombuffer(message, np.uint8, DEVICES, 8 * self.dimension)
            subsets = permutation[(message[-1] + np.arange(LOAD)) % DEVICES]
            vector = factor * coded_gradient(features[subsets], targets[subsets], model)
            return encode_sparse(vector, draw_subset(rng, self.dimension, self.kept))

        return reply


@dataclass(frozen=True, slots=True)
class Gradients:
    """Devices return gradients of the network `cnn` on random images; the server ignores them."""

    batch: int
    devices: int

    def rounds(self) -> _Rounds:
        model = np.random.default_rng(0).normal(0, 0.02, _CNN_PARAMETERS).astype(np.float32)
        while True:
            yield [model.tobytes()] * self.devices

    def device(self, device: int) -> _Reply:
        import torch
        from torch.nn.utils import parameters_to_vector, vector_to_parameters

        from comlad.problems._pytorch.modules import cnn

        torch.set_num_threads(1)
        module, images = cnn((1, 28, 28), 10), torch.rand(self.batch, 1, 28, 28)
        parameters, labels = [*module.parameters()], torch.randint(10, (self.batch,))

        def reply(message: bytes) -> bytes:
            vector_to_parameters(torch.frombuffer(message, dtype=torch.float32), parameters)
            loss = torch.nn.functional.cross_entropy(module(images), labels)
            gradient = parameters_to_vector(torch.autograd.grad(loss, parameters))
            return bytes(gradient.numpy().data)

        return reply


_Work = Traffic | ComLad | Gradients
_WORK: dict[str, type[_Work]] = {"traffic": Traffic, "com-lad": ComLad, "gradients": Gradients}


class Seconds(NamedTuple):
    """The duration of a round, and the processor time that the server takes for it."""

    wall: float
    server: float


def rounds_per_second(work: _Work, rounds: int) -> float:
    """The speed of `seconds_of_round`."""
    return 1 / seconds_of_round(work, rounds).wall


def seconds_of_round(work: _Work, rounds: int, warm_up: int = 1) -> Seconds:
    """Run the loop with a process for the server and one for each device, after a warm-up."""
    kind = next(kind for kind, known in _WORK.items() if isinstance(work, known))
    command = [sys.executable, "-m", "bench.loops", kind, *map(str, astuple(work))]
    with subprocess.Popen(
        [*command, "--serve", str(rounds), "--warm-up", str(warm_up)],
        stdout=subprocess.PIPE,
        text=True,
    ) as server:
        assert server.stdout is not None
        address = server.stdout.readline().strip()
        devices = [
            subprocess.Popen([*command, "--join", address, "--device", str(device)])
            for device in range(work.devices)
        ]
        seconds = Seconds(*json.loads(server.stdout.readline()))
        for device in devices:
            device.wait()
    return seconds


async def _write(stream: Any, message: bytes) -> None:
    """Send a message in chunks, of which only the last one is short."""
    for start in range(0, len(message) + 1, _CHUNK):
        await stream.write(message[start : start + _CHUNK])


async def _read(stream: Any, buffer: bytearray) -> Any:
    """The next message, which is in the buffer if it is long; empty at the end."""
    size = 0
    while len(chunk := await stream.read() or b"") == _CHUNK:
        buffer[size : size + _CHUNK] = chunk
        size += _CHUNK
    if not size:
        return chunk
    buffer[size:] = chunk
    return buffer


async def _serve(work: _Work, rounds: int, warm_up: int) -> None:
    contexts: dict[int, grpc.aio.ServicerContext[bytes, bytes]] = {}
    replies: dict[int, bytes] = {}
    all_connected, all_replied = asyncio.Event(), asyncio.Event()

    async def read(_: object, context: grpc.aio.ServicerContext[bytes, bytes]) -> None:
        device = int(await context.read())
        contexts[device] = context
        if len(contexts) == work.devices:
            all_connected.set()
        buffer = bytearray()
        while reply := await _read(context, buffer):
            replies[device] = reply
            if len(replies) == work.devices:
                all_replied.set()

    server = grpc.aio.server(options=_OPTIONS)
    handler: Any = grpc.stream_stream_rpc_method_handler(read)
    server.add_generic_rpc_handlers(
        (grpc.method_handlers_generic_handler("bench.Loop", {"Train": handler}),)
    )
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    print(f"127.0.0.1:{port}", flush=True)
    await all_connected.wait()
    computation = work.rounds()
    messages = next(computation)
    for round in range(warm_up + rounds):
        if round == warm_up:  # the first ones allocate the buffers
            started, used = time.perf_counter(), time.process_time()
        await asyncio.gather(*(_write(contexts[i], each) for i, each in enumerate(messages)))
        await all_replied.wait()
        all_replied.clear()
        messages = computation.send([replies.pop(device) for device in range(work.devices)])
    seconds = time.perf_counter() - started, time.process_time() - used
    print(json.dumps([each / rounds for each in seconds]), flush=True)
    await asyncio.gather(*(context.write(b"") for context in contexts.values()))  # the end
    await server.stop(5)


async def _join(work: _Work, address: str, device: int) -> None:
    reply = work.device(device)
    async with grpc.aio.insecure_channel(address, _OPTIONS) as channel:
        stream: Any = channel.stream_stream(_METHOD)()
        await stream.write(str(device).encode())
        buffer = bytearray()
        while message := await _read(stream, buffer):
            await _write(stream, reply(message))
        await stream.done_writing()
        await stream.code()


def _main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("work", choices=_WORK)
    parser.add_argument("numbers", nargs="+", type=int)
    parser.add_argument("--rounds", type=int, default=1000)
    # For the processes of the loop.
    parser.add_argument("--serve", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--warm-up", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--join", help=argparse.SUPPRESS)
    parser.add_argument("--device", type=int, help=argparse.SUPPRESS)
    options = parser.parse_args()
    work = _WORK[options.work](*options.numbers)
    if options.serve is None and options.join is None:
        print(f"{rounds_per_second(work, options.rounds):.1f} rounds/s")
        return
    threadpool_limits(1)
    keep_freed_memory()
    if options.serve and isinstance(work, Traffic) and work.down >= 4 * _CHUNK:
        share_freed_memory()
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        if options.join is None:
            runner.run(_serve(work, options.serve, options.warm_up))
        else:
            runner.run(_join(work, options.join, options.device))


if __name__ == "__main__":
    _main()
