"""A keyed count sketch (Charikar, Chen and Farach-Colton, ICALP 2002).

The sketch cuts a vector into chunks of `BUCKETS` coordinates. It multiplies each coordinate by a
random sign, rotates each chunk by a random amount, and adds up the chunks. For vectors that do not
depend on the key, squared distances change by only a few percent.
"""

from collections.abc import Iterator

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.aggregation._blocks import Floats, Matrix, Vectors
from comlad.algorithms.aggregation._interface import SharedMask
from comlad.arrays.blocks import blocks
from comlad.arrays.lazy import indices_within
from comlad.rng import keyed_generator

BUCKETS = 4096
# The matrix is read in blocks of about this many values, which stay in the cache.
_BLOCK_VALUES = 2**18


@np.errstate(over="ignore", invalid="ignore")
def sketch(vectors: Matrix, key: bytes, mask: SharedMask | None = None) -> Floats:
    """Sketch each row, shape (n, min(Q, `BUCKETS`)). Rows that are short enough stay unchanged.

    Args:
        vectors: The matrix, shape (n, Q); with a mask, only the mask's columns of that matrix.
        key: 16 bytes. Whoever knows them can construct a large vector whose sketch is zero.
        mask: The positions of the columns, so that sketches agree between rounds.
    """
    dimension = vectors.shape[1] if mask is None else mask.dimension
    if dimension <= BUCKETS:
        return _dense_block(vectors, slice(0, dimension), mask).astype(np.float64)

    rng = keyed_generator(key)
    unwrapped = np.zeros((len(vectors), 2 * BUCKETS))
    for chunk in _chunks(vectors, dimension, mask):
        width = chunk.shape[1]
        bits = np.unpackbits(np.frombuffer(rng.bytes(BUCKETS // 8), np.uint8), count=width)
        signs: NDArray[np.floating] = 2 * bits.astype(chunk.dtype) - 1
        shift = rng.integers(BUCKETS)
        unwrapped[:, shift : shift + width] += chunk * signs
    return unwrapped[:, :BUCKETS] + unwrapped[:, BUCKETS:]


def _chunks(vectors: Matrix, dimension: int, mask: SharedMask | None) -> Iterator[Vectors]:
    for columns in blocks(dimension, _BLOCK_VALUES // len(vectors), multiple_of=BUCKETS):
        block = _dense_block(vectors, columns, mask)
        for chunk in blocks(block.shape[1], BUCKETS):
            yield block[:, chunk]


def _dense_block(vectors: Matrix, columns: slice, mask: SharedMask | None) -> Vectors:
    """A range of the model's coordinates, with zeros outside the mask."""
    if mask is None:
        return vectors[:, columns]
    inside = indices_within(mask.columns, columns)
    block = np.zeros((len(vectors), columns.stop - columns.start), vectors.dtype)
    block[:, mask.columns[inside] - columns.start] = vectors[:, inside]
    return block
