"""Traffic accounting by direction, protocol layer and device.

A stream is the gRPC stream of one device process, identified by the ids of its devices. If it has
one device, all its bytes count for that device. Otherwise, each device's own section of a message
counts for the device, and the shared remainder counts for the stream.
"""

import math
from collections import defaultdict
from collections.abc import Hashable, Mapping, Sequence
from enum import IntEnum
from operator import itemgetter
from typing import Any, NamedTuple, Protocol, TypeVar

import numpy as np
from numpy.typing import NDArray


class Direction(IntEnum):
    UP = 0  # from a device to the server
    DOWN = 1


class Layer(IntEnum):
    """The protocol layer at which bytes are counted; each layer includes the previous one."""

    PAYLOAD = 0  # encoded vectors: values, indices, permutations
    MESSAGE = 1  # serialized protobuf messages
    TCP = 2  # the connection, from the kernel's counters: HTTP/2 and TLS included
    LINK = 3  # the packets on the wire: all headers included


class Traffic(NamedTuple):
    """The bytes and packets of a network interface, including all headers."""

    up_bytes: int
    down_bytes: int
    up_packets: int
    down_packets: int


class MessagePart(NamedTuple):
    """The section of a message that belongs to the device in one slot of the stream."""

    slot: int
    payload_bytes: int
    bytes: int


BYTE_UNITS = {"B": 1, "kB": 10**3, "MB": 10**6, "GB": 10**9, "TB": 10**12}

# By direction ("up", "down") and layer ("payload", …): a total, or a number for each device.
Bytes = Mapping[str, Mapping[str, int]]
DeviceBytes = Mapping[str, Mapping[str, list[int]]]

T = TypeVar("T")
_Stream = tuple[int, ...]

# Tuples are much faster to iterate over than enums.
_DIRECTIONS = tuple(Direction)
_LAYERS = tuple(Layer)
_LAYER_NAMES = tuple(layer.name.lower() for layer in Layer)  # in result files
# These layers come from operating system counters, which may be unavailable.
_KERNEL_LAYERS = (Layer.TCP, Layer.LINK)
# The counts that `overhead` needs. Packets are counted only at the link layer, and the
# bytes that devices claim to have retransmitted only for the uplink.
_FRAMING = ("messages", "frames", "packets", "retransmitted")
# The positions in `_FRAMING`.
_MESSAGES = 0
_FRAMES = 1
_PACKETS = 2
_RETRANSMITTED = 3

# In bytes: the flag and length before each gRPC message (gRPC over HTTP/2, "Requests"), and the
# header of an HTTP/2 frame (RFC 9113, section 4.1).
_GRPC_PREFIX_BYTES = 5
_FRAME_HEADER_BYTES = 9
# The largest frames that the server and a device accept, by direction. Flow control may divide a
# message into more frames than its size requires.
_MAX_FRAME_BYTES = (2**14, 2**22)


class MessageCounter(Protocol):
    """The `add_message` method of `ByteCount`. An implementation may defer the counting."""

    def add_message(
        self,
        direction: Direction,
        streams: Sequence[_Stream],
        size: int,
        payload: int,
        parts: Sequence[MessagePart],
        /,
    ) -> None: ...


class ByteCount:
    """The traffic of one round, or of the setup before the first round."""

    def __init__(self, devices: int) -> None:
        shape = len(_DIRECTIONS), len(_LAYERS)
        self._by_device = np.zeros((*shape, devices), np.int64)
        self._by_stream: dict[_Stream, NDArray[np.int64]] = defaultdict(
            lambda: np.zeros(shape, np.int64)
        )
        self._measured_streams: dict[Layer, set[_Stream]] = {
            layer: set() for layer in _KERNEL_LAYERS
        }
        self._incomplete_layers: set[Layer] = set()
        self._framing = [[0] * len(_FRAMING) for _ in _DIRECTIONS]

    def add(self, direction: Direction, layer: Layer, stream: _Stream, count: int) -> None:
        """Count bytes that the devices of a stream share."""
        if len(stream) == 1:
            self._by_device[direction, layer, stream[0]] += count
        else:
            self._by_stream[stream][direction, layer] += count

    def add_message(
        self,
        direction: Direction,
        streams: Sequence[_Stream],
        size: int,
        payload: int = 0,
        parts: Sequence[MessagePart] = (),
    ) -> None:
        """Count one message on each of several streams that have the same number of devices.

        Args:
            direction: The direction of the message.
            streams: The device ids of each stream.
            size: The size of the whole message in bytes.
            payload: The number of payload bytes that the devices of a stream share.
            parts: The sections of the message that belong to single devices.
        """
        frames = math.ceil((size + _GRPC_PREFIX_BYTES) / _MAX_FRAME_BYTES[direction])
        framing = self._framing[direction]
        framing[_MESSAGES] += len(streams)
        framing[_FRAMES] += len(streams) * frames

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

    def add_tcp(self, stream: _Stream, counts: tuple[int, int] | None) -> None:
        """Count a connection's (up, down) bytes. None removes the TCP layer from the whole run."""
        if counts is None:
            self._incomplete_layers.add(Layer.TCP)
            return
        self._measured_streams[Layer.TCP].add(stream)
        up, down = counts
        self.add(Direction.UP, Layer.TCP, stream, up)
        self.add(Direction.DOWN, Layer.TCP, stream, down)

    def add_link(self, devices: _Stream, traffic: Traffic | None) -> None:
        """Count a network interface's traffic. None removes the link layer from the whole run."""
        if traffic is None:
            self._incomplete_layers.add(Layer.LINK)
            return
        self._measured_streams[Layer.LINK].add(devices)
        self.add(Direction.UP, Layer.LINK, devices, traffic.up_bytes)
        self.add(Direction.DOWN, Layer.LINK, devices, traffic.down_bytes)
        self._framing[Direction.UP][_PACKETS] += traffic.up_packets
        self._framing[Direction.DOWN][_PACKETS] += traffic.down_packets

    def add_retransmitted(self, stream: _Stream, count: int) -> None:
        """Count uplink TCP bytes that only the devices could see, because they were lost."""
        self.add(Direction.UP, Layer.TCP, stream, count)
        self._framing[Direction.UP][_RETRANSMITTED] += count

    def to_json(self) -> dict[str, Any]:
        """The keys about bytes in a line of rounds.jsonl."""
        totals = self.totals()
        return {
            "bytes": totals,
            "devices": self.by_device(),
            "streams": self.by_stream(),
            "framing": self.framing() if "tcp" in totals["up"] else {},
        }

    def totals(self) -> Bytes:
        """The total of each direction and layer that was counted completely."""
        sums = self._by_device.sum(axis=2)
        for shared in self._by_stream.values():
            sums += shared
        return _by_name(self._complete_layers(), sums.tolist())

    def by_device(self) -> DeviceBytes:
        """The bytes of each device, for the layers at which no devices share a connection."""
        layers = []
        for layer in self._complete_layers():
            is_shared = any(len(stream) > 1 for stream in self._measured_streams.get(layer, ()))
            if not is_shared:
                layers.append(layer)
        counts = self._by_device[:, : max(layers) + 1]  # unused layers are slow to convert
        return _by_name(layers, counts.tolist())

    def by_stream(self) -> list[dict[str, Any]]:
        """The bytes that the devices of a stream, or of a network interface, share."""
        return [
            {"devices": list(stream), **_by_name(self._shared_layers(stream), counts.tolist())}
            for stream, counts in sorted(self._by_stream.items())
        ]

    def framing(self) -> dict[str, dict[str, int]]:
        """The number of gRPC messages, HTTP/2 frames, IP packets and retransmitted bytes."""
        up = dict(zip(_FRAMING, self._framing[Direction.UP], strict=True))
        down = dict(zip(_FRAMING, self._framing[Direction.DOWN], strict=True))
        del down["retransmitted"]
        return {"up": up, "down": down}

    def _complete_layers(self) -> list[Layer]:
        counted = {
            layer for layer in _KERNEL_LAYERS if self._measured_streams[layer]
        } - self._incomplete_layers
        return [layer for layer in _LAYERS if layer in counted or layer not in _KERNEL_LAYERS]

    def _shared_layers(self, stream: _Stream) -> list[Layer]:
        """The layers at which the devices of a stream or interface can share bytes."""
        measured = [layer for layer in _KERNEL_LAYERS if stream in self._measured_streams[layer]]
        shares_only_interface = measured == [Layer.LINK]  # such devices do not share messages
        message_layers = [] if shares_only_interface else [Layer.PAYLOAD, Layer.MESSAGE]
        layers = message_layers + measured
        return [layer for layer in layers if layer not in self._incomplete_layers]


def overhead(counts: Bytes, framing: Mapping[str, Mapping[str, int]]) -> dict[str, dict[str, Any]]:
    """The bytes that transport adds to messages, by direction and cause.

    `rest` covers call and chunk headers, HTTP/2 acknowledgments, settings, pings, TLS, incomplete
    messages and downlink retransmissions. The result is empty if TCP bytes were not counted.
    """
    result: dict[str, dict[str, Any]] = {}
    for direction, layers in counts.items():
        if "tcp" not in layers:
            continue
        framing_counts = framing[direction]
        messages = framing_counts.get("messages", 0)
        retransmitted = framing_counts.get("retransmitted", 0)
        prefix_bytes = _GRPC_PREFIX_BYTES * messages
        header_bytes = _FRAME_HEADER_BYTES * framing_counts.get("frames", 0)
        kernel_tcp_bytes = layers["tcp"] - retransmitted  # without the devices' claimed losses

        estimated = ["http2_frames", "rest"]
        causes = {
            "messages": messages,
            "grpc_prefix": prefix_bytes,
            "http2_frames": header_bytes,
            "rest": kernel_tcp_bytes - layers["message"] - prefix_bytes - header_bytes,
            "estimated": estimated,
        }
        if direction == "up":
            causes["retransmitted"] = retransmitted
        if "link" in layers:
            causes["packets"] = framing_counts.get("packets", 0)
            causes["packet_headers"] = layers["link"] - layers["tcp"]
            estimated += ["packets", "packet_headers"]
        result[direction] = causes
    return result


def total_setup_bytes(setup: Mapping[str, Mapping[str, int | None]]) -> int | None:
    """Sum the TCP bytes outside of rounds in both directions; None if they were not measured."""
    counts = [layers.get("tcp") for layers in setup.values()]
    if not counts or None in counts:
        return None
    return sum(count or 0 for count in counts)


def group_by_message_size(
    streams: Sequence[_Stream], sizes: Sequence[Hashable]
) -> Sequence[Sequence[_Stream]]:
    """Group streams with equal message sizes for `add_message`; `sizes` is indexed by device."""
    has_one_size = len(set(sizes)) == 1
    if has_one_size and len(set(map(len, streams))) == 1:  # as in most rounds
        return [streams]

    groups: dict[Hashable, list[_Stream]] = defaultdict(list)
    for stream in streams:
        device_sizes = itemgetter(*stream)(sizes)
        groups[len(stream), device_sizes].append(stream)
    return list(groups.values())


def _by_name(layers: Sequence[Layer], values: list[list[T]]) -> dict[str, dict[str, T]]:
    """Convert values that are indexed by direction and layer to dictionaries with their names."""
    up, down = values
    return {
        "up": {_LAYER_NAMES[layer]: up[layer] for layer in layers},
        "down": {_LAYER_NAMES[layer]: down[layer] for layer in layers},
    }


def readable_bytes(count: float) -> str:
    """Format a byte count with a decimal unit and three digits, such as "1.32 MB"."""
    # A value of 999.5 or more would round to 1000, so it takes the next unit.
    fitting_units = (unit for unit, size in BYTE_UNITS.items() if count < 999.5 * size)
    unit = next(fitting_units, "TB")
    if unit == "B":
        return f"{count:.0f} B"
    if count >= 999.5 * BYTE_UNITS[unit]:  # there is no larger unit
        return f"{count / BYTE_UNITS[unit]:,.0f} {unit}"
    # "#" keeps trailing zeros, as in "1.30". It also leaves a trailing point, as in "132.".
    number = f"{count / BYTE_UNITS[unit]:#.3g}".removesuffix(".")
    return f"{number} {unit}"
