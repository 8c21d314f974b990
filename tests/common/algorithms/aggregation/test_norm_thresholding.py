import numpy as np
import pytest
from support.expected_errors import raises
from support.samples import InOrder, context, fresh_rng

from comlad.algorithms.aggregation import Context, NormThresholding


@pytest.mark.parametrize(
    ("n", "f", "beta"), [(1, 0, None), (9, 4, None), (9, 4, 0.2), (50, 0, 0.9)]
)
def test_agrees_with_sorting_by_norm(n: int, f: int, beta: float | None) -> None:
    vectors = fresh_rng(n).normal(1, 2, (n, 6))
    rule = NormThresholding(beta)
    by_norm = sorted(vectors, key=lambda vector: float(np.linalg.norm(vector)))

    aggregate = rule(vectors, context(f))

    assert aggregate == pytest.approx(
        np.mean(by_norm[: n - rule.removed_count(n, f)], axis=0), rel=1e-13
    )


def test_drops_the_longest() -> None:
    vectors = np.array([[3.0, 4], [0, 1], [-6, 8], [1, 0]])

    assert NormThresholding(0.5)(vectors, context(0)) == pytest.approx([0.5, 0.5])
    assert NormThresholding()(vectors, context(1)) == pytest.approx([4 / 3, 5 / 3])


@pytest.mark.parametrize(
    ("beta", "n", "f", "count"),
    [
        (None, 100, 30, 70),
        (0.2, 100, 30, 80),  # of the LAD paper, where f/N is 0.3
        (0.25, 10, 0, 8),  # ⌈7.5⌉
        (0.7, 10, 0, 3),  # (1 - 0.7) * 10 is 3.0000000000000004
        (0.9, 3, 0, 1),
        (0.0, 7, 3, 7),
    ],
)
def test_keeps_this_many_vectors(beta: float | None, n: int, f: int, count: int) -> None:
    assert n - NormThresholding(beta).removed_count(n, f) == count


def test_breaks_ties_at_random() -> None:
    vectors = np.array([[1.0, 0], [0, 1], [-1, 0]])
    rule = NormThresholding()

    drawn = {tuple(rule(vectors, context(1, seed)).tolist()) for seed in range(40)}

    assert len(drawn) == 3
    assert rule(vectors, Context(1, InOrder())).tolist() == [0.5, 0.5]


@pytest.mark.parametrize("far", [1e154, 1e200, -np.finfo(np.float64).max])
def test_drops_vectors_whose_squared_norm_overflows(far: float) -> None:
    vectors = np.vstack([np.full((2, 3), far), np.ones((3, 3))])

    assert NormThresholding()(vectors, context(2)) == pytest.approx(np.ones(3))


@pytest.mark.parametrize("beta", [-0.1, 1.0, float("nan")])
def test_refuses_an_impossible_fraction(beta: float) -> None:
    with raises("invalid-value", "beta"):
        NormThresholding(beta)
