"""Gradient norm thresholding."""

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._copies import mean_of_first
from comlad.aggregation._distances import norms
from comlad.aggregation._protocol import Context, checked_count, unmet
from comlad.config import require


@dataclass(frozen=True, slots=True)
class NormThresholding:
    """The mean of the ⌈(1 − β)n⌉ vectors with the smallest norms (Ghosh et al., 2019).

    Ghosh, Maity, Kadhe, Mazumdar and Ramchandran, "Communication-Efficient and
    Byzantine-Robust Distributed Learning" (arXiv 1911.09721). The norm is that of the decoded
    vector, as a Byzantine device could report any norm of its uncompressed gradient. Ties are
    broken at random.

    The paper assumes β ≥ f/n. LAD (Com-TGN in Section VII) takes 0.2 although f/N is 0.3
    there. It has no κ: a Byzantine vector as long as the longest honest one is averaged,
    whatever its direction.

    Args:
        beta: β, the fraction of the vectors that is dropped; default: f/n.
    """

    beta: float | None = None

    uses_weights: ClassVar[bool] = True

    def __post_init__(self) -> None:
        if self.beta is not None:
            right = "must be at least 0 and less than 1: the fraction that is dropped"
            require(0 <= self.beta < 1, "beta", self.beta, right)

    def kept_count(self, n: int, f: int) -> int:
        """How many of n vectors are averaged, if f of them may be Byzantine."""
        if self.beta is None:
            return n - f
        return max(math.ceil((1 - self.beta) * n - 1e-9), 1)  # (1 - 0.7) * 10 is above 3

    def removed_count(self, n: int, f: int) -> int:
        return n - self.kept_count(n, f)

    def shortfall(self, n: int, f: int) -> str | None:
        if n < 1:
            return unmet(self, "n ≥ 1", n, f)
        return None if f >= 0 and self.kept_count(n, f) >= 1 else unmet(self, "n > f", n, f)

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        n = checked_count(self, vectors, context)
        order = context.rng.permutation(len(vectors))
        count = self.kept_count(n, context.f)
        shortest = np.argsort(norms(vectors)[order], kind="stable")
        return mean_of_first(vectors, order[shortest], context.weights, count)
