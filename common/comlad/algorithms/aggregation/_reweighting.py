"""Iteratively reweighted means, including the filters FABA and CAF, which set weights to zero.

Each aggregator returns a weighted mean of the n vectors x_i, f of which may be Byzantine. In this
module, `weights` are the coefficients that an algorithm computes, and `copies` are the sample
counts from `context.weights`. The `kappa` methods return the robustness coefficient κ; see
`CertifiedAggregator`. In their proofs, x̄ is the mean of the honest vectors.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from operator import itemgetter
from typing import Annotated, Literal

import numpy as np

from comlad.algorithms.aggregation._blocks import Floats, Vectors, weighted_sum
from comlad.algorithms.aggregation._coordinate_wise import Median
from comlad.algorithms.aggregation._copies import (
    as_factors,
    median_of,
    select_weights,
)
from comlad.algorithms.aggregation._distances import (
    central_row,
    finite_gram,
    median_and_squared_distances,
    norms,
    squared_distances_to,
    squared_distances_to_mean,
)
from comlad.algorithms.aggregation._interface import (
    AggregatorCapabilities,
    Context,
    NeedsHonestMajority,
)
from comlad.config.fields import PositiveFloat, PositiveInt

# The geometric median counts as exact with this many iterations. A few dozen usually suffice.
_EXACT_ITERATIONS = 1000
# The default smoothing of the geometric median, relative to the radius of the majority.
_RELATIVE_SMOOTHING = 1e-6
# The geometric median stops when no weight changes by more than this fraction.
_WEIGHT_TOLERANCE = 1e-12
# Maximum correntropy stops when the norm of a step is at most this fraction of the bandwidth.
_STEP_TOLERANCE = 1e-8
_Radius = Annotated[float, lambda x: x > 0, "must be positive"]  # infinity clips nothing


@dataclass(frozen=True, slots=True)
class GeometricMedian(NeedsHonestMajority):
    """The point with the smallest sum of distances to all vectors (RFA, Pillutla et al., 2022).

    "Robust Aggregation for Federated Learning", IEEE Transactions on Signal Processing 70,
    Algorithm 2. The smoothed Weiszfeld algorithm repeats z ← Σ α_i x_i / Σ α_i with
    α_i = 1 / max(ν, ‖z − x_i‖) until the relative change of every weight is at most 1e-12. ByzFL
    runs 3 iterations from zero with ν = 0.1.

    Requires n > 2f. Vectors whose squared norm overflows get weight 0.

    Args:
        iterations: The maximum number of iterations.
        smoothing: ν (default: 1e-6 times the radius of the smallest ball that is centered on a
            vector and contains more than half of the vectors).
        start: The initial z: the coordinate-wise "median", or "zero" as in ByzFL. From "zero",
            vectors at the origin slow down the first iterations.
    """

    iterations: PositiveInt = _EXACT_ITERATIONS
    smoothing: PositiveFloat | None = None
    start: Literal["median", "zero"] = "median"

    capabilities = AggregatorCapabilities(
        uses_weights=True, ignores_zero_columns=True, tolerates_rounding=True
    )

    def kappa(self, n: int, f: int) -> float:
        """Return κ = 4(1 + f/(n − 2f))² (Allouah et al., AISTATS 2023).

        The bound is proven for the exact geometric median. κ is therefore infinite with fewer
        iterations than the default, with a fixed ν, or with `start = "zero"`.
        """
        is_exact = (
            self.start == "median"
            and self.iterations >= _EXACT_ITERATIONS
            and self.smoothing is None
        )
        return Median().kappa(n, f) if is_exact else math.inf

    def __call__(self, vectors: Vectors, context: Context) -> Floats:
        self._checked_count(vectors, context)
        # `rows` are the vectors whose squared norm is finite; `gram` covers only those.
        rows, gram = finite_gram(vectors, context.weights)

        # Find a small ball that contains more than half of the vectors.
        center, squared_radius = central_row(gram, select_weights(context.weights, rows))
        if squared_radius == 0 and self.smoothing is None:  # most vectors are equal
            return context.select(rows[center], vectors)

        if self.start == "zero":
            distances_to_start = norms(vectors)
        else:
            _, squared_to_median = median_and_squared_distances(vectors, context.weights)
            distances_to_start = np.sqrt(squared_to_median)
        weights = self._weiszfeld_weights(
            gram,
            distances=distances_to_start[rows],
            copies=as_factors(context.weights, len(vectors))[rows],
            smoothing=self.smoothing or _RELATIVE_SMOOTHING * math.sqrt(squared_radius),
        )
        return context.combine(weights, vectors, rows)

    def _weiszfeld_weights(
        self, gram: Floats, *, distances: Floats, copies: Floats, smoothing: float
    ) -> Floats:
        """Run the Weiszfeld iterations, and return the coefficients of the final z, shape (n,).

        Args:
            gram: The Gram matrix of the vectors, shape (n, n).
            distances: The distance of each vector from the initial z, shape (n,).
            copies: The sample count of each vector, shape (n,).
            smoothing: ν, the lower limit on a distance.
        """
        weights = np.zeros(len(copies))
        for _ in range(self.iterations):
            previous = weights
            weights = copies / np.maximum(smoothing, distances)
            weights /= weights.sum()
            if (np.abs(weights - previous) <= _WEIGHT_TOLERANCE * previous).all():
                break
            # From now on, z is a weighted mean of the vectors.
            distances = np.sqrt(squared_distances_to_mean(gram, weights))
        return weights


@dataclass(frozen=True, slots=True)
class MaximumCorrentropy(NeedsHonestMajority):
    """A local maximum of Σ exp(−‖z − x_i‖² / 2σ²) (Luan, Li, Liu and Chen, TNNLS 36(1), 2025).

    "Robust federated learning: maximum correntropy aggregation against Byzantine attacks". Starting
    from the coordinate-wise median, it repeats z ← Σ k_i x_i / Σ k_i, where
    k_i = exp(−‖z − x_i‖² / 2σ²). It stops when z moves by less than 1e-8 σ. The default σ is our
    own, because we could not verify the paper's choice.

    Requires n > 2f. Vectors whose squared norm overflows get weight 0.

    Args:
        bandwidth: σ (default: the square root of the median squared distance to the coordinate-wise
            median).
        iterations: The maximum number of iterations.
    """

    bandwidth: PositiveFloat | None = None
    iterations: PositiveInt = 50

    capabilities = AggregatorCapabilities(
        uses_weights=True, ignores_zero_columns=True, tolerates_rounding=True
    )

    def __call__(self, vectors: Vectors, context: Context) -> Floats:
        self._checked_count(vectors, context)
        start, squared_distances = median_and_squared_distances(vectors, context.weights)
        if self.bandwidth is None:
            variance = median_of(squared_distances, context.weights)
        else:
            variance = self.bandwidth * self.bandwidth  # `**` would raise on overflow
        if variance == 0:  # most vectors are equal to the start
            context.report_coefficients(lambda block: Median().column_coefficients(block, context))
            return start

        rows, gram = finite_gram(vectors, context.weights)
        copies = as_factors(context.weights, len(vectors))[rows]
        weights = _kernel_weights(squared_distances[rows], variance, copies)
        for _ in range(self.iterations - 1):
            squared_distances = squared_distances_to_mean(gram, weights)
            previous = weights
            weights = _kernel_weights(squared_distances, variance, copies)
            change = weights - previous
            squared_step = change @ gram @ change  # the squared distance by which z moves
            if squared_step <= _STEP_TOLERANCE**2 * variance:
                break
        return context.combine(weights, vectors, rows)


def _kernel_weights(squared_distances: Floats, variance: float, copies: Floats) -> Floats:
    """Return the Gaussian kernel weights k_i / Σ k_j, shape (n,), where `variance` is σ²."""
    # Divide by the kernel of the nearest vector, because all k_i could underflow.
    with np.errstate(over="ignore"):
        kernel = np.exp((squared_distances.min() - squared_distances) / (2 * variance)) * copies
    return np.asarray(kernel / kernel.sum())


@dataclass(frozen=True, slots=True)
class CenteredClipping(NeedsHonestMajority):
    """The mean of vectors clipped around the previous aggregate (Karimireddy et al., ICML 2021).

    Karimireddy, He and Jaggi, "Learning from History for Byzantine Robust Optimization". It repeats
    v ← v + (1/n) Σ (x_i − v) · min(1, τ / ‖x_i − v‖) for L iterations. v starts at the previous
    aggregate, or at 0 in the first round.

    The paper sets τ in proportion to the standard deviation of the honest vectors, which the server
    does not know. A fixed τ (100 in ByzFL) suits only one gradient scale. Our own default is the
    median of ‖x_i − v‖, recomputed in each iteration. This median never exceeds the largest
    distance of an honest vector from v.

    Requires n > 2f. It has no robustness coefficient κ, because the result depends on the previous
    aggregate.

    Args:
        radius: τ, the clipping radius (default: the median distance).
        iterations: L, the number of iterations.
    """

    radius: _Radius | None = None
    iterations: PositiveInt = 3

    capabilities = AggregatorCapabilities(
        uses_previous=True, uses_weights=True, tolerates_rounding=True
    )

    def __call__(self, vectors: Vectors, context: Context) -> Floats:
        n = self._checked_count(vectors, context)
        dimension = vectors.shape[1]
        center = np.zeros(dimension) if context.previous is None else context.previous
        coefficients = np.zeros(len(vectors))  # of the vectors in v

        for _ in range(self.iterations):
            distances = np.sqrt(squared_distances_to(vectors, center))
            radius = median_of(distances, context.weights) if self.radius is None else self.radius
            factors = as_factors(context.weights, len(vectors))
            is_clipped = distances > radius
            factors[is_clipped] *= radius / distances[is_clipped]
            # The update of v, rearranged as a weighted mean of the vectors and v.
            center_weight = 1 - factors.sum() / n
            center = weighted_sum(factors / n, vectors) + center_weight * center
            coefficients = factors / n + center_weight * coefficients
        context.report_coefficients(coefficients, previous=1 - coefficients.sum())
        return center


@dataclass(frozen=True, slots=True)
class FABA(NeedsHonestMajority):
    """Remove f outliers one at a time, then average the rest (Xia et al., IJCAI 2019).

    "FABA: An Algorithm for Fast Aggregation against Byzantine Attacks in Distributed Neural
    Networks". Each step removes the vector farthest from the current mean. Ties are broken at
    random.

    Requires n > 2f.
    """

    capabilities = AggregatorCapabilities(
        uses_weights=True, ignores_zero_columns=True, tolerates_rounding=True
    )

    def kappa(self, n: int, f: int) -> float:
        """Return κ = (f(1 + 2ρ) + √f)² / (n − f), where ρ = f/(n − 2f).

        V is the mean of ‖x_i − x̄‖² over the n − f honest vectors. If no honest vector is removed,
        the aggregate is x̄. Otherwise, let x_h be the first honest vector that is removed:

        1. Just before that, all honest and b ≤ f Byzantine vectors remain. Let µ be their mean. No
           remaining vector is farther from µ than D = ‖x_h − µ‖.
        2. So ‖µ − x̄‖ ≤ b/(n − f) · D, and D ≤ ‖x_h − x̄‖ + ‖µ − x̄‖.
        3. With ‖x_h − x̄‖² ≤ (n − f)V, step 2 gives D ≤ (1 + ρ)√((n − f)V) and
           ‖µ − x̄‖ ≤ ρ√((n − f)V).
        4. In the end, k ≤ f Byzantine vectors within D of µ replace k honest vectors x_j. So
           (n − f)‖aggregate − x̄‖ ≤ kD + k‖µ − x̄‖ + Σ‖x_j − x̄‖.
        5. The last sum is at most √(k(n − f)V).
        """
        if n <= 2 * f:
            return math.inf
        return (f * (1 + 2 * f / (n - 2 * f)) + math.sqrt(f)) ** 2 / (n - f)

    def __call__(self, vectors: Vectors, context: Context) -> Floats:
        n = self._checked_count(vectors, context)
        tie_order = context.rng.permutation(len(vectors))
        # Vectors whose norms overflow are the farthest from any mean, so they are removed first.
        rows, gram = finite_gram(vectors, context.weights, tie_order)
        copies = as_factors(context.weights, len(vectors))[rows]
        count = sum(int(weight) for weight in copies.tolist())  # a float sum is inexact above 2^53

        final_count = n - context.f
        while count > final_count:
            # Recompute the mean: subtracting a huge vector would leave its rounding error behind.
            squared_distances = squared_distances_to_mean(gram, copies / count)
            # The value −1 keeps argmax away from the vectors that have been removed.
            farthest = np.argmax(np.where(copies != 0, squared_distances, -1))
            # The farthest vector stays the farthest after one of its copies is removed.
            removed = min(int(copies[farthest]), count - final_count)
            copies[farthest] -= removed
            count -= removed
        return context.combine(copies / count, vectors, rows)


@dataclass(frozen=True, slots=True)
class CAF(NeedsHonestMajority):
    """The covariance-bound-agnostic filter (Allouah, Guerraoui and Stephan, ICML 2025).

    "Towards Trustworthy Federated Learning with Untrusted Participants". Each vector x_i has a
    weight c_i, initially 1. While Σ c_i > n − 2f, each c_i is multiplied by 1 − τ_i / max τ, where
    τ_i = ⟨v, x_i − µ⟩². Here µ is the weighted mean, and v is the top eigenvector of the weighted
    covariance, with eigenvalue λ. The maximum is over the vectors with c_i > 0, so each step
    removes one vector. The aggregate is µ from the step with the lowest λ. We compute v exactly;
    ByzFL runs one power iteration from a random vector.

    Requires n > 2f. Vectors whose squared norm overflows start with weight 0.
    """

    capabilities = AggregatorCapabilities(
        uses_weights=True, ignores_zero_columns=True, tolerates_rounding=True
    )

    def kappa(self, n: int, f: int) -> float:
        """Return κ = 2f/(n − 3f) · (1 + √(2(1 + ρ)))² with ρ = f/(n − 2f); infinite if n ≤ 3f.

        λ_H is the top eigenvalue of the honest vectors' covariance; it is at most their variance.

        1. An iteration removes weight from each vector in proportion to c_i τ_i. If every iteration
           removed more Byzantine than honest weight, less than 2f would be removed in total, and
           the loop would never end.
        2. So consider the first iteration in which the honest terms make up at least half of
           Σ c_i τ_i = λ Σ c_i.
        3. The honest terms sum to at most (n − f)λ_H + (Σ of the Byzantine c_i) · λ, because the
           mean of a subset with relative weight p is within √(λ(1 − p)/p) of µ along v.
        4. At least as much Byzantine as honest weight has been removed so far. Hence
           λ ≤ 2(n − f)λ_H/(n − 2f), which also bounds the lowest λ.
        5. At the lowest λ, all weights sum to more than n − 2f, and the honest weights to more than
           n − 3f. Their overlap with uniform weights on the honest vectors is therefore
           s > (n − 3f)/(n − f), and ‖µ − x̄‖ ≤ √((1 − s)/s) (√λ + √λ_H).
        """
        if n <= 3 * f:
            return math.inf
        return 2 * f / (n - 3 * f) * (1 + math.sqrt(2 * (n - f) / (n - 2 * f))) ** 2

    def __call__(self, vectors: Vectors, context: Context) -> Floats:
        n = self._checked_count(vectors, context)
        rows, gram = finite_gram(vectors, context.weights)
        weights = as_factors(context.weights, len(vectors))[rows]
        weights = filter_weights([gram], weights, min_total=n - 2 * context.f)
        return context.combine(weights / weights.sum(), vectors, rows)


def filter_weights(grams: Sequence[Floats], weights: Floats, min_total: int) -> Floats:
    """Run the steps of `CAF`, and return the weights c_i with the lowest eigenvalue, shape (n,).

    Args:
        grams: Gram matrices of the same n devices. Each step uses the matrix with the largest λ.
        weights: The initial c_i.
        min_total: The steps end when Σ c_i has fallen to this value.
    """
    best_weights = weights
    lowest_eigenvalue = math.inf
    while weights.sum() > min_total:
        steps = [_outlier_scores(gram, weights) for gram in grams]
        eigenvalue, scores = max(steps, key=itemgetter(0))
        if eigenvalue < lowest_eigenvalue:
            lowest_eigenvalue = eigenvalue
            best_weights = weights
        if not scores.any():  # all remaining vectors are equal
            break
        weights = weights * (1 - scores)
    return best_weights


def _outlier_scores(gram: Floats, weights: Floats) -> tuple[float, Floats]:
    """Compute one step of CAF from the Gram matrix and the current weights c_i.

    Returns:
        The top eigenvalue λ of the weighted covariance, and the score τ_i / max τ of each vector,
        shape (n,). A vector with weight 0 has the score 0.
    """
    shares = weights / weights.sum()
    products_with_mean = gram @ shares
    # The Gram matrix of the vectors minus their weighted mean µ.
    centered = gram - products_with_mean[:, None] - products_with_mean + shares @ products_with_mean

    # Let y_i = x_i − µ, and let p_i be the shares. The Q×Q covariance Σ p_i y_i y_iᵀ has the same
    # nonzero eigenvalues as the n×n matrix √p_i ⟨y_i, y_j⟩ √p_j. If u is the top eigenvector of the
    # n×n matrix, the top eigenvector of the covariance is v = Σ √p_i u_i y_i / √λ.
    roots = np.sqrt(shares)
    eigenvalues, eigenvectors = np.linalg.eigh(roots[:, None] * centered * roots)
    projections = np.abs(centered @ (roots * eigenvectors[:, -1]))
    projections = np.where(weights > 0, projections, 0)

    max_projection = projections.max()
    if max_projection > 0:
        projections /= max_projection  # before squaring, which could overflow
    return float(eigenvalues[-1]), projections**2
