"""Aggregators that compare each vector with a reference: a trusted vector, or the origin.

There are n vectors, f of which may be Byzantine. `CertifiedAggregator` defines the robustness
coefficient κ. LAD is the method of Li, Allouah, Guerraoui, Skoglund and Xiao (arXiv 2603.28780).
"""

import math
from dataclasses import dataclass
from typing import Annotated

import numpy as np

from comlad.algorithms.aggregation._blocks import Floats, Vectors
from comlad.algorithms.aggregation._copies import as_factors
from comlad.algorithms.aggregation._distances import norms, squared_distances_to
from comlad.algorithms.aggregation._interface import (
    AggregatorCapabilities,
    Component,
    Context,
    NeedsHonestMajority,
    require_enough,
)
from comlad.config.fields import MomentumFactor
from comlad.errors import ConfigError

DeviceId = Annotated[int, lambda x: x >= 0, "must be a device ID"]
MERGED_VECTORS_MESSAGE = (
    "a trusted device cannot be combined with a pre-aggregator that merges vectors"
)


@dataclass(frozen=True, slots=True)
class MoNNA(NeedsHonestMajority):
    """The mean of the n − f vectors nearest to a trusted vector (Farhadkhani et al., ICML 2023).

    "Robust Collaborative Learning with Linear Gradient Overhead". In the paper, each node trusts
    its own vector. The n − f averaged vectors include the trusted one. Ties are broken at random.

    Requires n > 2f. A round without the trusted device's vector is skipped.

    It has no robustness coefficient κ, because its guarantee requires an honest trusted vector. In
    that case, ‖aggregate − x̄‖² ≤ 4f · V, where x̄ is the honest mean and V is the mean of
    ‖x_i − x̄‖² over the honest vectors.

    Args:
        trusted: The ID of a device that is known to be honest.
    """

    trusted: DeviceId

    capabilities = AggregatorCapabilities(
        uses_weights=True, ignores_zero_columns=True, tolerates_rounding=True
    )

    def __call__(self, vectors: Vectors, context: Context) -> Floats:
        # Proof of the bound, where x_t is the trusted vector:
        # 1. k ≤ f Byzantine vectors replace k honest vectors x_j, and are no farther from x_t.
        # 2. So (n − f)‖aggregate − x̄‖ ≤ 2 Σ‖x_j − x_t‖, summed over the replaced vectors.
        # 3. By Cauchy–Schwarz, this is at most 2√(kS), with S = Σ‖x_i − x_t‖² over all honest x_i.
        # 4. S = (n − f)(V + ‖x_t − x̄‖²) ≤ (n − f)²V.
        n = self._checked_count(vectors, context)
        trusted_vector = vectors[trusted_row(self.trusted, context)]
        nearest_first = context.ascending(squared_distances_to(vectors, trusted_vector))
        return context.mean_of_first(vectors, nearest_first, count=n - context.f)


def trusted_row(trusted: int, context: Context) -> int:
    """Return the row index of the trusted device's vector.

    Raises:
        ConfigError: The vector is missing, or a pre-aggregator has merged it with others.
    """
    if context.devices is None:
        raise ConfigError(MERGED_VECTORS_MESSAGE, key="trusted", code="conflict")
    if trusted not in context.devices:
        require_enough(f"there is no vector from the trusted device {trusted}")
    return context.devices.index(trusted)


@dataclass(frozen=True, slots=True)
class NormThresholding(Component):
    """The mean of the ⌈(1 − β)n⌉ vectors with the smallest norms (Ghosh et al., 2019).

    Ghosh, Maity, Kadhe, Mazumdar and Ramchandran, "Communication-Efficient and Byzantine-Robust
    Distributed Learning", arXiv 1911.09721. The server computes each norm from the decompressed
    vector, because a Byzantine device could misreport its norm. Ties are broken at random.

    The paper assumes β ≥ f/n. The LAD paper's baseline Com-TGN uses β = 0.2 with f/n = 0.3. There
    is no robustness coefficient κ: any vector with a small enough norm is averaged.

    Args:
        beta: β, the fraction of the vectors to drop (default: f/n).
    """

    beta: MomentumFactor | None = None

    capabilities = AggregatorCapabilities(
        uses_weights=True, ignores_zero_columns=True, tolerates_rounding=True
    )

    def removed_count(self, n: int, f: int) -> int:
        if self.beta is None:
            return f
        # Subtract a margin before rounding up: in floating point, (1 - 0.7) * 10 is above 3.
        kept_count = math.ceil((1 - self.beta) * n - 1e-9)
        return n - max(kept_count, 1)

    def shortfall(self, n: int, f: int) -> str | None:
        if f >= 0 and 0 <= self.removed_count(n, f) < n:
            return None
        return self._unmet("n > f", n, f)

    def __call__(self, vectors: Vectors, context: Context) -> Floats:
        n = self._checked_count(vectors, context)
        count = n - self.removed_count(n, context.f)
        smallest_first = context.ascending(norms(vectors))
        return context.mean_of_first(vectors, smallest_first, count)


@dataclass(frozen=True, slots=True)
class FLTrust(Component):
    """A mean weighted by the cosine similarity to a trusted vector (Cao et al., NDSS 2021).

    "FLTrust: Byzantine-robust Federated Learning via Trust Bootstrapping", Algorithm 2. Every other
    vector is scaled to the norm of the trusted vector, and has the weight max(cosine, 0). If all
    weights are 0, we return the trusted vector; the paper does not cover this case.

    The paper's server trains on a root dataset of about 100 samples from all classes. Here, a
    trusted device holds that dataset, and rounds without its vector are skipped. If the server
    distributes the data, the subsets assigned to that device serve as the root dataset.

    The trusted vector sets the length of every step, so with local training, the trusted device
    should take about as many steps as the other devices. Sample counts multiply the weights of the
    other vectors; the trusted device's own count is not used.

    FLTrust needs neither f nor an honest majority: the result never has a larger norm than the
    trusted vector, and never points against it. It has no robustness coefficient κ, and an attacker
    that aligns its vector with the trusted one can still plant a backdoor.

    Args:
        trusted: The ID of the device with the root dataset.
    """

    trusted: DeviceId

    capabilities = AggregatorCapabilities(
        uses_weights=True, ignores_zero_columns=True, tolerates_rounding=True
    )

    def __call__(self, vectors: Vectors, context: Context) -> Floats:
        self._checked_count(vectors, context)
        root_row = trusted_row(self.trusted, context)
        row_norms = norms(vectors)
        # Dividing a zero vector by infinity keeps it zero. Below, indexing with None keeps each
        # divisor a float64 array, so that float32 vectors are divided in float64.
        divisors = np.where(row_norms > 0, row_norms, np.inf)
        trusted_direction = vectors[root_row] / divisors[root_row, None]

        sample_counts = as_factors(context.weights, len(vectors))
        weighted_total = 0.0
        total_trust = 0.0
        trust_scores = np.zeros(len(vectors))
        for row in np.delete(np.arange(len(vectors)), root_row):
            # Normalize first, since a product with a huge vector could overflow.
            unit_vector = vectors[row] / divisors[row, None]
            cosine = float(unit_vector @ trusted_direction)
            if cosine > 0:
                trust = cosine * float(sample_counts[row])
                weighted_total = weighted_total + trust * unit_vector
                total_trust += trust
                trust_scores[row] = trust

        if total_trust == 0:
            return context.select(root_row, vectors)
        scale = row_norms[root_row] / total_trust
        with np.errstate(over="ignore"):  # the coefficient of a tiny vector may overflow
            context.report_coefficients(scale * trust_scores / divisors)
        return np.array(weighted_total * scale, np.float64)
