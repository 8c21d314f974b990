"""The wire format of quantized values: float64 scales, followed by a short code for each value.

Codes are packed without padding, lowest bit first. Unused bits must be 0 and −0 is not allowed, so
every payload has exactly one valid encoding. Callers check the number of bytes before unpacking.
"""

import struct
from math import copysign, isfinite
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.compression._payload import Buffer, malformed, not_finite


def pack_scales(*scales: float) -> bytes:
    return struct.pack(f"<{len(scales)}d", *scales)


def unpack_scale(data: Buffer, name: str, least: float = 0) -> float:
    """Read a scale from the first 8 bytes; it must be finite and at least `least`."""
    scale: float = struct.unpack_from("<d", data)[0]
    if not isfinite(scale):
        raise not_finite(name, scale)
    if scale < least:
        raise malformed(f"{name} must be at least {least}, but is {scale}")
    if scale == 0 and copysign(1, scale) < 0:
        raise malformed(f"{name} must not be negative zero")
    return scale


def pack_bits(bits: NDArray[Any]) -> bytes:
    """Pack one bit per element: 1 if the element is non-zero."""
    return np.packbits(bits, bitorder="little").tobytes()


def unpack_bits(data: Buffer, count: int) -> NDArray[np.uint8]:
    """Unpack `count` bits; the unused bits must be 0."""
    require_zero_padding(data, count)
    return np.unpackbits(np.frombuffer(data, np.uint8), count=count, bitorder="little")


def pack_codes(codes: NDArray[Any], width: int) -> bytes:
    """Pack `width` bits per code; the codes must be below 2^width."""
    bits = np.empty((len(codes), width), np.uint8)
    for place in range(width):
        bits[:, place] = codes >> place & 1
    return pack_bits(bits)


def unpack_codes(data: Buffer, count: int, width: int) -> NDArray[np.uint32]:
    """Unpack `count` codes of `width` bits; the unused bits must be 0."""
    bits = unpack_bits(data, count * width).reshape(count, width)
    codes = np.zeros(count, np.uint32)
    for place in range(width):  # four times as fast as np.packbits on such short rows
        codes |= bits[:, place].astype(np.uint32) << np.uint32(place)
    return codes


def largest_magnitude(codes: NDArray[Any], width: int) -> int:
    """The largest magnitude of codes whose top bit is the sign; raises MessageError for −0."""
    sign = 1 << width - 1
    if (codes == sign).any():
        raise malformed("a value is encoded as negative zero")
    return int((codes & sign - 1).max())


def require_zeros(codes: NDArray[Any], condition: str) -> None:
    """Raise MessageError unless all codes are 0; for scales that allow only one value."""
    if codes.any():
        raise malformed(f"all codes must be 0 when {condition}")


def require_zero_padding(data: Buffer, used_bits: int) -> None:
    """Raise MessageError unless the unused bits of the last byte are 0."""
    if used_bits % 8 and data[-1] >> used_bits % 8:
        raise malformed("the unused bits of the last byte must be 0")
