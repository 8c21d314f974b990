"""Itemize the bytes that gRPC, HTTP/2 and the lower layers add to the messages."""

import math
from collections.abc import Mapping

from msgspec import Struct
from msgspec.structs import replace

from comlad_server.ledger._accounts import Bytes, Direction

# By direction: the numbers of "messages", "frames" and "packets", and the "retransmitted" bytes.
Framing = Mapping[str, Mapping[str, int]]

# In bytes: the flag and length before each gRPC message (gRPC over HTTP/2, "Requests"), and the
# header of an HTTP/2 frame (RFC 9113, section 4.1).
_GRPC_PREFIX_BYTES = 5
_FRAME_HEADER_BYTES = 9
# The largest frames that the server and a device accept, by direction. Flow control may divide a
# message into more frames than its size requires.
_MAX_FRAME_BYTES = (2**14, 2**22)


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


def frame_count(direction: Direction, size: int) -> int:
    """The smallest number of HTTP/2 frames that can carry a message of `size` bytes."""
    return math.ceil((size + _GRPC_PREFIX_BYTES) / _MAX_FRAME_BYTES[direction])
