"""The bytes of quantized values: scales as float64, then a code of a few bits for each value.

Codes are packed without gaps, the lowest bit first. Unused bits must be 0 and zero has no sign, so
that scales and codes have one valid encoding. Callers check the number of bytes before they unpack.
"""

import struct
from math import copysign, isfinite
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.compression._payload import Buffer
from comlad.errors import MessageError


def pack_scales(*scales: float) -> bytes:
    """8 bytes per scale."""
    return struct.pack(f"<{len(scales)}d", *scales)


def unpack_scale(data: Buffer, name: str, least: float = 0) -> float:
    """The scale in the first 8 bytes; raises MessageError unless finite and at least `least`."""
    scale: float = struct.unpack_from("<d", data)[0]
    if not isfinite(scale):
        raise MessageError(f"{scale} as {name}: must be finite")
    if scale < least:
        raise MessageError(f"{scale} as {name}: must be at least {least}")
    if scale == 0 and copysign(1, scale) < 0:
        raise MessageError(f"-0 as {name}: zero must have no sign")
    return scale


def pack_bits(bits: NDArray[Any]) -> bytes:
    """One bit per element, 1 unless it is 0."""
    return np.packbits(bits, bitorder="little").tobytes()


def unpack_bits(data: Buffer, count: int) -> NDArray[np.uint8]:
    """`count` bits; raises MessageError if an unused one is not 0."""
    if count % 8 and data[-1] >> count % 8:
        raise MessageError("unused bits in the last byte: must be 0")
    return np.unpackbits(np.frombuffer(data, np.uint8), count=count, bitorder="little")


def pack_codes(codes: NDArray[Any], width: int) -> bytes:
    """`width` bits per code; the codes must be below 2^width."""
    bits = np.empty((len(codes), width), np.uint8)
    for place in range(width):
        bits[:, place] = codes >> place & 1
    return pack_bits(bits)


def unpack_codes(data: Buffer, count: int, width: int) -> NDArray[np.uint32]:
    """`count` codes of `width` bits; raises MessageError if an unused bit is not 0."""
    bits = unpack_bits(data, count * width).reshape(count, width)
    codes = np.zeros(count, np.uint32)
    for place in range(width):  # four times as fast as np.packbits on such short rows
        codes |= bits[:, place].astype(np.uint32) << np.uint32(place)
    return codes


def largest_magnitude(codes: NDArray[Any], width: int) -> int:
    """The largest code without its sign, the highest of `width` bits; MessageError for −0."""
    sign = 1 << width - 1
    if (codes == sign).any():
        raise MessageError("-0 as a code: zero must have no sign")
    return int((codes & sign - 1).max())


def require_zeros(codes: NDArray[Any], where: str) -> None:
    """Raise MessageError unless all codes are 0, since the scales leave only one value."""
    if codes.any():
        raise MessageError(f"codes that are not 0 where {where}: must be 0")
