import statistics

import numpy as np
import pytest
from support.samples import context, fresh_rng

from comlad.algorithms.aggregation._coordinate_wise import Median


@pytest.mark.parametrize(("n", "dimension"), [(1, 1), (2, 6), (3, 20_000), (16, 20_000), (17, 6)])
def test_agrees_with_numpy(n: int, dimension: int) -> None:
    vectors = fresh_rng(n).normal(0, 1, (n, dimension))

    aggregate = Median()(vectors, context(0))

    assert aggregate[:99].tolist() == [statistics.median(column) for column in vectors.T[:99]]
    assert (aggregate == np.median(vectors, axis=0)).all()


def test_is_the_mean_of_two_middle_values() -> None:
    vectors = np.array([[1.0], [4], [2], [1e9]])

    assert Median()(vectors, context(1)).tolist() == [3]


def test_does_not_overflow_at_the_largest_floats() -> None:
    huge = np.finfo(np.float64).max
    vectors = np.array([[huge], [huge]])

    assert Median()(vectors, context(0)).tolist() == [huge]


def test_has_the_kappa_of_allouah_et_al() -> None:
    # κ = 4(1 + f/(n - 2f))² = 4 * (4/3)².
    assert Median().kappa(100, 20) == pytest.approx(64 / 9)
    assert Median().kappa(100, 30) == 12.25
    assert Median().kappa(4, 2) == float("inf")
