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

    Ghosh, Maity, Kadhe, Mazumdar and Ramchandran, "Communication-Efficient and Byzantine-Robust
    Distributed Learning", arXiv 1911.09721. We use the norm of the decoded vector, because a
    Byzantine device could misreport the norm of its uncompressed gradient. Ties are broken at
    random.

    The paper assumes β ≥ f/n. LAD (Com-TGN in Section VII) uses β = 0.2 although its f/N is 0.3.
    There is no κ: a Byzantine vector with a small enough norm is averaged, whatever its direction.

    Args:
        beta: β, the fraction of the vectors to drop (default: f/n).
    """

    beta: float | None = None

    uses_weights: ClassVar[bool] = True

    def __post_init__(self) -> None:
        if self.beta is not None:
            require(0 <= self.beta < 1, "beta", self.beta, "must be in [0, 1)")

    def kept_count(self, n: int, f: int) -> int:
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
        ascending = np.argsort(norms(vectors)[order], kind="stable")
        return mean_of_first(vectors, order[ascending], context.weights, count)
