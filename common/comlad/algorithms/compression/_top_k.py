"""The top-k sparsifier, over the whole vector or in chunks.

This module selects the coordinates, and `_sparse_encoding.py` turns them into bytes.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.compression._chunk_quantization import chunk_rows
from comlad.algorithms.compression._float_types import FLOAT_TYPES, TWO_BYTE_TYPES, ValueType
from comlad.algorithms.compression._interface import (
    CompressorCapabilities,
    Draws,
    Indices,
    Masks,
    Preserved,
    scaled_floor,
)
from comlad.algorithms.compression._intervals import Intervals, magnitude_intervals
from comlad.algorithms.compression._sparse_encoding import BaseSparsifier, Vectors, as_matrix
from comlad.arrays.blocks import blocks
from comlad.config.checks import require
from comlad.config.fields import PositiveInt
from comlad.errors import MessageError

# Constants, because the server reads the capabilities for every reply.
_WHOLE_TOP_K = CompressorCapabilities(
    reads_index_batches=True, keeps_largest=True, checks_intervals=True, tolerates_rounding=True
)
_CHUNKED_TOP_K = replace(_WHOLE_TOP_K, lazy_input=True)


@dataclass(frozen=True, slots=True)
class TopK(BaseSparsifier):
    """Top-k: the k coordinates of largest magnitude (Stich et al., NeurIPS 2018, 1809.07599).

    ‖C(g) − g‖² ≤ (1 − k/Q) ‖g‖², with equality if all magnitudes are equal, so α = k/Q.
    Biased; needs error feedback. Ties go to the lowest index. NaN counts as the largest
    magnitude, so that the server sees and rejects it. The indices are sent Rice-coded.

    With `chunk`, each chunk of the vector keeps its share of k, rounded up or down, as in
    SparseLoCo (arXiv 2508.15706, chunks of 4,096). Chunking ensures that layers with small values
    are updated too. α is the smallest fraction that any chunk keeps. The server rejects an update
    with the wrong number of indices in any chunk.

    Args:
        keep: k, the number of coordinates to keep, or a fraction of Q.
        dtype: The float type in which values are sent; see identity.
        chunk: The number of coordinates per chunk (default: the whole vector).
    """

    keep: int | float
    dtype: ValueType = "float32"
    chunk: PositiveInt | None = None

    @property
    def capabilities(self) -> CompressorCapabilities:  # type: ignore[override]
        return _WHOLE_TOP_K if self.chunk is None else _CHUNKED_TOP_K

    @property
    def preserves(self) -> Preserved:
        return "nothing" if self.dtype in TWO_BYTE_TYPES else "equality"

    def check(self, dimension: int) -> None:
        BaseSparsifier.check(self, dimension)
        requirement = f"must leave at least one coordinate per chunk of {self.chunk}"
        require(self._smallest_kept_fraction(dimension) > 0, "keep", self.keep, requirement)

    def _select(self, vectors: Vectors, draws: Sequence[Draws], lazy: bool) -> Iterable[Indices]:
        n = len(vectors)
        dimension = len(vectors[0])
        if self.chunk is not None:
            _, counts = self._chunk_layout(dimension)
            return [_largest_of_chunks(vector, self.chunk, counts) for vector in vectors]

        counts = np.full(n, self.kept_count(dimension))
        flat_indices = _largest_of_rows(as_matrix(vectors), counts)
        row_starts = dimension * np.arange(n)
        indices = flat_indices.reshape(n, -1) - row_starts[:, None]  # shape (n, k)
        return list(indices)

    def read_indices_batch(self, codes: Sequence[bytes], dimension: int, masks: Masks) -> list[Any]:
        rows = BaseSparsifier.read_indices_batch(self, codes, dimension, masks)
        if self.chunk is None:
            return rows

        boundaries, expected = self._chunk_layout(dimension)
        for indices in rows:
            counts = np.diff(np.searchsorted(indices, boundaries))
            is_wrong = counts != expected
            if is_wrong.any():
                chunk = is_wrong.argmax()
                message = (
                    f"expected {expected[chunk]} indices in chunk {chunk}, but got {counts[chunk]}"
                )
                raise MessageError(message, key="indices")
        return rows

    def kept_intervals(
        self, intervals: Intervals, indices: Indices, draws: Draws
    ) -> Intervals | None:
        dimension = intervals.shape[1]
        chunk = min(self.chunk or dimension, dimension)
        lower, upper = magnitude_intervals(intervals)
        lower[indices] = 0
        largest_omitted = np.maximum.reduceat(lower, np.arange(0, dimension, chunk))
        is_certainly_smaller = upper[indices] < largest_omitted[indices // chunk]
        return None if is_certainly_smaller.any() else intervals[:, indices]

    def alpha(self, dimension: int) -> float:
        return self._smallest_kept_fraction(dimension) * (1 - FLOAT_TYPES[self.dtype].delta)

    def _smallest_kept_fraction(self, dimension: int) -> float:
        """The fraction that the first chunk keeps. No chunk keeps less, as it rounds down."""
        chunk_length = min(self.chunk or dimension, dimension)
        kept = chunk_length * self.kept_count(dimension) // dimension
        return kept / chunk_length

    def _chunk_layout(self, dimension: int) -> tuple[Indices, NDArray[np.int64]]:
        """Return the chunk boundaries from 0 to Q, and the number of kept coordinates per chunk."""
        chunk_length = min(self.chunk or dimension, dimension)
        boundaries = np.append(np.arange(0, dimension, chunk_length), dimension)
        kept_before_boundary = scaled_floor(boundaries, self.kept_count(dimension), dimension)
        return boundaries, np.diff(kept_before_boundary)


def _largest_of_chunks(vector: NDArray[Any], chunk: int, counts: NDArray[np.int64]) -> Indices:
    """Return the ascending indices of the `counts[i]` largest magnitudes in each chunk i."""
    indices = []
    for start, rows in chunk_rows(vector, chunk):
        first_chunk = start // chunk
        block_counts = counts[first_chunk : first_chunk + len(rows)]
        indices.append(start + _largest_of_rows(rows, block_counts))
    return np.concatenate(indices)


def _largest_of_rows(rows: NDArray[Any], counts: NDArray[np.int64]) -> Indices:
    """Find the `counts[i]` largest magnitudes in each row i; ties go to the lowest index.

    The result holds ascending indices into the flattened matrix.
    """
    # Viewed as integers, non-negative floats keep their order, and NaN is larger than all of them.
    keys = np.abs(rows).view(f"i{rows.itemsize}")
    max_count = int(counts.max())
    keys.partition(-max_count, axis=1)  # in place, because a row can be as large as the model
    largest = np.sort(keys[:, -max_count:], axis=1)
    np.abs(rows, out=keys.view(rows.dtype))  # restores the order
    # The threshold of row i is its `counts[i]`-th largest key.
    thresholds = largest[np.arange(len(rows)), -counts]
    thresholds = thresholds[:, None]

    is_chosen = keys >= thresholds
    # If several keys equal a threshold, keep only as many of them as the row has places for.
    if np.count_nonzero(is_chosen) > counts.sum():
        places_for_ties = counts - (largest > thresholds).sum(axis=1)
        for block in blocks(rows.shape[1]):
            is_tied = keys[:, block] == thresholds
            tie_counts = is_tied.cumsum(axis=1)
            is_chosen[:, block] &= ~is_tied | (tie_counts <= places_for_ties[:, None])
            places_for_ties -= tie_counts[:, -1]
    return np.flatnonzero(is_chosen)
