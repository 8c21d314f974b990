"""MoNNA, nearest-neighbor averaging around a trusted device."""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._copies import mean_of_first
from comlad.aggregation._distances import squared_distances_to
from comlad.aggregation._protocol import Context, NeedsHonestMajority, checked_count, require_enough
from comlad.config import require
from comlad.errors import ConfigError

MERGED_VECTORS = "a trusted device cannot be combined with a pre-aggregator that merges vectors"


@dataclass(frozen=True, slots=True)
class MoNNA(NeedsHonestMajority):
    """The mean of the n − f vectors nearest to a trusted vector (Farhadkhani et al., ICML 2023).

    "Robust Collaborative Learning with Linear Gradient Overhead", where each node trusts itself.
    The trusted vector is one of the n − f. Ties are broken at random.

    Requires n > 2f. A round without the trusted device's vector is skipped.

    It has no κ, because κ must hold for every set of n − f vectors. If the trusted vector x_t is
    honest, then ‖aggregate − x̄‖² ≤ 4f · V, where V is the mean of ‖x_i − x̄‖² over the honest
    vectors. Proof: k ≤ f Byzantine vectors replace k honest x_j and are no farther from x_t. So
    (n − f)‖aggregate − x̄‖ ≤ 2 Σ‖x_j − x_t‖, summed over the replaced vectors. This is at most 2√(k
    Σ‖x_j − x_t‖²), summed over all honest vectors, and
    Σ‖x_j − x_t‖² = (n − f)(V + ‖x_t − x̄‖²) ≤ (n − f)²V.

    Args:
        trusted: The ID of a device that is known to be honest.
    """

    trusted: int

    uses_weights: ClassVar[bool] = True

    def __post_init__(self) -> None:
        require(self.trusted >= 0, "trusted", self.trusted, "must be a device ID")

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        n = checked_count(self, vectors, context)
        order = context.rng.permutation(len(vectors))
        trusted = vectors[self._row(context.devices)]
        nearest = np.argsort(squared_distances_to(vectors, trusted)[order], kind="stable")
        return mean_of_first(vectors, order[nearest], context.weights, n - context.f)

    def _row(self, devices: tuple[int, ...] | None) -> int:
        if devices is None:
            raise ConfigError(MERGED_VECTORS, key="trusted", code="conflict")
        if self.trusted not in devices:
            require_enough(f"there is no vector from the trusted device {self.trusted}")
        return devices.index(self.trusted)
