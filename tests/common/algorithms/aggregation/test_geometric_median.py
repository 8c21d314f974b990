from unittest.mock import patch

import numpy as np
import pytest
from numpy.typing import NDArray
from support.expected_errors import raises
from support.samples import context, fresh_rng

from comlad.algorithms.aggregation import _reweighting
from comlad.algorithms.aggregation._distances import squared_distances_to_mean
from comlad.algorithms.aggregation._reweighting import GeometricMedian


def weiszfeld_by_loops(
    vectors: NDArray[np.float64], steps: int, smoothing: float, start: NDArray[np.float64]
) -> NDArray[np.float64]:
    z = start
    for _ in range(steps):
        weights = [1 / max(smoothing, float(np.linalg.norm(vector - z))) for vector in vectors]
        z = np.average(vectors, axis=0, weights=weights)
    return z


def pull(vectors: NDArray[np.float64], z: NDArray[np.float64]) -> float:
    """The length of Σ (x_i − z)/‖x_i − z‖, which is 0 at the geometric median."""
    towards = vectors - z
    return float(np.linalg.norm((towards / np.linalg.norm(towards, axis=1)[:, None]).sum(axis=0)))


@pytest.mark.parametrize(
    ("n", "dimension", "steps"), [(1, 1, 1), (2, 300, 2), (5, 1, 10), (5, 300, 1), (30, 300, 10)]
)
def test_agrees_with_loops(n: int, dimension: int, steps: int) -> None:
    vectors = fresh_rng(n).normal(3, 2, (n, dimension))
    zero = np.zeros(dimension)
    median = np.median(vectors, axis=0)

    from_zero = GeometricMedian(steps, 0.1, "zero")(vectors, context(0))
    from_median = GeometricMedian(steps, 0.1)(vectors, context(0))

    loops = weiszfeld_by_loops(vectors, steps, 0.1, zero)
    assert from_zero == pytest.approx(loops, rel=1e-12, abs=1e-13)
    loops = weiszfeld_by_loops(vectors, steps, 0.1, median)
    assert from_median == pytest.approx(loops, rel=1e-12, abs=1e-13)


def test_is_the_middle_one_of_three_points_on_a_line() -> None:
    vectors = np.array([[0.0, 0], [1, 1], [9, 9]])

    assert GeometricMedian()(vectors, context(1)) == pytest.approx([1, 1], rel=1e-5)


@pytest.mark.parametrize("scale", [1, 1e-9])  # the default smoothing scales with the vectors
def test_is_the_fermat_point_of_a_triangle(scale: float) -> None:
    # The point from which all sides are seen at 120°.
    vectors = np.array([[0.0, 0], [3, 0], [0, 3]])

    point = GeometricMedian()(scale * vectors, context(1)) / scale

    assert point == pytest.approx([3 / (3 + 3**0.5)] * 2, rel=1e-9)


def test_stops_once_the_weights_have_converged() -> None:
    vectors = fresh_rng().normal(0, 1, (9, 5))
    distances = squared_distances_to_mean

    with patch.object(_reweighting, distances.__name__, wraps=distances) as spy:
        GeometricMedian(iterations=1000)(vectors, context(1))

    assert 0 < spy.call_count < 100


@pytest.mark.parametrize("start", ["zero", "median"])
@pytest.mark.parametrize("offset", [0.0, 1e6])
def test_minimises_the_sum_of_distances(start: str, offset: float) -> None:
    for seed in range(5):
        vectors = offset + fresh_rng(seed).standard_t(2, (20, 6))

        point = GeometricMedian(start=start)(vectors, context(5))  # type: ignore[arg-type]

        assert pull(vectors, point) < 1e-6


def test_moves_on_from_a_vector_at_the_start() -> None:
    # (1, 1) is the coordinate-wise median. It sees the others at less than 120°, so that it
    # is not the geometric one.
    vectors = np.array([[0.0, 0.7], [1, 1], [1.3, 3]])

    point = GeometricMedian()(vectors, context(1))

    assert np.linalg.norm(point - [1, 1]) > 0.01
    assert pull(vectors, point) < 1e-6


def test_is_exactly_the_vector_of_a_majority() -> None:
    vector = fresh_rng().normal(0, 1, 8)
    vectors = np.vstack([np.tile(vector, (5, 1)), fresh_rng(1).normal(0, 1e9, (4, 8))])

    assert (GeometricMedian()(vectors, context(4)) == vector).all()


def test_is_near_the_vector_of_a_majority_with_smoothing() -> None:
    vectors = np.array([[1.0], [1], [1], [4], [6]])

    aggregate = GeometricMedian(3, 0.1, "zero")(vectors, context(2))

    assert aggregate == pytest.approx(weiszfeld_by_loops(vectors, 3, 0.1, np.zeros(1)), rel=1e-12)
    assert aggregate[0] > 1.01


def test_does_not_depend_on_how_far_a_vector_is() -> None:
    honest = fresh_rng().normal(0, 1, (9, 5))
    far = np.array([1.0, -2, 0, 1, 3])

    near = GeometricMedian()(np.vstack([honest, 1e9 * far]), context(1))

    for scale in (1e30, 1e100, 1e149):
        vectors = np.vstack([honest, scale * far])
        assert GeometricMedian()(vectors, context(1)) == pytest.approx(near, rel=1e-7)


@pytest.mark.parametrize("far", [1e154, -1e200, np.finfo(np.float64).max])
def test_ignores_vectors_whose_squared_norm_overflows(far: float) -> None:
    honest = fresh_rng().normal(0, 1, (9, 5))
    vectors = np.vstack([honest, np.full((2, 5), far)])

    for start in ("zero", "median"):
        rule = GeometricMedian(start=start)
        assert rule(vectors, context(2)) == pytest.approx(rule(honest, context(0)), rel=1e-5)


def test_refuses_vectors_most_of_which_overflow() -> None:
    vectors = 1e200 * fresh_rng().normal(0, 1, (5, 2))

    with raises("not-finite"):
        GeometricMedian(smoothing=1.0)(vectors, context(1))


@pytest.mark.parametrize(
    ("parameters", "key"),
    [
        ({"iterations": 0}, "iterations"),
        ({"smoothing": 0.0}, "smoothing"),
        ({"smoothing": np.inf}, "smoothing"),
    ],
)
def test_refuses_impossible_parameters(parameters: dict[str, float], key: str) -> None:
    with raises("invalid-value", key):
        GeometricMedian(**parameters)  # type: ignore[arg-type]


def test_has_a_kappa_only_if_exact() -> None:
    # κ = 4(1 + f/(n - 2f))² = 4 * (4/3)².
    assert GeometricMedian().kappa(100, 20) == pytest.approx(64 / 9)
    assert GeometricMedian(iterations=3).kappa(100, 20) == np.inf
    assert GeometricMedian(smoothing=0.1).kappa(100, 20) == np.inf
    assert GeometricMedian(start="zero").kappa(100, 20) == np.inf
