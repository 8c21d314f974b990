"""The Rice code of the indices of a sparse vector, close to the entropy of a random subset.

An index is encoded as the number g of coordinates between it and the one before. First come the w
low bits of all numbers, then their other bits, each number in unary: as many 0s, and a 1. With
w = 0 that is a bitmap without its last 0s. Indices have one valid encoding; others are rejected.
"""

from functools import lru_cache

import numpy as np

from comlad.compression._packing import pack_bits
from comlad.compression._payload import Indices
from comlad.errors import MessageError

# Up to this many indices a code is made of one long integer.
_FEW = 48


def encode_indices(indices: Indices, dimension: int) -> bytes:
    """The Rice code of ascending indices below Q = `dimension`."""
    count = len(indices)
    width = rice_parameter(dimension, count)
    if count <= _FEW:
        return _encode_few(indices.tolist(), width)
    gaps, low = indices - 1, count * width
    gaps[0] += 1
    gaps[1:] -= indices[:-1]
    lowest = gaps.astype("u1" if width <= 8 else "u4")
    # In place, from the lengths of the unary numbers to where each ends.
    gaps >>= width
    gaps[1:] += 1
    ends = np.add.accumulate(gaps, out=gaps)
    bits = np.zeros(low + ends[-1] + 1, np.uint8)
    bits[low:][ends] = 1
    for place in range(width):
        bits[place:low:width] = lowest >> place & 1
    return pack_bits(bits)


def _encode_few(indices: list[int], width: int) -> bytes:
    """The same code as one long integer; faster than arrays for few indices."""
    code, place, end, first = 0, 0, len(indices) * width, 0
    low_bits = (1 << width) - 1
    for index in indices:
        number = index - first
        end += number >> width
        code |= 1 << end | (number & low_bits) << place
        first, place, end = index + 1, place + width, end + 1
    return code.to_bytes(-(-end // 8), "little")


def decode_indices(data: bytes, count: int, dimension: int) -> Indices:
    """Decode exactly `count` ascending indices below Q = `dimension`.

    Needs memory in proportion to `data`.

    Raises:
        MessageError: There are more or fewer, one is too large, or the encoding is not valid.
    """
    width = rice_parameter(dimension, count)
    low = count * width
    if len(data) > (most := max_index_bytes(dimension, count)):
        raise MessageError(f"{len(data)} bytes of indices: must be at most {most}")
    if data.endswith(b"\0"):
        raise MessageError("0 as the last byte of a Rice code: must end with its last 1")
    bits = np.unpackbits(np.frombuffer(data, np.uint8), bitorder="little")
    (indices,) = bits[low:].view(bool).nonzero()
    if len(indices) != count:
        raise MessageError(f"{len(indices)} indices in a Rice code: must be {count}")
    if width:
        # Index j is j + g_0 + … + g_j, and its 1 is at j + the sum of their high bits.
        numbers = bits[:low:width].astype(np.int64)
        for place in range(1, width):
            numbers |= np.left_shift(bits[place:low:width], place, dtype=np.int64)
        numbers[1:] -= (1 << width) - 1  # the shift multiplies j, too
        indices <<= width
        indices += np.add.accumulate(numbers, out=numbers)
    if count and indices[-1] >= dimension:
        raise MessageError(f"index {indices[-1]}: must be less than the dimension {dimension}")
    return indices


@lru_cache(maxsize=256)
def max_index_bytes(dimension: int, count: int) -> int:
    """The largest size of the Rice code of `count` indices: the numbers g sum to at most Q − k."""
    width = rice_parameter(dimension, count)
    return (count * (1 + width) + (dimension - count >> width) + 7) // 8


def mean_index_bits(dimension: int, count: int) -> float:
    """The expected size of the Rice code of `count` random indices, whose gaps are geometric."""
    width = rice_parameter(dimension, count)
    return count * (width + 1 / (1 - (1 - count / dimension) ** (1 << width)))


@lru_cache(maxsize=256)  # called several times per vector, mostly with the same arguments
def rice_parameter(dimension: int, kept: int) -> int:
    """Number w of low bits of each gap that the Rice code sends unchanged.

    The gaps of a random subset, minus 1, are nearly geometric with mean Q/k − 1, for which
    the best w is the largest with 2^w ln(Q/(Q − k)) ≤ 2 ln((1 + √5)/2) (Kiely, IPN
    Progress Report 42-159, 2004). Computed in integers, so that every machine gets the
    same: 1/ln(Q/(Q − k)) is nearly Q/k − 1/2, and the right-hand side 26/27.
    """
    return max(0, (13 * (2 * dimension - kept) // (27 * max(kept, 1))).bit_length() - 1)
