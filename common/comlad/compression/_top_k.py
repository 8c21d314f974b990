"""Top-k sparsification."""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from comlad.compression._float_types import FLOAT_TYPES, TWO_BYTE_TYPES, ValueType
from comlad.compression._payload import Payload
from comlad.compression._protocol import Draws, Preserved
from comlad.compression._sparsity import BaseSparsifier, check_keep

# Up to this length, sorting all keys is fastest.
_SHORT = 300


@dataclass(frozen=True, slots=True)
class TopK(BaseSparsifier):
    """Top-k: the k coordinates of largest magnitude (Stich et al., NeurIPS 2018, 1809.07599).

    ‖C(g) − g‖² ≤ (1 − k/Q) ‖g‖², with equality where all magnitudes are equal: α = k/Q.
    Biased, for methods with error feedback. Of equal magnitudes the lowest index is kept.
    NaN counts as the largest magnitude, so that the server sees and rejects it. The indices
    are sent in a Rice code.

    Args:
        keep: k, the number of coordinates kept, or a fraction of Q.
        values: The type in which values are sent; "float16" and "bfloat16" as in identity.
    """

    keep: int | float
    values: ValueType = "float32"

    def __post_init__(self) -> None:
        check_keep(self.keep)

    @property
    def preserves(self) -> Preserved:
        return "nothing" if self.values in TWO_BYTE_TYPES else "equality"

    def compress(self, vector: NDArray[np.float64], draws: Draws) -> Payload:
        dimension = len(vector)
        keys = -np.abs(vector)
        keys[np.isnan(keys)] = -np.inf
        indices = smallest_indices(keys, self.kept_count(dimension))
        return self._payload(dimension, indices, vector[indices], draws)

    def delta(self, dimension: int) -> float | None:
        return None

    def alpha(self, dimension: int) -> float:
        return self.kept_count(dimension) / dimension * (1 - FLOAT_TYPES[self.values].delta)


def smallest_indices(keys: NDArray[np.float64], count: int) -> NDArray[np.int64]:
    """Indices of the `count` smallest keys, ascending; of equal keys the first. Without NaN."""
    if len(keys) <= _SHORT:
        return np.sort(keys.argsort(kind="stable")[:count])
    threshold = np.partition(keys, count - 1)[count - 1]
    chosen = keys < threshold
    equal = np.flatnonzero(keys == threshold)
    chosen[equal[: count - np.count_nonzero(chosen)]] = True
    return np.flatnonzero(chosen)
