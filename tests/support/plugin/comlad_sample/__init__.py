"""A rule and an attack from an installed package."""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.aggregation import Context
from comlad.algorithms.attacks import View


@dataclass(frozen=True)
class Median:
    """The coordinate-wise median."""

    def shortfall(self, n: int, f: int) -> str | None:
        return None if n > 2 * f else f"the median requires more than {2 * f} vectors"

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        return np.median(vectors, axis=0)


@dataclass(frozen=True)
class Ascent:
    """The negative of the honest vector, scaled.

    Args:
        factor: The scale.
    """

    factor: float = 100.0

    def __call__(self, view: View) -> NDArray[np.float64]:
        return -self.factor * view.honest
