import itertools
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from support.samples import InOrder, context, fresh_rng

from comlad.algorithms.aggregation import Context
from comlad.algorithms.aggregation._subsets import SMEA


def smea_by_covariances(vectors: NDArray[np.float64], f: int) -> NDArray[np.float64]:
    """The mean of the first of all subsets whose covariance has the smallest top eigenvalue."""
    least = np.inf
    best = [0]
    for subset in itertools.combinations(range(len(vectors)), len(vectors) - f):
        around = vectors[list(subset)] - vectors[list(subset)].mean(axis=0)
        top = np.linalg.eigvalsh(around.T @ around)[-1]
        if top < least * (1 - 1e-10):
            least = top
            best = list(subset)
    mean: NDArray[np.float64] = vectors[best].mean(axis=0)
    return mean


@pytest.mark.parametrize(
    ("n", "f", "dimension", "kind"),
    [
        (1, 0, 1, "normal"),
        (3, 1, 20, "far from zero"),
        (5, 2, 1, "whole numbers"),
        (5, 2, 20, "whole numbers"),
        (9, 3, 20, "two groups"),
        (10, 4, 1, "normal"),
    ],
)
def test_agrees_with_covariances(n: int, f: int, dimension: int, kind: str) -> None:
    for seed in range(3):
        rng = fresh_rng(seed)
        normal = rng.normal(0, 1, (n, dimension))
        vectors = {
            "normal": normal,
            "two groups": normal + 5 * (np.arange(n) < f)[:, None],
            "whole numbers": rng.integers(0, 3, (n, dimension)).astype(float),
            "far from zero": 1e5 + normal,
        }[kind]

        aggregate = SMEA()(vectors, Context(f, InOrder()))

        assert aggregate == pytest.approx(smea_by_covariances(vectors, f), rel=1e-11, abs=1e-13)


def test_compares_the_largest_eigenvalues() -> None:
    # Without (0, 3) the variance is 2/3 along x, without (±1, 0) it is 2 along y.
    vectors = np.array([[-1.0, 0], [1, 0], [0, 0], [0, 3]])

    assert SMEA()(vectors, context(1)) == pytest.approx([0, 0], abs=1e-15)


def test_breaks_ties_at_random() -> None:
    vectors = np.array([[0.0], [1], [2]])

    assert {float(SMEA()(vectors, context(1, seed))[0]) for seed in range(20)} == {0.5, 1.5}
    assert SMEA()(vectors, Context(1, InOrder())) == [0.5]


@pytest.mark.parametrize("far", [(1e14, -1e9), (1e200, 1e300), (-1e149, 1e308), (1e149, -1e149)])
def test_leaves_huge_byzantine_vectors_out(far: tuple[float, float]) -> None:
    honest = fresh_rng().normal(7, 1e-3, (9, 5))
    vectors = np.vstack([np.full((1, 5), far[0]), honest, np.full((1, 5), far[1])])

    assert SMEA()(vectors, context(2)) == pytest.approx(honest.mean(axis=0), rel=1e-12)
    trimmed = smea_by_covariances(honest, 1)
    assert SMEA()(vectors, context(3)) == pytest.approx(trimmed, rel=1e-12)


def test_decomposes_few_subsets_if_byzantine_vectors_stand_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    decomposed = 0
    original = np.linalg.eigvalsh

    def counted(matrices: NDArray[np.float64]) -> NDArray[Any]:
        nonlocal decomposed
        decomposed += len(matrices)
        return original(matrices)

    honest = fresh_rng().normal(0, 1, (15, 40))
    vectors = np.vstack([honest, np.full((5, 40), 100.0)])
    monkeypatch.setattr(np.linalg, "eigvalsh", counted)

    aggregate = SMEA()(vectors, context(5))

    assert aggregate == pytest.approx(honest.mean(axis=0), rel=1e-12, abs=1e-14)
    assert decomposed < 15504 / 2


@pytest.mark.parametrize(("n", "most"), [(20, 9), (50, 3), (100, 2), (1000, 0)])
def test_refuses_an_f_with_too_many_subsets(n: int, most: int) -> None:
    assert SMEA().shortfall(n, most) is None

    if 2 * (most + 1) < n:
        assert f"f = {most + 1}" in (SMEA().shortfall(n, most + 1) or "")


def test_has_a_kappa() -> None:
    # κ = 4f/(n - 2f).
    assert SMEA().kappa(100, 2) == pytest.approx(8 / 96)
    assert SMEA().kappa(4, 2) == np.inf
