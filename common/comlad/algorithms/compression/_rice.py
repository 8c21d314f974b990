"""Rice coding of sparse indices, which comes close to the entropy of a random subset.

A code describes k ascending indices into a vector of dimension Q. Each index is encoded as its gap
g, the number of coordinates between it and the previous index. A code starts with the w low bits of
all gaps, where w is the `rice_parameter`. The high bits of each gap follow in unary: g >> w zeros,
then a one. With w = 0, the code is a bitmap without trailing zeros. Every set of indices has
exactly one valid code.

The functions encode and decode many vectors at once, because calling numpy for each short vector
takes ten times as long as the arithmetic.
"""

from collections.abc import Sequence
from functools import lru_cache
from math import ceil

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.compression._interface import Indices
from comlad.errors import ErrorCode, MessageError

_MAX_STRING_BYTES = 2**31 - 1  # numpy's limit for the length of a byte string


def encode_indices(indices: Indices, dimension: int) -> bytes:
    """The Rice code of ascending indices below Q = `dimension`."""
    single_row = indices.astype(np.int64, copy=False)[None]
    return encode_rows(single_row, dimension)[0]


def decode_indices(data: bytes, count: int, dimension: int) -> Indices:
    """Decode exactly `count` ascending indices below Q = `dimension`, or raise MessageError."""
    indices: Indices = decode_rows([data], count, dimension)[0]
    return indices


def encode_rows(indices: Indices, dimension: int) -> list[bytes]:
    """The Rice code of each row of `indices`, shape (n, k)."""
    rows, count = indices.shape
    if count == 0:
        return [b""] * rows

    # The rows are processed as one flat array, in which `[::count]` selects the start of each row.
    flat = indices.ravel()
    gaps = flat - 1
    gaps[1:] -= flat[:-1]
    gaps[::count] = flat[::count]  # the first gap of a row is its first index

    width = rice_parameter(dimension, count)
    unary_start = count * width
    last_indices = flat[count - 1 :: count]
    largest_index = max(last_indices.tolist())
    row_bytes = _code_bytes(largest_index + 1, count, width)
    bits = np.zeros((rows, 8 * row_bytes), np.uint8)
    # Write the low bits of all gaps. Only their high bits then remain in `gaps`.
    if width > 0:
        words = gaps.astype(np.min_scalar_type(2**width - 1).newbyteorder("<"))
        gap_bits = np.unpackbits(words.view(np.uint8), bitorder="little").reshape(rows, count, -1)
        for bit in range(width):
            bits[:, bit:unary_start:width] = gap_bits[:, :, bit]
        gaps >>= width

    # Write the high bits in unary, which only requires setting the final 1 of each number. A unary
    # number takes one bit more than its value. The running sum of these lengths, starting just
    # before the row's unary part, is therefore the position of each 1 in the flattened `bits`.
    positions = gaps  # computed in place
    positions += 1
    positions[::count] += np.arange(unary_start - 1, bits.size - 1, 8 * row_bytes)
    positions_by_row = positions.reshape(rows, count)
    np.add.accumulate(positions_by_row, axis=1, out=positions_by_row)
    bits.ravel()[positions] = 1

    packed = np.packbits(bits, bitorder="little")
    if row_bytes > _MAX_STRING_BYTES:
        return [row.tobytes().rstrip(b"\0") for row in packed.reshape(rows, -1)]
    # numpy's fixed-width byte strings drop trailing zero bytes, as the code requires.
    codes: list[bytes] = packed.view(f"S{row_bytes}").tolist()
    return codes


def decode_rows(codes: Sequence[bytes], count: int, dimension: int) -> Indices:
    """Decode n Rice codes of `count` indices each into an array of shape (n, `count`).

    Memory use is proportional to the size of the codes, even if `count` is much larger.

    Raises:
        MessageError: A code is malformed, has the wrong number of indices, or has an index that is
            not below `dimension`.
    """
    bits = _to_bit_rows(codes, max_bytes=max_index_bytes(dimension, count))
    width = rice_parameter(dimension, count)
    unary_start = count * width
    indices = _positions_of_ones(bits[:, unary_start:], count)
    if count == 0:
        return indices

    if width > 0:
        # Index number j equals j + g_0 + … + g_j. So far, `indices` holds the position of the j-th
        # 1, which is j plus the high parts of those gaps. Shift it, and add the low parts.
        low_parts = bits[:, :unary_start:width].astype(np.int64)
        for bit in range(1, width):
            low_parts |= np.left_shift(bits[:, bit:unary_start:width], bit, dtype=np.int64)
        # The shift turns j into j · 2^w. Subtracting 2^w − 1 once per gap turns it back into j.
        low_parts[:, 1:] -= (1 << width) - 1
        indices <<= width
        indices += np.add.accumulate(low_parts, axis=1, out=low_parts)

    largest = max(indices[:, -1].tolist())
    if largest >= dimension:
        raise _indices_error(
            f"index {largest} is out of range for a vector of {dimension} coordinates"
        )
    return indices


def _to_bit_rows(codes: Sequence[bytes], max_bytes: int) -> NDArray[np.uint8]:
    """The bits of each code as a row, padded with zeros to the longest code."""
    size = max(map(len, codes))
    if size > max_bytes:
        raise _indices_error(
            f"expected at most {max_bytes} bytes of indices, but got {size}", "wrong-size"
        )

    if any(code.endswith(b"\0") for code in codes):
        raise _indices_error("the Rice code of the indices ends with a zero byte")
    padded = np.frombuffer(b"".join([code.ljust(size, b"\0") for code in codes]), np.uint8)
    return np.unpackbits(padded, bitorder="little").reshape(len(codes), -1)


def _positions_of_ones(bits: NDArray[np.uint8], count: int) -> Indices:
    """Return the column indices of the ones in each row, shape (rows, `count`).

    Raises:
        MessageError: A row does not have exactly `count` ones.
    """
    rows, columns = bits.shape
    flat_positions = bits.ravel().view(bool).nonzero()[0]
    if len(flat_positions) != rows * count:
        raise _indices_error(
            f"expected {rows * count} indices, but got {len(flat_positions)}", "wrong-size"
        )

    positions = flat_positions.reshape(rows, count)
    if rows > 1 and count > 0:
        row_starts = np.arange(0, bits.size, columns)
        positions -= row_starts[:, None]
        # The total count can be right even if one code has too few indices and another has too
        # many. Some positions then lie outside their row.
        if positions[:, 0].min() < 0 or positions[:, -1].max() >= columns:
            raise _indices_error(f"expected {count} indices in every Rice code", "wrong-size")
    return positions  # type: ignore[no-any-return]


@lru_cache(maxsize=256)
def max_index_bytes(dimension: int, count: int) -> int:
    """Return the maximum number of bytes in the Rice code of `count` indices."""
    return _code_bytes(dimension, count, rice_parameter(dimension, count))


def mean_index_bytes(dimension: int, count: int) -> int:
    """Return the expected number of bytes in the Rice code of `count` random indices."""
    mean_bytes = ceil(mean_index_bits(dimension, count) / 8)
    return min(mean_bytes, max_index_bytes(dimension, count))


def mean_index_bits(dimension: int, count: int) -> float:
    """Return the expected number of bits in the Rice code of `count` random indices.

    The gaps are approximated by a geometric distribution.
    """
    width = rice_parameter(dimension, count)
    # The probability that a gap is at least 2^w, so that its unary part continues for another bit.
    continue_probability = (1 - count / dimension) ** (1 << width)
    unary_bits = 1 / (1 - continue_probability)
    return count * (width + unary_bits)


@lru_cache(maxsize=256)
def rice_parameter(dimension: int, kept: int) -> int:
    """The number w of low bits of each gap that are sent unchanged.

    The gaps of a random subset are nearly geometric with mean Q/k − 1. The best w is then the
    largest with 2^w ln(Q/(Q − k)) ≤ 2 ln((1 + √5)/2) (Kiely, IPN Progress Report 42-159, 2004).
    Integer arithmetic gives the same result on every machine: it approximates 1/ln(Q/(Q − k)) by
    Q/k − 1/2, and the right-hand side by 26/27.
    """
    bound = 13 * (2 * dimension - kept) // (27 * max(kept, 1))  # ⌊26/27 · (Q/k − 1/2)⌋
    return max(0, bound.bit_length() - 1)


def _code_bytes(end: int, count: int, width: int) -> int:
    """Return an upper bound on the bytes of a code for `count` indices that are all below `end`."""
    # The gaps sum to at most end − count, which limits the number of zeros in the unary part.
    max_unary_zeros = (end - count) >> width
    bit_count = count * (1 + width) + max_unary_zeros
    return (bit_count + 7) // 8


def _indices_error(message: str, code: ErrorCode = "invalid-value") -> MessageError:
    return MessageError(message, key="indices", code=code)
