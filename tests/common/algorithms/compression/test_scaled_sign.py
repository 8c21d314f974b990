import numpy as np
import pytest
from support.samples import dense, draws, fresh_rng

from comlad.algorithms.compression import ScaledSign


def test_sends_signs_times_the_mean_magnitude() -> None:
    sent = dense(ScaledSign().compress(np.array([1.0, -2.0, 6.0]), draws()))

    assert sent.tolist() == [3.0, -3.0, 3.0]


def test_neighboring_zeros_get_opposite_signs() -> None:
    sent = dense(ScaledSign().compress(np.array([0.0, -0.0, -4.0, 8.0]), draws()))

    assert sent.tolist() == [3.0, -3.0, -3.0, 3.0]


@pytest.mark.parametrize("zeros", [0, 1, 5])
def test_error_agrees_with_the_formula(zeros: int) -> None:
    """‖C(g) − g‖² = ‖g‖² − ‖g‖₁²/Q (Karimireddy et al., ICML 2019, Lemma 8)."""
    vector = fresh_rng().normal(0, 3, 12)
    vector[:zeros] = 0

    error = ((dense(ScaledSign().compress(vector, draws())) - vector) ** 2).sum()

    square = (vector**2).sum()
    assert error == pytest.approx(square - np.abs(vector).sum() ** 2 / 12)
    assert error <= (1 - ScaledSign().alpha(12)) * square


def test_alpha_is_attained_by_a_single_coordinate() -> None:
    vector = np.zeros(12)
    vector[4] = -5

    error = ((dense(ScaledSign().compress(vector, draws())) - vector) ** 2).sum()

    assert error == pytest.approx((1 - ScaledSign().alpha(12)) * 25)


def test_scale_is_right_where_the_sum_overflows() -> None:
    sent = dense(ScaledSign().compress(np.full(5, -1.7e308), draws()))

    assert sent.tolist() == [-1.7e308] * 5


@pytest.mark.parametrize("vector", [[0.0, -0.0, 0.0], [-5e-324, 0.0, 0.0]])
def test_signs_are_positive_if_the_scale_is_zero(vector: list[float]) -> None:
    assert ScaledSign().compress(np.array(vector), draws()).value_bytes == bytes(9)


@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
def test_non_finite_vectors_stay_non_finite(bad: float) -> None:
    assert not np.isfinite(dense(ScaledSign().compress(np.array([bad, 1.0]), draws()))).any()
