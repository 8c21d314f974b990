import math
from collections.abc import Callable
from fractions import Fraction
from statistics import median

import numpy as np
import pytest
from numpy.typing import NDArray
from support.expected_errors import raises
from support.samples import context, fresh_rng

from comlad.algorithms.aggregation import TrimmedMean
from comlad.algorithms.aggregation._coordinate_wise import MeanAroundMedian, Median, Phocas

SIZES = pytest.mark.parametrize(("n", "f"), [(1, 0), (5, 2), (10, 4), (40, 13)])


def means_around(
    vectors: NDArray[np.float64], count: int, center_of: Callable[[list[Fraction]], Fraction]
) -> list[float]:
    """The mean of the `count` values nearest to the center of each column, in exact arithmetic."""
    result = []
    for column in vectors.T.tolist():
        values = sorted(map(Fraction, column))
        center = center_of(values)
        # Sorting is stable, so the smaller value wins a tie in one order, and loses in the other.
        total = Fraction(0)
        for order in (values, values[::-1]):
            total += sum(sorted(order, key=lambda value: abs(value - center))[:count])
        result.append(float(total / (2 * count)))
    return result


def trimmed_mean(trim: int) -> Callable[[list[Fraction]], Fraction]:
    return lambda values: (
        sum(values[trim : len(values) - trim], Fraction(0)) / (len(values) - 2 * trim)
    )


class TestMeanAroundMedian:
    @SIZES
    def test_agrees_with_its_definition(self, n: int, f: int) -> None:
        vectors = fresh_rng(n).normal(0, 1, (n, 30))

        aggregate = MeanAroundMedian()(vectors, context(f))

        assert aggregate == pytest.approx(means_around(vectors, n - f, median), rel=1e-12)

    @pytest.mark.parametrize(("n", "f"), [(5, 2), (10, 4), (12, 1)])
    def test_agrees_with_its_definition_on_ties(self, n: int, f: int) -> None:
        vectors = fresh_rng(n).integers(-3, 4, (n, 60)).astype(float)

        aggregate = MeanAroundMedian()(vectors, context(f))

        assert aggregate == pytest.approx(means_around(vectors, n - f, median), rel=1e-15)
        shuffled = fresh_rng().permutation(vectors)
        assert aggregate.tobytes() == MeanAroundMedian()(shuffled, context(f)).tobytes()

    def test_loses_no_digits_beside_huge_values(self) -> None:
        # A difference of running sums would.
        vectors = np.array([[0.1], [0.2], [0.3], [1e300], [-1e300]])

        assert MeanAroundMedian()(vectors, context(2)) == pytest.approx([0.2], rel=1e-15)

    def test_has_a_kappa_that_vanishes_with_f(self) -> None:
        kappa = Median().kappa(100, 1)

        assert MeanAroundMedian().kappa(100, 1) == pytest.approx(4 / 99 * (1 + kappa))
        assert MeanAroundMedian().kappa(100, 0) == 0
        assert math.isinf(MeanAroundMedian().kappa(4, 2))


class TestPhocas:
    @SIZES
    def test_agrees_with_its_definition(self, n: int, f: int) -> None:
        vectors = fresh_rng(n).normal(0, 1, (n, 30))

        aggregate = Phocas()(vectors, context(f))

        assert aggregate == pytest.approx(means_around(vectors, n - f, trimmed_mean(f)), rel=1e-12)

    def test_takes_half_of_each_of_two_equally_near_values(self) -> None:
        vectors = np.array([[0.0], [1], [2], [-5], [7]])

        assert Phocas(1)(vectors, context(0)).tolist() == [(0 + 1 + 2 - 5 / 2 + 7 / 2) / 4]

    @pytest.mark.parametrize("trim", [None, 2, 0.2])
    def test_has_the_parameter_of_the_trimmed_mean(self, trim: float | None) -> None:
        vectors = fresh_rng().normal(0, 1, (10, 4))

        aggregate = Phocas(trim)(vectors, context(2))

        assert aggregate == pytest.approx(means_around(vectors, 8, trimmed_mean(2)), rel=1e-12)

    @pytest.mark.parametrize("trim", [-1, 0.5])
    def test_refuses_an_impossible_trim(self, trim: float) -> None:
        with raises("invalid-value", "trim"):
            Phocas(trim)

    def test_has_a_kappa_if_it_trims_f_values(self) -> None:
        kappa = TrimmedMean().kappa(100, 20)

        assert Phocas().kappa(100, 20) == Phocas(0.2).kappa(100, 20) == pytest.approx(1 + kappa)
        assert math.isinf(Phocas(10).kappa(100, 20))
