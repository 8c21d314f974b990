"""Malicious clients of a server, one kind of attack each.

A client runs until it is killed. It prints its progress, in messages, calls or connections.

    PYTHONPATH=tests python -m support.tools.hostile KIND HOST:PORT [--device I]
        [--sha256 HEX] [--largest BYTES]
"""

import argparse
import itertools
import os
import random
import signal
import socket
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress

from comlad.v1 import training_pb2 as pb
from comlad.wire.control import PROTOCOL
from support.http2 import PREFACE, Connection, framed

__all__ = ["KINDS", "Target"]

_TRAIN = "/comlad.v1.TrainingService/Train"
_FETCH = "/comlad.v1.TrainingService/FetchDataset"
_TLS_HELLO = bytes.fromhex("160301020001000000030300")  # the first bytes of one


def _join(device: int) -> bytes:
    return framed(
        pb.TrainRequest(join=pb.Join(device_ids=[device], protocol=PROTOCOL)).SerializeToString()
    )


_READY = framed(pb.TrainRequest(ready=pb.Ready()).SerializeToString())


class Target:
    """The server that is attacked, and the device id that is used.

    Args:
        address: HOST:PORT.
        device: The id with which clients join, if they do.
        largest: The size in bytes of the largest message that gRPC accepts.
    """

    def __init__(self, address: str, device: int = 0, largest: int = 2**16) -> None:
        self.address = address
        self.device = device
        self.largest = largest
        host, _, port = address.rpartition(":")
        self.end = host, int(port)

    def joined(self, connection: Connection) -> tuple[int, pb.Round]:
        """Send Join and Ready; returns the stream and the first round."""
        stream = connection.call(_TRAIN)
        connection.write(stream, _join(self.device) + _READY)
        connection.message(stream)
        while True:
            response = pb.TrainResponse.FromString(connection.message(stream))
            if response.WhichOneof("event") == "round":
                return stream, response.round

    def request_of_dataset(self, connection: Connection) -> bytes:
        """Send Join; returns a request of the dataset that Welcome describes."""
        stream = connection.call(_TRAIN)
        connection.write(stream, _join(self.device))
        welcome = pb.TrainResponse.FromString(connection.message(stream)).welcome
        request = pb.FetchDatasetRequest(sha256=welcome.dataset_sha256, token=welcome.token)
        return framed(request.SerializeToString())


# Yields its progress since the last time; 0 before it waits.
_Kind = Callable[[Target], Iterator[int]]


def burst(target: Target) -> Iterator[int]:
    """Empty messages, as fast as they are accepted."""
    with Connection(target.address) as connection:
        stream, _ = target.joined(connection)
        while True:
            connection.write(stream, framed(b"") * 1000)
            yield 1000


def too_large(target: Target) -> Iterator[int]:
    """Messages larger than any valid reply, but not too large for gRPC."""
    with Connection(target.address) as connection:
        stream, _ = target.joined(connection)
        while True:
            connection.write(stream, framed(bytes(2**15)))
            yield 1


def too_large_for_grpc(target: Target) -> Iterator[int]:
    """The beginning of a message with a claimed length of 2 GiB."""
    with Connection(target.address) as connection:
        stream, _ = target.joined(connection)
        connection.write(stream, b"\0" + (2**31 - 1).to_bytes(4, "big"))
        yield 1
        while True:
            connection.write(stream, bytes(2**16))


def endless_chunks(target: Target) -> Iterator[int]:
    """An endless reply in chunks."""
    with Connection(target.address) as connection:
        stream, asked = target.joined(connection)
        data = bytes(2**14)

        def chunk(number: int, last: bool = False) -> bytes:
            piece = pb.Chunk(plan_id=asked.plan_id, offset=number * len(data), data=data, last=last)
            return framed(pb.TrainRequest(chunk=piece).SerializeToString())

        # Two at once, which are too large together, for several rounds: some may be over already.
        for _ in range(10):
            connection.write(stream, chunk(0) + chunk(1, last=True))
            yield 2
            response = pb.TrainResponse()
            while response.WhichOneof("event") != "round":
                response = pb.TrainResponse.FromString(connection.message(stream))
            asked = response.round
        for number in itertools.count():
            connection.write(stream, chunk(number))
            yield 1


def never_reads(target: Target) -> Iterator[int]:
    """A device that never reads, with a full flow control window."""
    with Connection(target.address, receive_buffer=4096) as connection:
        target.joined(connection)
        yield 1
        yield 0
        signal.pause()


def half_open(target: Target) -> Iterator[int]:
    """Two hundred connections with an incomplete TLS or HTTP/2 handshake, or none."""
    with ExitStack() as stack:
        peers = [stack.enter_context(socket.create_connection(target.end)) for _ in range(200)]
        for peer, opening in zip(peers, (b"", PREFACE[:10], _TLS_HELLO, PREFACE) * 50, strict=True):
            with suppress(OSError):  # one too many
                peer.sendall(opening)
            yield 1
        yield 0
        for peer in peers:
            with suppress(OSError):
                while peer.recv(2**12):  # until the server disconnects
                    pass


def garbage(target: Target) -> Iterator[int]:
    """Random bytes, with and without a valid HTTP/2 preface."""
    rng = random.Random(0)
    while True:
        for opening in (b"", PREFACE, PREFACE + bytes.fromhex("000000040000000000")):
            with socket.create_connection(target.end) as peer:
                _push(peer, opening + rng.randbytes(2**14))
                yield 1


def connects(target: Target) -> Iterator[int]:
    """Connections that are closed immediately."""
    while True:
        socket.create_connection(target.end).close()
        yield 1


def never_joins(target: Target) -> Iterator[int]:
    """Ten connections with two hundred calls each that never send a message."""
    with ExitStack() as stack:
        connections = [stack.enter_context(Connection(target.address)) for _ in range(10)]
        for connection in connections:
            for _ in range(200):
                connection.call(_TRAIN)
                yield 1
        yield 0
        for connection in connections:
            _read_on(connection)


def half_messages(target: Target) -> Iterator[int]:
    """Calls whose first message has the largest size, and lacks its last byte."""
    first = struct.pack(">BI", 0, target.largest) + bytes(target.largest - 1)
    with ExitStack() as stack:
        for _ in range(20):
            connection = stack.enter_context(Connection(target.address, patience_s=0.02))
            for _ in range(4):
                with suppress(TimeoutError):  # as much as flow control allows
                    connection.write(connection.call(_TRAIN), first)
                yield 1
        yield 0
        signal.pause()


def many_streams(target: Target) -> Iterator[int]:
    """Many concurrent calls on one connection that join as an unknown device."""
    join = _join(10**6)
    with Connection(target.address) as connection:
        while True:
            streams = [connection.call(_TRAIN) for _ in range(100)]
            for stream in streams:
                if connection.is_open(stream):
                    connection.write(stream, join)
            while any(map(connection.is_open, streams)):
                connection.read()
            yield len(streams)


def rapid_reset(target: Target) -> Iterator[int]:
    """Calls that are reset immediately (CVE-2023-44487)."""
    with Connection(target.address) as connection:
        while True:
            connection.send(connection.calls_reset(_TRAIN, 100))
            yield 100


def pings(target: Target) -> Iterator[int]:
    """HTTP/2 pings."""
    with Connection(target.address) as connection:
        while True:
            connection.send(connection.pings(100))
            yield 100


def fetches(target: Target) -> Iterator[int]:
    """Repeated downloads of the dataset."""
    with Connection(target.address) as connection:
        ask = target.request_of_dataset(connection)
        while True:
            stream = connection.call(_FETCH)
            connection.write(stream, ask)
            connection.end(stream)
            while connection.is_open(stream):
                connection.read()
            yield 1


def fetches_unread(target: Target) -> Iterator[int]:
    """Eight concurrent downloads of the dataset that are never read."""
    with Connection(target.address, receive_buffer=4096) as connection:
        ask = target.request_of_dataset(connection)
        for _ in range(8):
            stream = connection.call(_FETCH)
            connection.write(stream, ask)
            connection.end(stream)
            yield 1
        yield 0
        signal.pause()


KINDS: dict[str, _Kind] = {
    "burst": burst,
    "too-large": too_large,
    "too-large-for-grpc": too_large_for_grpc,
    "endless-chunks": endless_chunks,
    "never-reads": never_reads,
    "half-open": half_open,
    "garbage": garbage,
    "connects": connects,
    "never-joins": never_joins,
    "half-messages": half_messages,
    "many-streams": many_streams,
    "rapid-reset": rapid_reset,
    "pings": pings,
    "fetches": fetches,
    "fetches-unread": fetches_unread,
}


def _push(peer: socket.socket, data: bytes) -> None:
    peer.settimeout(1.0)
    peer.sendall(data)
    while peer.recv(2**12):
        pass


def _read_on(connection: Connection) -> None:
    while True:
        connection.read()


def _main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("kind", choices=KINDS)
    parser.add_argument("address")
    parser.add_argument("--device", type=int, default=0)
    parser.add_argument("--largest", type=int, default=2**16)
    parser.add_argument(
        "--nice", action="store_true", help="lowest priority, for benchmarks/hostile.py"
    )
    options = parser.parse_args()
    os.nice(19 * options.nice)
    target = Target(options.address, options.device, options.largest)
    done = 0
    said = 0.0
    while True:
        try:
            for count in KINDS[options.kind](target):
                done += count
                if not count or time.monotonic() - said > 0.05:
                    said = time.monotonic()
                    print(done, flush=True)
        except OSError:  # disconnected: try again
            print(done, flush=True)
            time.sleep(0.01)


if __name__ == "__main__":
    _main()
