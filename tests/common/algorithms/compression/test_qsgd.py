import numpy as np
import pytest
from support.expected_errors import raises
from support.samples import dense, draws, fresh_rng

from comlad.algorithms.compression import Payload, Qsgd


def norm_of(payload: Payload) -> float:
    return float(np.frombuffer(payload.value_bytes, "<f8", 1)[0])


@pytest.mark.parametrize("levels", [1, 2, 3, 4, 255, 65_535])
def test_agrees_with_a_loop(levels: int) -> None:
    vector = fresh_rng().standard_cauchy(200)
    rng = fresh_rng(9)

    payload = Qsgd(levels).compress(vector, draws(9))

    norm = sum(value**2 for value in vector) ** 0.5
    assert norm_of(payload) == pytest.approx(norm)
    for value, found in zip(vector, np.rint(payload.values / norm * levels), strict=True):
        exact = levels * abs(value) / norm
        expected = int(exact) + (rng.random() < exact % 1)
        assert found == (expected if value > 0 else -expected)


@pytest.mark.parametrize("levels", [1, 4])
def test_is_exact_for_a_single_coordinate(levels: int) -> None:
    vector = np.array([0.0, 0.0, -7.0, 0.0])

    assert dense(Qsgd(levels).compress(vector, draws())).tolist() == vector.tolist()


def test_norm_is_right_where_squares_overflow() -> None:
    payload = Qsgd(4).compress(np.array([3e200, -4e200]), draws())

    assert norm_of(payload) == pytest.approx(5e200)
    assert np.isfinite(payload.values).all()


def test_norm_is_right_where_squares_vanish() -> None:
    payload = Qsgd(4).compress(np.array([3e-200, -4e-200]), draws())

    assert norm_of(payload) == pytest.approx(5e-200)


@pytest.mark.parametrize(
    ("vector", "norm"), [([1.7e308] * 2, np.inf), ([np.inf, 1.0], np.inf), ([np.nan, 1.0], np.nan)]
)
def test_norm_is_not_finite_if_the_vector_has_none(vector: list[float], norm: float) -> None:
    with np.errstate(invalid="ignore"):
        payload = Qsgd(4).compress(np.array(vector), draws())

    assert not np.isfinite(payload.values).any()
    assert norm_of(payload) == pytest.approx(norm, nan_ok=True)


@pytest.mark.parametrize("levels", [0, -1, 65_536])
def test_rejects_invalid_levels(levels: int) -> None:
    with raises("invalid-value", "levels"):
        Qsgd(levels)


@pytest.mark.parametrize(
    ("levels", "bits"), [(1, 2), (2, 3), (3, 3), (4, 4), (7, 4), (8, 5), (255, 9), (65_535, 17)]
)
def test_bits_of_a_coordinate(levels: int, bits: int) -> None:
    assert Qsgd(levels).payload_bits(100) == 64 + 100 * bits
