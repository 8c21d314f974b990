import numpy as np
import pytest
from numpy.typing import NDArray
from support.samples import InOrder, context, fresh_rng

from comlad.algorithms.aggregation import Context
from comlad.algorithms.aggregation._reweighting import FABA


def faba_by_loops(vectors: NDArray[np.float64], f: int) -> NDArray[np.float64]:
    """The definition; removes the first of equally far vectors."""
    left = list(vectors)
    for _ in range(f):
        mean = sum(left) / len(left)
        distances = [float(((vector - mean) ** 2).sum()) for vector in left]
        left.pop(distances.index(max(distances)))
    result: NDArray[np.float64] = np.mean(left, axis=0)
    return result


@pytest.mark.parametrize(
    ("n", "f", "dimension", "offset"),
    [(1, 0, 1, 0), (3, 1, 300, 0), (9, 4, 1, 1e7), (30, 7, 1, 0), (30, 7, 300, 1e7)],
)
def test_agrees_with_loops(n: int, f: int, dimension: int, offset: float) -> None:
    vectors = offset + fresh_rng(n).normal(0, 1, (n, dimension))

    aggregate = FABA()(vectors, context(f))

    assert aggregate == pytest.approx(faba_by_loops(vectors, f), rel=1e-12, abs=1e-14)


def test_computes_the_mean_again_after_each_removal() -> None:
    # The mean of all, 3.8, is farthest from 12; that of 0, 1, 2, 4, which is 1.75, from 4.
    vectors = np.array([[0.0], [1], [2], [4], [12]])

    assert FABA()(vectors, context(1)) == pytest.approx([1.75])
    assert FABA()(vectors, context(2)) == pytest.approx([1])


def test_breaks_ties_at_random() -> None:
    vectors = np.array([[-1.0], [0], [1]])

    assert {float(FABA()(vectors, context(1, seed))[0]) for seed in range(20)} == {-0.5, 0.5}
    assert FABA()(vectors, Context(1, InOrder())) == [0.5]


@pytest.mark.parametrize("far", [(1e14, -1e9), (1e200, 1e300), (-1e150, 1e308), (1e153, -1e153)])
def test_removes_huge_byzantine_vectors_first(far: tuple[float, float]) -> None:
    honest = fresh_rng().normal(0, 1, (9, 5))
    vectors = np.vstack([np.full((1, 5), far[0]), honest, np.full((1, 5), far[1])])

    aggregate = FABA()(vectors, context(4))

    assert aggregate == pytest.approx(faba_by_loops(honest, 2), rel=1e-12)


def test_has_kappa_0_for_f_0() -> None:
    assert FABA().kappa(10, 0) == 0
    assert FABA().kappa(10, 5) == np.inf


def test_has_the_kappa_of_its_proof() -> None:
    # κ = (f(1 + 2ρ) + √f)² / (n − f), where ρ = 4 / (10 − 8) = 2.
    assert FABA().kappa(10, 4) == pytest.approx(22**2 / 6)
