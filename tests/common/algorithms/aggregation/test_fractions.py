"""Fractions of the vectors or of their weight become the right counts."""

import numpy as np
import pytest
from support.expected_errors import raises

from comlad import aggregate
from comlad.algorithms.aggregation import TrimmedMean
from comlad.algorithms.aggregation._krum import MultiKrum
from comlad.errors import ConfigError

VECTORS = np.arange(7.0)[:, None] ** 2


def test_a_numpy_integer_is_a_count() -> None:
    two: int = np.int64(2)  # type: ignore[assignment]

    assert aggregate(VECTORS, TrimmedMean(two), 2) == pytest.approx([29 / 3])
    with pytest.raises(ConfigError, match="counts vectors"):
        aggregate(VECTORS, MultiKrum(select=two), 1, weights=[2] * 7)


def test_trims_the_whole_fraction_of_a_large_weight() -> None:
    weights = [36_000_000, 35_000_000, 29_000_000]

    result = aggregate([[1.0], [1.0], [1e12]], TrimmedMean(0.29), 0.29, weights=weights)

    assert result == pytest.approx([1])


@pytest.mark.parametrize("weights", [None, [1] * 7])
def test_refuses_a_fraction_that_rounds_down_to_zero(weights: list[int] | None) -> None:
    with raises("invalid-value", "f"):
        aggregate(VECTORS, "trimmed-mean", 0.05, weights=weights)
