"""SMEA, smallest maximum eigenvalue averaging."""

import itertools
import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._blocks import weighted_sum
from comlad.aggregation._distances import inner_products, rows_in_range
from comlad.aggregation._protocol import Context, NeedsHonestMajority, checked_count

# The most subsets, and the most subsets times the square of their size: some seconds.
_SUBSETS = 200_000
_WORK = 200_000_000
# Numbers in the matrices that are decomposed in one call.
_BATCH = 1_000_000


@dataclass(frozen=True, slots=True)
class SMEA(NeedsHonestMajority):
    """The mean of the n − f vectors with the smallest covariance (Allouah et al., ICML 2023).

    Smallest maximum eigenvalue averaging, of "On the Privacy-Robustness-Utility Trilemma in
    Distributed Learning": of all subsets of n − f vectors, the one whose covariance has the
    smallest largest eigenvalue. Ties, to 12 digits, are broken at random.

    Needs n > 2f, and few enough subsets to search all in some seconds: f ≤ 9 for 20 vectors,
    f ≤ 2 for 100.
    """

    def shortfall(self, n: int, f: int) -> str | None:
        if (reason := NeedsHonestMajority.shortfall(self, n, f)) or _feasible(n, f):
            return reason
        most = next(fewer for fewer in range(f) if not _feasible(n, fewer + 1))
        return f"SMEA cannot search all subsets of {n} vectors with f = {f}; it requires f ≤ {most}"

    def kappa(self, n: int, f: int) -> float:
        """4f/(n − 2f).

        Let T be the vectors in both the chosen subset S and the honest ones H, at least
        n − 2f. Along a unit vector v the means of a set A and of a part T of it differ by at
        most √((|A| − |T|) / |T| · λ_A), where λ_A is A's largest eigenvalue, as that difference
        alone makes so much variance. Along x̄_S − x̄_H, by way of T,
        ‖x̄_S − x̄_H‖ ≤ √ρ (√λ_S + √λ_H) ≤ 2√(ρ λ_H) with ρ = f/(n − 2f), as S has the smallest
        λ; and λ_H is at most the honest variance.
        """
        return 4 * f / (n - 2 * f) if n > 2 * f else math.inf

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        n = checked_count(self, vectors, context)
        order = context.rng.permutation(n)
        gram = inner_products(vectors)[np.ix_(order, order)]
        # A subset with a vector that is out of range has no finite eigenvalue.
        rows = rows_in_range(gram)
        gram, order = gram[np.ix_(rows, rows)], order[rows]
        chosen = order[_smallest_eigenvalue(gram, min(n - context.f, len(rows)))]
        weights = np.zeros(n)
        weights[chosen] = 1 / len(chosen)
        return weighted_sum(weights, vectors)


def _feasible(n: int, f: int) -> bool:
    subsets = math.comb(n, f)
    return f == 0 or (subsets <= _SUBSETS and subsets * (n - f) ** 2 <= _WORK)


def _smallest_eigenvalue(gram: NDArray[np.float64], size: int) -> NDArray[np.intp]:
    """The first subset, in lexicographic order, with the smallest largest eigenvalue."""
    n = len(gram)
    if size == n:
        return np.arange(n)
    count = math.comb(n, size)
    members = itertools.chain.from_iterable(itertools.combinations(range(n), size))
    subsets = np.fromiter(members, np.intp, count * size).reshape(count, size)
    # The variance along any direction is a lower bound of the largest eigenvalue. Along the
    # top eigenvector of all vectors, where Byzantine ones stand out, it excludes most subsets.
    bounds = _along_top(gram)[subsets].var(axis=1)
    order = np.argsort(bounds, kind="stable")
    eigenvalues = np.full(count, np.inf)
    batch = max(_BATCH // size**2, 1)
    for start in range(0, count, batch):
        rows = order[start : start + batch]
        if bounds[rows[0]] > eigenvalues.min() * (1 + 1e-9):
            break
        eigenvalues[rows] = _top_eigenvalues(gram, subsets[rows])
    # Eigenvalues that are equal but for rounding are ties.
    chosen: NDArray[np.intp] = subsets[np.argmax(eigenvalues <= eigenvalues.min() * (1 + 1e-12))]
    return chosen


def _along_top(gram: NDArray[np.float64]) -> NDArray[np.float64]:
    """⟨v, x_i⟩ up to a constant, where v is the top eigenvector of the covariance of all."""
    top = np.linalg.eigh(_centered(gram))[1][:, -1]
    # From the products that are not centered: beside a huge Byzantine vector, the centered
    # ones of honest vectors are all rounding error.
    along = gram @ top
    length = np.sqrt(max(top @ along, 0))
    return along / length if length > 0 else np.zeros(len(gram))


def _top_eigenvalues(gram: NDArray[np.float64], subsets: NDArray[np.intp]) -> NDArray[np.float64]:
    """The largest eigenvalue of each subset's covariance."""
    centered = _centered(gram[subsets[:, :, None], subsets[:, None, :]])
    top: NDArray[np.float64] = np.linalg.eigvalsh(centered)[:, -1] / subsets.shape[1]
    return np.maximum(top, 0)


def _centered(gram: NDArray[np.float64]) -> NDArray[np.float64]:
    """The inner products about the mean."""
    means = gram.mean(axis=-1, keepdims=True)
    overall = means.mean(axis=-2, keepdims=True)
    centered: NDArray[np.float64] = gram - means - means.swapaxes(-1, -2) + overall
    return centered
