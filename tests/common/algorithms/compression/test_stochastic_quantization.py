from fractions import Fraction

import numpy as np
import pytest
from support.expected_errors import raises
from support.samples import dense, draws, fresh_rng

from comlad.algorithms.compression import StochasticQuantization

FIXED = StochasticQuantization((-1.0, 2.0))


def test_levels_are_the_smallest_and_the_largest_coordinate() -> None:
    vector = np.array([0.5, -3.0, 2.5, 0.0])

    payload = StochasticQuantization().compress(vector, draws())

    assert set(dense(payload).tolist()) == {-3.0, 2.5}


@pytest.mark.parametrize("value", [0.0, 1 / 3, -7.5, 5e-324, 1.7e308])
def test_is_exact_for_equal_coordinates(value: float) -> None:
    vector = np.full(4, value)

    assert dense(StochasticQuantization().compress(vector, draws())).tolist() == vector.tolist()


@pytest.mark.parametrize("fixed", [False, True])
def test_agrees_with_a_loop(fixed: bool) -> None:
    compressor = FIXED if fixed else StochasticQuantization()
    vector = fresh_rng().normal(0, 2, 200)
    rng = fresh_rng(9)

    sent = dense(compressor.compress(vector, draws(9)))

    low, high = (-1.0, 2.0) if fixed else (min(vector), max(vector))
    for value, found in zip(vector, sent, strict=True):
        chance = (min(max(value, low), high) - low) / (high - low)
        assert found == (high if rng.random() < chance else low)


@pytest.mark.parametrize(
    "vector",
    [
        [-1.7e308, 1.7e308, 0.0, 1e308],  # high − low overflows
        [0.0, 1.7e308, 1e308, 0.0],  # it almost overflows
        [0.0, 5e-324, 5e-324, 0.0],  # half of high − low would be 0
        [-5e-324, 5e-324, 0.0, 0.0],
        [-0.0, 1.0, -0.0, -0.0],
        [-0.0, -1.0, -0.0, -0.0],
    ],
)
def test_does_not_overflow(vector: list[float]) -> None:
    given = np.tile(vector, 30)
    low, high = Fraction(min(vector)), Fraction(max(vector))
    probabilities = [float((Fraction(value) - low) / (high - low)) for value in given]

    sent = dense(StochasticQuantization().compress(given, draws()))

    is_upper = fresh_rng().random(len(given)) < probabilities
    assert sent.tolist() == np.where(is_upper, max(vector), min(vector)).tolist()
    assert not np.signbit(sent[sent == 0]).any()


@pytest.mark.parametrize("compressor", [StochasticQuantization(), FIXED])
@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
def test_non_finite_vectors_stay_non_finite(compressor: StochasticQuantization, bad: float) -> None:
    payload = compressor.compress(np.array([1.0, bad, -2.0]), draws())

    assert not np.isfinite(dense(payload)).any()


class TestFixedRange:
    def test_clips_coordinates(self) -> None:
        sent = dense(FIXED.compress(np.array([-50.0, 50.0, -1.0, 2.0]), draws()))

        assert sent.tolist() == [-1.0, 2.0, -1.0, 2.0]

    def test_has_no_delta(self) -> None:
        """E‖C(0)‖² = −Q a b: no δ bounds that (LAD, Definition 2)."""
        squares = dense(FIXED.compress(np.zeros(4000), draws())) ** 2

        assert abs(np.mean(squares) - 2) <= 4.5 * np.std(squares) / np.sqrt(4000)
        assert FIXED.delta(6) is None
        assert FIXED.alpha(6) is None

    @pytest.mark.parametrize(
        "range", [(), (1.0,), (1.0, 1.0), (2.0, 1.0), (0.0, np.inf), (np.nan, 1.0), (0.0, 1.0, 2.0)]
    )
    def test_rejects_an_invalid_range(self, range: tuple[float, ...]) -> None:
        with raises("invalid-value", "range"):
            StochasticQuantization(range)
