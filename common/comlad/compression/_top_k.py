"""Top-k sparsification."""

from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.compression._chunk_quantization import chunk_rows
from comlad.compression._float_types import FLOAT_TYPES, TWO_BYTE_TYPES, ValueType
from comlad.compression._payload import Indices, Payload
from comlad.compression._protocol import Draws, Preserved
from comlad.compression._sparsity import BaseSparsifier, check_keep
from comlad.config import require
from comlad.errors import MessageError

# Up to this length, sorting all keys is fastest.
_SHORT = 300


@dataclass(frozen=True, slots=True)
class TopK(BaseSparsifier):
    """Top-k: the k coordinates of largest magnitude (Stich et al., NeurIPS 2018, 1809.07599).

    ‖C(g) − g‖² ≤ (1 − k/Q) ‖g‖², with equality where all magnitudes are equal: α = k/Q.
    Biased, for methods with error feedback. Of equal magnitudes the lowest index is kept.
    NaN counts as the largest magnitude, so that the server sees and rejects it. The indices
    are sent in a Rice code.

    With `chunk`, each chunk of the vector keeps its share of k, rounded up or down, as in
    SparseLoCo (arXiv 2508.15706, chunks of 4,096). No layer is then left out for its small
    values, and α is the smallest fraction that a chunk keeps. The server rejects other shares.

    Args:
        keep: k, the number of coordinates kept, or a fraction of Q.
        dtype: The type in which values are sent; "float16" and "bfloat16" as in identity.
        chunk: The length of a chunk (default: the whole vector).
    """

    keep: int | float
    dtype: ValueType = "float32"
    chunk: int | None = None

    def __post_init__(self) -> None:
        check_keep(self.keep)
        require(self.chunk is None or self.chunk >= 1, "chunk", self.chunk, "must be at least 1")

    @property
    def preserves(self) -> Preserved:
        return "nothing" if self.dtype in TWO_BYTE_TYPES else "equality"

    def check(self, dimension: int) -> None:
        BaseSparsifier.check(self, dimension)
        requirement = f"must be at least one coordinate for each chunk of {self.chunk}"
        require(bool(self._chunks(dimension)[1].all()), "keep", self.keep, requirement)

    def compress(self, vector: NDArray[np.float64], draws: Draws) -> Payload:
        dimension = len(vector)
        if self.chunk is None:
            keys = -np.abs(vector)
            keys[np.isnan(keys)] = -np.inf
            indices = smallest_indices(keys, self.kept_count(dimension))
        else:
            _, counts = self._chunks(dimension)
            parts = [
                start + _largest_of_rows(rows, counts[start // self.chunk :][: len(rows)])
                for start, rows in chunk_rows(vector, self.chunk)
            ]
            indices = np.concatenate(parts)
        return self._payload(dimension, indices, vector[indices], draws)

    def read_indices(self, indices: bytes, dimension: int, mask: Indices | None) -> Indices:
        kept = BaseSparsifier.read_indices(self, indices, dimension, mask)
        if self.chunk is not None:
            bounds, counts = self._chunks(dimension)
            found = np.diff(np.searchsorted(kept, bounds))
            if (wrong := found != counts).any():
                at = wrong.argmax()
                raise MessageError(f"{found[at]} indices in chunk {at}: must be {counts[at]}")
        return kept

    def delta(self, dimension: int) -> float | None:
        return None

    def alpha(self, dimension: int) -> float:
        bounds, counts = self._chunks(dimension)
        return float((counts / np.diff(bounds)).min()) * (1 - FLOAT_TYPES[self.dtype].delta)

    def _chunks(self, dimension: int) -> tuple[Indices, NDArray[np.int64]]:
        """The first index of each chunk followed by Q, and the number that each chunk keeps."""
        length = min(self.chunk or dimension, dimension)
        bounds = np.append(np.arange(0, dimension, length), dimension)
        return bounds, np.diff(bounds * self.kept_count(dimension) // dimension)


def _largest_of_rows(rows: NDArray[Any], counts: NDArray[np.int64]) -> Indices:
    """Flat indices of the largest magnitudes of each row, ascending; of equal ones the first."""
    keys = np.abs(rows).view(f"i{rows.itemsize}")  # in the same order, with NaN above all
    most = int(counts.max())
    largest = np.sort(np.partition(keys, -most, axis=1)[:, -most:], axis=1)
    limits = largest[np.arange(len(rows)), -counts][:, None]
    chosen = keys >= limits
    if np.count_nonzero(chosen) > counts.sum():
        equal, room = keys == limits, counts - (largest > limits).sum(axis=1)
        chosen &= ~equal | (equal.cumsum(axis=1) <= room[:, None])
    return np.flatnonzero(chosen)


def smallest_indices(keys: NDArray[np.float64], count: int) -> NDArray[np.int64]:
    """Indices of the `count` smallest keys, ascending; of equal keys the first. Without NaN."""
    if len(keys) <= _SHORT:
        return np.sort(keys.argsort(kind="stable")[:count])
    threshold = np.partition(keys, count - 1)[count - 1]
    chosen = keys < threshold
    equal = np.flatnonzero(keys == threshold)
    chosen[equal[: count - np.count_nonzero(chosen)]] = True
    return np.flatnonzero(chosen)
