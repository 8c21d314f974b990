import numpy as np
import pytest
from numpy.typing import NDArray
from support.samples import context, fresh_rng

from comlad.algorithms.aggregation._reweighting import CAF


def caf_by_covariances(vectors: NDArray[np.float64], f: int) -> NDArray[np.float64]:
    """The definition, with the whole covariance."""
    weights = np.ones(len(vectors))
    least = np.inf
    best: NDArray[np.float64] = vectors.mean(axis=0)
    while weights.sum() > len(vectors) - 2 * f:
        mean = weights @ vectors / weights.sum()
        around = vectors - mean
        values, bases = np.linalg.eigh((weights * around.T) @ around / weights.sum())
        if values[-1] < least:
            least = values[-1]
            best = mean
        along = (around @ bases[:, -1]) ** 2
        weights = weights * np.clip(1 - along / along[weights > 0].max(), 0, 1)
    return best


@pytest.mark.parametrize(
    ("n", "f", "dimension", "offset"),
    [(1, 0, 2, 0), (3, 1, 1, 1e5), (9, 4, 2, 0), (9, 4, 60, 1e5), (30, 7, 7, 1e5), (100, 20, 7, 0)],
)
def test_agrees_with_covariances(n: int, f: int, dimension: int, offset: float) -> None:
    vectors = offset + fresh_rng(n).normal(0, 1, (n, dimension))
    vectors[:f] *= 3

    aggregate = CAF()(vectors, context(f))

    assert aggregate == pytest.approx(caf_by_covariances(vectors, f), rel=1e-9)


def test_filters_along_the_top_eigenvector() -> None:
    # µ = 2.5, λ = 18.75, τ = 6.25, 6.25, 6.25, 56.25: the last gets weight 0, the others 8/9.
    # Then the remaining are equal, and λ = 0.
    vectors = np.array([[0.0], [0], [0], [10]])

    assert CAF()(vectors, context(1)) == [0]


def test_returns_the_mean_with_the_lowest_eigenvalue() -> None:
    # All: λ = 2/3, τ = 1, 0, 1, and only the middle one keeps a weight.
    vectors = np.array([[-1.0, 0], [0, 0], [1, 0]])

    assert CAF()(vectors, context(1)) == pytest.approx([0, 0], abs=1e-15)


def test_is_the_mean_for_f_0() -> None:
    vectors = fresh_rng().normal(0, 1, (6, 3))

    assert CAF()(vectors, context(0)) == pytest.approx(vectors.mean(axis=0))
    assert CAF().kappa(6, 0) == 0


def test_has_a_kappa_for_n_above_3f() -> None:
    assert CAF().kappa(9, 3) == np.inf
    assert CAF().kappa(10, 3) < np.inf
    # 2 · 20/40 · (1 + √(8/3))²
    assert CAF().kappa(100, 20) == pytest.approx((1 + (8 / 3) ** 0.5) ** 2)


@pytest.mark.parametrize("far", [(1e14, -1e9), (1e200, 1e300), (-1e149, 1e308), (1e149, -1e149)])
def test_is_not_moved_by_huge_byzantine_vectors(far: tuple[float, float]) -> None:
    honest = fresh_rng().normal(0, 1e-3, (9, 5)) + 7
    vectors = np.vstack([np.full((1, 5), far[0]), honest, np.full((1, 5), far[1])])

    aggregate = CAF()(vectors, context(2))

    assert np.linalg.norm(aggregate - honest.mean(axis=0)) < 2e-3
