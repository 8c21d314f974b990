"""Collect the bytes of one round by purpose, direction, layer and device.

A stream is the gRPC stream of one device process, identified by the ids of its devices. If it has
one device, all its bytes count for that device. Otherwise, each device's own section of a message
counts for the device, and the shared remainder counts for the stream.

Messages, frames and packets are counted too, so that `overhead` can itemize the transport's bytes.
"""

import math
from collections import defaultdict
from collections.abc import Hashable, Mapping, Sequence
from functools import partial
from operator import itemgetter
from typing import NamedTuple, Protocol

import numpy as np
from msgspec import Struct
from msgspec.structs import replace
from numpy.typing import NDArray

from comlad_server.coordinator import Process
from comlad_server.ledger.accounts import (
    ATTACHED,
    DIRECTIONS,
    LAYERS,
    Account,
    Accounts,
    Bytes,
    Direction,
    Layer,
    Purpose,
    StreamBytes,
    total_of,
)

_SHAPE = (len(DIRECTIONS), len(LAYERS))
_MESSAGE_LAYERS = 2  # payload and message, which are always counted

# By direction: the numbers of "messages", "frames" and "packets", and the "retransmitted" bytes.
Framing = Mapping[str, Mapping[str, int]]

# In bytes: the flag and length before each gRPC message (gRPC over HTTP/2, "Requests"), and the
# header of an HTTP/2 frame (RFC 9113, section 4.1).
_GRPC_PREFIX_BYTES = 5
_FRAME_HEADER_BYTES = 9
# The largest frames that the server and a device accept, by direction. Flow control may divide a
# message into more frames than its size requires.
_MAX_FRAME_BYTES = (2**14, 2**22)


class MessagePart(NamedTuple):
    """The section of a message that belongs to the device in one slot of the stream."""

    slot: int
    payload_bytes: int
    bytes: int
    attached_bytes: int = 0  # the buffers and the sample count, even if devices share them


class MessageCounter(Protocol):
    """The methods of `ByteCount` that count messages."""

    def add_message(
        self,
        direction: Direction,
        streams: Sequence[Process],
        size: int,
        payload: int = 0,
        parts: Sequence[MessagePart] = (),
        *,
        purpose: Purpose = Purpose.ROUNDS,
    ) -> None: ...

    def move_upload(
        self,
        stream: Process,
        size: int,
        parts: Sequence[MessagePart],
        *,
        old: Purpose,
        new: Purpose,
    ) -> None: ...


class ByteCount:
    """The traffic of one round, or the traffic outside of rounds, for this many devices."""

    def __init__(self, devices: int) -> None:
        self._devices = devices
        self._counts: dict[Purpose, _Counts] = defaultdict(partial(_Counts, devices))
        self._up = {"messages": 0, "frames": 0, "packets": 0, "retransmitted": 0}
        self._down = {"messages": 0, "frames": 0, "packets": 0}

    def add_message(
        self,
        direction: Direction,
        streams: Sequence[Process],
        size: int,
        payload: int = 0,
        parts: Sequence[MessagePart] = (),
        *,
        purpose: Purpose = Purpose.ROUNDS,
    ) -> None:
        """Count one message on each of several streams that have the same number of devices.

        Args:
            direction: The direction of the message.
            streams: The device ids of each stream.
            size: The size of the whole message in bytes.
            payload: The number of payload bytes that the devices of a stream share.
            parts: The sections of the message that belong to single devices.
            purpose: The reason why the message was sent.
        """
        framing = self._up if direction is Direction.UP else self._down
        framing["messages"] += len(streams)
        framing["frames"] += len(streams) * _frame_count(direction, size)
        self._counts[purpose].add_message(direction, streams, size, payload, parts)

    def move_upload(
        self,
        stream: Process,
        size: int,
        parts: Sequence[MessagePart],
        *,
        old: Purpose,
        new: Purpose,
    ) -> None:
        """Change the purpose of `size` message bytes that a stream has sent, including `parts`.

        A reply is counted while it arrives, which is before the server can reject it.
        """
        negated = [
            MessagePart(part.slot, -part.payload_bytes, -part.bytes, -part.attached_bytes)
            for part in parts
        ]
        self._counts[old].add_message(Direction.UP, [stream], -size, 0, negated)
        self._counts[new].add_message(Direction.UP, [stream], size, 0, parts)

    def add_measured(
        self, layer: Layer, devices: Process, up: int, down: int, purpose: Purpose = Purpose.ROUNDS
    ) -> None:
        """Count TCP or link bytes of a connection. If `devices` is empty, they have no device."""
        counts = self._counts[purpose]
        counts.add(Direction.UP, layer, devices, up)
        counts.add(Direction.DOWN, layer, devices, down)

    def add_packets(self, *, up: int, down: int) -> None:
        """Count the packets whose bytes `add_measured` has received."""
        self._up["packets"] += up
        self._down["packets"] += down

    def add_retransmitted(self, count: int) -> None:
        """Note that this many of the uplink's TCP bytes are known only from a device's report."""
        self._up["retransmitted"] += count

    def accounts(self) -> Accounts:
        """The bytes of each purpose that has any."""
        accounts = {}
        for purpose in sorted(self._counts):
            account = self._counts[purpose].to_account()
            if account is not None:
                accounts[purpose] = account
        return accounts

    def total(self) -> Account:
        """The sum over all purposes."""
        return total_of(self.accounts(), self._devices)

    def framing(self) -> Framing:
        """The number of gRPC messages, HTTP/2 frames, IP packets and retransmitted bytes."""
        return {"up": dict(self._up), "down": dict(self._down)}


class OutgoingMessage(NamedTuple):
    """A message to one stream; see `ByteCount.add_message` for the fields."""

    stream: tuple[int, ...]
    size: int
    payload: int
    parts: Sequence[MessagePart]
    purpose: Purpose = Purpose.ROUNDS

    def add_to(self, byte_count: ByteCount) -> None:
        byte_count.add_message(
            Direction.DOWN, [self.stream], self.size, self.payload, self.parts, purpose=self.purpose
        )


class _Counts:
    """The bytes of one purpose."""

    def __init__(self, devices: int) -> None:
        self._by_device = np.zeros((*_SHAPE, devices), np.int64)
        self._attached = np.zeros((len(DIRECTIONS), devices), np.int64)
        self._by_stream: dict[Process, NDArray[np.int64]] = defaultdict(
            lambda: np.zeros(_SHAPE, np.int64)
        )

    def add(self, direction: Direction, layer: Layer, stream: Process, count: int) -> None:
        """Count bytes that the devices of a stream share."""
        if len(stream) == 1:
            self._by_device[direction, layer, stream[0]] += count
        else:
            self._by_stream[stream][direction, layer] += count

    def add_message(
        self,
        direction: Direction,
        streams: Sequence[Process],
        size: int,
        payload: int,
        parts: Sequence[MessagePart],
    ) -> None:
        for part in parts:
            if part.attached_bytes:
                devices = [stream[part.slot] for stream in streams]
                self._attached[direction, devices] += part.attached_bytes

        # Updating a single element is faster through a memoryview than through numpy.
        # Plain integers are also faster indices than enums.
        counts = self._by_device[int(direction)]
        payloads = counts[0].data  # Layer.PAYLOAD
        sizes = counts[1].data  # Layer.MESSAGE
        if len(streams[0]) == 1:  # all bytes count for the only device
            total_payload = payload + sum([part.payload_bytes for part in parts])
            for (device,) in streams:
                payloads[device] += total_payload
                sizes[device] += size
            return

        shared_size = size - sum([part.bytes for part in parts])
        for stream in streams:
            for part in parts:
                device = stream[part.slot]
                payloads[device] += part.payload_bytes
                sizes[device] += part.bytes
            self.add(direction, Layer.PAYLOAD, stream, payload)
            self.add(direction, Layer.MESSAGE, stream, shared_size)

    def to_account(self) -> Account | None:
        """The bytes as an immutable value; None if there are none."""
        sums = self._by_device.sum(axis=2)
        own_layers = _layer_count(sums.tolist())
        streams = []
        for devices, counts in sorted(self._by_stream.items()):
            if counts.any():
                sums += counts
                shared = _measured_layers(counts.tolist())
                streams.append(
                    StreamBytes(devices=list(devices), up=shared["up"], down=shared["down"])
                )
        if not sums.any():
            return None

        by_device = _by_name(self._by_device[:, :own_layers].tolist())
        for direction, attached in zip(DIRECTIONS, self._attached, strict=True):
            if attached.any():
                by_device[direction][ATTACHED] = attached.tolist()
        return Account(bytes=_measured_layers(sums.tolist()), devices=by_device, streams=streams)


def group_by_message_size(
    streams: Sequence[Process], sizes: Sequence[Hashable]
) -> Sequence[Sequence[Process]]:
    """Group streams with equal message sizes for `add_message`; `sizes` is indexed by device."""
    has_one_size = len(set(sizes)) == 1
    if has_one_size and len(set(map(len, streams))) == 1:  # as in most rounds
        return [streams]

    groups: dict[Hashable, list[Process]] = defaultdict(list)
    for stream in streams:
        device_sizes = itemgetter(*stream)(sizes)
        groups[len(stream), device_sizes].append(stream)
    return list(groups.values())


def _layer_count(counts: list[list[int]]) -> int:
    """The number of layers up to the outermost one with bytes; `counts` has shape (2, 4)."""
    up, down = counts
    count = len(LAYERS)
    while count > _MESSAGE_LAYERS and not (up[count - 1] or down[count - 1]):
        count -= 1
    return count


def _measured_layers(counts: list[list[int]]) -> dict[str, dict[str, int]]:
    count = _layer_count(counts)
    return _by_name([row[:count] for row in counts])


def _by_name[T](values: list[list[T]]) -> dict[str, dict[str, T]]:
    """Convert values that are indexed by direction and layer to dictionaries with their names."""
    up, down = values
    return {
        "up": dict(zip(LAYERS, up, strict=False)),
        "down": dict(zip(LAYERS, down, strict=False)),
    }


class Overhead(Struct, frozen=True, omit_defaults=True):
    """The bytes that transport adds to the messages of one direction, by cause."""

    messages: int  # the number of messages
    grpc_prefix: int
    http2_frames: int
    rest: int
    estimated: list[str] = []  # the names of the fields that are estimates
    retransmitted: int | None = None  # as devices report it; None for the downlink
    packets: int | None = None  # the number of packets; None unless link bytes were counted
    packet_headers: int | None = None


def overhead(counts: Bytes, framing: Framing) -> dict[str, Overhead]:
    """The overhead of each direction; empty if TCP bytes were not counted.

    `rest` covers call and chunk headers, HTTP/2 acknowledgments, settings, pings, TLS, incomplete
    messages and downlink retransmissions.
    """
    result = {}
    for direction, layers in counts.items():
        if "tcp" not in layers:
            continue
        framing_counts = framing.get(direction, {})
        messages = framing_counts.get("messages", 0)
        retransmitted = framing_counts.get("retransmitted", 0)
        prefix_bytes = _GRPC_PREFIX_BYTES * messages
        header_bytes = _FRAME_HEADER_BYTES * framing_counts.get("frames", 0)
        kernel_tcp_bytes = layers["tcp"] - retransmitted  # without the devices' claimed losses

        causes = Overhead(
            messages=messages,
            grpc_prefix=prefix_bytes,
            http2_frames=header_bytes,
            rest=kernel_tcp_bytes - layers["message"] - prefix_bytes - header_bytes,
            estimated=["http2_frames", "rest"],
            retransmitted=retransmitted if direction == "up" else None,
        )
        if "link" in layers:
            causes = replace(
                causes,
                packets=framing_counts.get("packets", 0),
                packet_headers=layers["link"] - layers["tcp"],
                estimated=[*causes.estimated, "packets", "packet_headers"],
            )
        result[direction] = causes
    return result


def _frame_count(direction: Direction, size: int) -> int:
    """The smallest number of HTTP/2 frames that can carry a message of `size` bytes."""
    return math.ceil((size + _GRPC_PREFIX_BYTES) / _MAX_FRAME_BYTES[direction])
