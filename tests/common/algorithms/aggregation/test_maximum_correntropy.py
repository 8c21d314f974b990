import math
from itertools import pairwise

import numpy as np
import pytest
from numpy.typing import NDArray
from support.expected_errors import raises
from support.samples import context, fresh_rng

from comlad.algorithms.aggregation._reweighting import MaximumCorrentropy


def fixed_point_by_loops(
    vectors: NDArray[np.float64], bandwidth: float | None, steps: int
) -> NDArray[np.float64]:
    z: NDArray[np.float64] = np.median(vectors, axis=0)
    lengths = [float(np.linalg.norm(vector - z)) for vector in vectors]
    if bandwidth is None:
        bandwidth = math.sqrt(float(np.median([length**2 for length in lengths])))
    for _ in range(steps):
        kernel = [
            math.exp(-(float(np.linalg.norm(vector - z)) ** 2) / (2 * bandwidth**2))
            for vector in vectors
        ]
        z = np.average(vectors, axis=0, weights=kernel)
    return z


@pytest.mark.parametrize(
    ("bandwidth", "steps", "n", "dimension"),
    [(None, 1, 2, 1), (None, 5, 30, 7), (2.5, 2, 9, 7), (1000.0, 1, 9, 7)],
)
def test_agrees_with_loops(bandwidth: float | None, steps: int, n: int, dimension: int) -> None:
    vectors = fresh_rng(n).normal(3, 1, (n, dimension))

    aggregate = MaximumCorrentropy(bandwidth, steps)(vectors, context(0))

    loops = fixed_point_by_loops(vectors, bandwidth, steps)
    assert aggregate == pytest.approx(loops, rel=1e-8)


@pytest.mark.parametrize("offset", [0.0, 1e6])
def test_converges_to_a_fixed_point(offset: float) -> None:
    vectors = offset + fresh_rng().normal(0, 1, (15, 3))

    point = MaximumCorrentropy(1.0, iterations=200)(vectors, context(4))

    kernel = np.exp(-((vectors - point) ** 2).sum(axis=1) / 2)
    assert kernel @ (vectors - point) / kernel.sum() == pytest.approx(np.zeros(3), abs=1e-7)


def test_stops_after_a_step_below_1e_8_bandwidths() -> None:
    bandwidth = 1000.0
    vectors = fresh_rng().normal(0, bandwidth, (5, 2))
    points = (fixed_point_by_loops(vectors, bandwidth, steps) for steps in range(50))
    final = next(b for a, b in pairwise(points) if np.linalg.norm(b - a) <= 1e-8 * bandwidth)

    aggregate = MaximumCorrentropy(bandwidth)(vectors, context(1))

    assert aggregate == pytest.approx(final, abs=1e-12 * bandwidth)


def test_ignores_vectors_many_bandwidths_away() -> None:
    vectors = np.array([[-1.0], [0], [1], [50], [50]])

    assert MaximumCorrentropy(2.0)(vectors, context(2)) == pytest.approx([0], abs=2e-8)


def test_is_nearly_the_mean_for_a_large_bandwidth() -> None:
    vectors = fresh_rng().normal(0, 1, (9, 4))

    aggregate = MaximumCorrentropy(1e9)(vectors, context(0))

    assert aggregate == pytest.approx(vectors.mean(axis=0), abs=1e-12)


def test_is_the_mean_if_the_squared_bandwidth_overflows() -> None:
    vectors = fresh_rng().normal(0, 1, (9, 4))

    aggregate = MaximumCorrentropy(1e300)(vectors, context(0))

    assert aggregate == pytest.approx(vectors.mean(axis=0), abs=1e-15)


def test_works_for_a_bandwidth_below_all_distances() -> None:
    vectors = np.array([[0.0], [1], [3.0], [7]])

    # The start is 2. 1 and 3 are equally near, and the weights of the others vanish.
    assert MaximumCorrentropy(1e-3)(vectors, context(1)) == pytest.approx([2])


def test_is_exactly_the_vector_of_a_majority() -> None:
    vector = fresh_rng().normal(0, 1, 8)
    vectors = np.vstack([np.tile(vector, (5, 1)), fresh_rng(1).normal(0, 1e9, (4, 8))])

    assert (MaximumCorrentropy()(vectors, context(4)) == vector).all()


@pytest.mark.parametrize("far", [1e30, 1e149, 1e154, -1e200, np.finfo(np.float64).max])
def test_ignores_huge_byzantine_vectors(far: float) -> None:
    honest = fresh_rng().normal(0, 1, (9, 5))
    vectors = np.vstack([honest, np.full((2, 5), far)])

    aggregate = MaximumCorrentropy()(vectors, context(2))

    assert (honest.min(axis=0) < aggregate).all()
    assert (aggregate < honest.max(axis=0)).all()


@pytest.mark.parametrize(
    ("parameters", "key"),
    [
        ({"bandwidth": 0.0}, "bandwidth"),
        ({"bandwidth": math.inf}, "bandwidth"),
        ({"iterations": 0}, "iterations"),
    ],
)
def test_refuses_impossible_parameters(parameters: dict[str, float], key: str) -> None:
    with raises("invalid-value", key):
        MaximumCorrentropy(**parameters)  # type: ignore[arg-type]
