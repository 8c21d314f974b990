"""Top-k sparsification."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.compression._chunk_quantization import chunk_rows
from comlad.compression._float_types import FLOAT_TYPES, TWO_BYTE_TYPES, ValueType
from comlad.compression._payload import Indices, Payload, Rows, as_matrix
from comlad.compression._protocol import Draws, Preserved
from comlad.compression._sparsity import BaseSparsifier, SecondStage
from comlad.config import PositiveInt, require
from comlad.errors import MessageError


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
    def preserves(self) -> Preserved:
        return "nothing" if self.dtype in TWO_BYTE_TYPES else "equality"

    def check(self, dimension: int) -> None:
        BaseSparsifier.check(self, dimension)
        requirement = f"must leave at least one coordinate per chunk of {self.chunk}"
        require(bool(self._chunks(dimension)[1].all()), "keep", self.keep, requirement)

    def compress(self, vector: NDArray[Any], draws: Draws) -> Payload:
        return self.compress_batch([vector], [draws])[0]

    def compress_batch(
        self,
        vectors: Sequence[NDArray[Any]],
        draws: Sequence[Draws],
        second: SecondStage | None = None,
    ) -> list[Payload]:
        n, dimension = len(vectors), len(vectors[0])
        if self.chunk is None:
            counts = np.full(n, self.kept_count(dimension))
            flat = _largest_of_rows(as_matrix(vectors), counts)
            rows = list(flat.reshape(n, -1) - dimension * np.arange(n)[:, None])
        else:
            _, counts = self._chunks(dimension)
            rows = [_largest_of_chunks(vector, self.chunk, counts) for vector in vectors]
        return self._payloads(vectors, draws, rows, second)

    def read_indices_batch(
        self, codes: Sequence[bytes], dimension: int, masks: Sequence[Any]
    ) -> Rows:
        rows = BaseSparsifier.read_indices_batch(self, codes, dimension, masks)
        if self.chunk is not None:
            bounds, counts = self._chunks(dimension)
            for kept in rows:
                found = np.diff(np.searchsorted(kept, bounds))
                if (wrong := found != counts).any():
                    at = wrong.argmax()
                    message = f"expected {counts[at]} indices in chunk {at}, but got {found[at]}"
                    raise MessageError(message, key="indices")
        return rows

    def alpha(self, dimension: int) -> float:
        bounds, counts = self._chunks(dimension)
        return float((counts / np.diff(bounds)).min()) * (1 - FLOAT_TYPES[self.dtype].delta)

    def _chunks(self, dimension: int) -> tuple[Indices, NDArray[np.int64]]:
        """The chunk boundaries from 0 to Q, and the number of coordinates kept per chunk."""
        length = min(self.chunk or dimension, dimension)
        bounds = np.append(np.arange(0, dimension, length), dimension)
        return bounds, np.diff(bounds * self.kept_count(dimension) // dimension)


def _largest_of_chunks(vector: NDArray[Any], chunk: int, counts: NDArray[np.int64]) -> Indices:
    blocks = [
        start + _largest_of_rows(rows, counts[start // chunk :][: len(rows)])
        for start, rows in chunk_rows(vector, chunk)
    ]
    return np.concatenate(blocks)


def _largest_of_rows(rows: NDArray[Any], counts: NDArray[np.int64]) -> Indices:
    """The flat indices of each row's largest magnitudes, ascending; ties go to the lowest index."""
    keys = np.abs(rows).view(f"i{rows.itemsize}")  # same order as the floats, with NaN on top
    most = int(counts.max())
    largest = np.sort(np.partition(keys, -most, axis=1)[:, -most:], axis=1)
    limits = largest[np.arange(len(rows)), -counts][:, None]
    chosen = keys >= limits
    if np.count_nonzero(chosen) > counts.sum():
        equal, room = keys == limits, counts - (largest > limits).sum(axis=1)
        chosen &= ~equal | (equal.cumsum(axis=1) <= room[:, None])
    return np.flatnonzero(chosen)
