"""Rice coding of sparse indices, which comes close to the entropy of a random subset.

Each index is encoded as its gap g, the number of coordinates between it and the previous index.
A code starts with the w low bits of all gaps. The high bits of each gap follow in unary: g >> w
zeros, then a one. With w = 0, the code is a bitmap without trailing zeros. Every set of indices
has exactly one valid code.

The functions encode and decode many vectors at once, because calling numpy for each short vector
takes ten times as long as the arithmetic.
"""

from collections.abc import Sequence
from functools import lru_cache

import numpy as np

from comlad.compression._protocol import Indices
from comlad.errors import ErrorCode, MessageError


def encode_indices(indices: Indices, dimension: int) -> bytes:
    """The Rice code of ascending indices below Q = `dimension`."""
    return encode_rows(indices.astype(np.int64, copy=False)[None], dimension)[0]


def decode_indices(data: bytes, count: int, dimension: int) -> Indices:
    """Decode exactly `count` ascending indices below Q = `dimension`, or raise MessageError."""
    indices: Indices = decode_rows([data], count, dimension)[0]
    return indices


def encode_rows(indices: Indices, dimension: int) -> list[bytes]:
    """The Rice code of each row of `indices`, shape (n, k)."""
    rows, count = indices.shape
    if not count:
        return [b""] * rows
    width = rice_parameter(dimension, count)
    flat = indices.ravel()
    low = count * width
    size = _code_bytes(max(flat[count - 1 :: count].tolist()) + 1, count, width)
    gaps = flat - 1
    gaps[1:] -= flat[:-1]
    firsts = gaps[::count]
    firsts[...] = flat[::count]
    bits = np.zeros((rows, 8 * size), np.uint8)
    if width:
        words = gaps.astype("u1" if width <= 8 else "<u4")
        low_bits = np.unpackbits(words.view(np.uint8), bitorder="little").reshape(rows, count, -1)
        for place in range(width):
            bits[:, place:low:width] = low_bits[:, :, place]
        gaps >>= width
    # In place: the length of each unary number, then the position of its final 1 in `bits`.
    gaps += 1
    firsts += np.arange(low - 1, bits.size - 1, 8 * size)
    ends = gaps.reshape(rows, count)
    np.add.accumulate(ends, 1, out=ends)
    bits.ravel()[gaps] = 1
    # numpy's fixed-width byte strings drop trailing zero bytes, as the code requires.
    codes: list[bytes] = np.packbits(bits, bitorder="little").view(f"S{size}").tolist()
    return codes


def decode_rows(codes: Sequence[bytes], count: int, dimension: int) -> Indices:
    """Apply `decode_indices` to n codes; the result has the shape (n, `count`).

    Memory use is proportional to the size of the codes, even if `count` is much larger.
    """
    rows = len(codes)
    size = max(map(len, codes))
    width = rice_parameter(dimension, count)
    if size > (limit := max_index_bytes(dimension, count)):
        raise _error(f"expected at most {limit} bytes of indices, but got {size}", "wrong-size")
    padded = np.array(codes, f"S{size or 1}")
    if padded.tolist() != list(codes):
        raise _error("the Rice code of the indices ends with a zero byte")
    data = padded.view(np.uint8)
    bits = np.unpackbits(data, bitorder="little").reshape(rows, -1)
    low = count * width
    unary = bits[:, low:]
    (ones,) = unary.ravel().view(bool).nonzero()
    if len(ones) != rows * count:
        raise _error(f"expected {rows * count} indices, but got {len(ones)}", "wrong-size")
    indices = ones.reshape(rows, count)
    if not count:
        return indices
    if rows > 1:
        indices -= np.arange(0, unary.size, unary.shape[1])[:, None]
        # The total is also right if one code has too few indices and another has too many.
        if indices[:, 0].min() < 0 or indices[:, -1].max() >= unary.shape[1]:
            raise _error(f"expected {count} indices in every Rice code", "wrong-size")
    if width:
        # Index j is j + g_0 + … + g_j, and its 1 is at j + the sum of their high bits.
        gaps = bits[:, :low:width].astype(np.int64)
        for place in range(1, width):
            gaps |= np.left_shift(bits[:, place:low:width], place, dtype=np.int64)
        gaps[:, 1:] -= (1 << width) - 1  # the shift below also multiplies j
        indices <<= width
        indices += np.add.accumulate(gaps, axis=1, out=gaps)
    if (last := max(ones[count - 1 :: count].tolist())) >= dimension:
        raise _error(f"index {last} is out of range for a vector of {dimension} coordinates")
    return indices


@lru_cache(maxsize=256)
def max_index_bytes(dimension: int, count: int) -> int:
    """The maximum size of the Rice code of `count` indices."""
    return _code_bytes(dimension, count, rice_parameter(dimension, count))


def mean_index_bits(dimension: int, count: int) -> float:
    """The expected size of the Rice code of `count` random indices, whose gaps are geometric."""
    width = rice_parameter(dimension, count)
    return count * (width + 1 / (1 - (1 - count / dimension) ** (1 << width)))


@lru_cache(maxsize=256)
def rice_parameter(dimension: int, kept: int) -> int:
    """The number w of low bits of each gap that are sent unchanged.

    The gaps of a random subset are nearly geometric with mean Q/k − 1. The best w is then the
    largest with 2^w ln(Q/(Q − k)) ≤ 2 ln((1 + √5)/2) (Kiely, IPN Progress Report 42-159, 2004).
    Integer arithmetic gives the same result on every machine: it approximates 1/ln(Q/(Q − k)) by
    Q/k − 1/2, and the right-hand side by 26/27.
    """
    return max(0, (13 * (2 * dimension - kept) // (27 * max(kept, 1))).bit_length() - 1)


def _code_bytes(end: int, count: int, width: int) -> int:
    """An upper bound on the size of a code: the gaps of indices below `end` sum to `end` − k."""
    return (count * (1 + width) + (end - count >> width) + 7) // 8


def _error(message: str, code: ErrorCode = "invalid-value") -> MessageError:
    return MessageError(message, key="indices", code=code)
