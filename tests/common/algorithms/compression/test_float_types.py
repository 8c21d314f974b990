"""Stochastic rounding to float16 and bfloat16: exact, and unbiased."""

from fractions import Fraction
from math import floor, inf, nan
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp
from numpy.random import Generator
from numpy.typing import NDArray
from support.samples import dense, fresh_rng, repeatable

from comlad.algorithms.compression import Draws, Identity, Payload

GREATEST = float(np.finfo(np.float64).max)
GREATEST_FLOAT16 = 65_504 * 2.0**1008
GREATEST_BFLOAT16 = 255 * 2.0**120

anything = hnp.arrays(
    np.float64,
    st.integers(1, 8),
    elements=st.floats(-GREATEST_FLOAT16, GREATEST_FLOAT16)
    | st.floats(-1e-300, 1e-300)
    | st.builds(lambda exponent: 2.0**exponent, st.integers(-1074, 1023)),
)
moderate = hnp.arrays(
    np.float64,
    st.integers(1, 8),
    elements=st.floats(-GREATEST_BFLOAT16, GREATEST_BFLOAT16) | st.floats(-1e-36, 1e-36),
)


def to_float16(vector: NDArray[np.float64], rng: Generator) -> Payload:
    return Identity("float16").compress(vector, Draws(lambda: rng))


def to_bfloat16(vector: NDArray[np.float64], rng: Generator) -> Payload:
    return Identity("bfloat16").compress(vector, Draws(lambda: rng))


def exponent_of(payload: Payload) -> int:
    return int.from_bytes(payload.value_bytes[:2], "little", signed=True)


def power_below(value: float | Fraction) -> int:
    """The e with 2^e ≤ |value| < 2^(e+1)."""
    exact = abs(Fraction(value))
    guess = exact.numerator.bit_length() - exact.denominator.bit_length()
    return guess if Fraction(2) ** guess <= exact else guess - 1


def round_exactly(vector: NDArray[np.float64], significant: int, smallest: int) -> list[float]:
    """Stochastic rounding by its definition, in exact fractions."""
    rng = fresh_rng(9)
    rounded = []
    for value in vector:
        spacing = Fraction(2) ** smallest
        if value:
            spacing = max(spacing, Fraction(2) ** (power_below(value) + 1 - significant))
        place = Fraction(value) / spacing
        up = rng.random() < place - floor(place)
        rounded.append(float((floor(place) + up) * spacing))
    return rounded


@settings(repeatable, max_examples=80)
@given(anything)
def test_float16_agrees_with_exact_fractions(vector: NDArray[np.float64]) -> None:
    sent = to_float16(vector, fresh_rng(9))

    assert sent.values.tolist() == round_exactly(vector, 11, exponent_of(sent) - 24)


@settings(repeatable, max_examples=80)
@given(moderate)
def test_bfloat16_agrees_with_exact_fractions(vector: NDArray[np.float64]) -> None:
    assert to_bfloat16(vector, fresh_rng(9)).values.tolist() == round_exactly(vector, 8, -133)


@settings(repeatable, max_examples=80)
@given(anything)
def test_float16_exponent_uses_the_whole_range(vector: NDArray[np.float64]) -> None:
    sent = to_float16(vector, fresh_rng())

    greatest = np.abs(np.frombuffer(sent.value_bytes[2:], "<f2").astype(np.float64)).max()
    if not vector.any():
        assert (exponent_of(sent), greatest) == (0, 0)
    elif abs(vector).max() < 2.0**-1036:
        assert exponent_of(sent) == -1050
        assert greatest > 0
    elif abs(vector).max() >= 2.0**1023:
        assert exponent_of(sent) == 1008
        assert greatest >= 2**15
    else:
        assert -1050 <= exponent_of(sent) <= 1008
        assert 2**14 <= greatest <= 2**15


# Relative positions between two neighbours.
POSITIONS = np.array([0.5, -0.25, 0.75, -0.125, 0.01, -0.99])
# The smallest positive numbers; the numbers up to a hundred of them are their multiples.
SMALL = {
    "float16": (to_float16, 2.0**-38),  # beside a largest value of 1
    "bfloat16": (to_bfloat16, 2.0**-133),
}


@pytest.mark.parametrize(("to_half", "least"), SMALL.values(), ids=SMALL)
@pytest.mark.parametrize("above", [0, 100])
def test_is_unbiased_for_small_values(to_half: Any, least: float, above: int) -> None:
    multiples = POSITIONS + above * np.sign(POSITIONS)
    vector = np.append(1.0, multiples * least)
    rng = fresh_rng()
    count = 1500

    sent = np.array([to_half(vector, rng).values for _ in range(count)])[:, 1:] / least

    deviations = np.sqrt(np.abs(POSITIONS) * (1 - np.abs(POSITIONS)) / count)
    assert (np.abs(sent.mean(axis=0) - multiples) <= 4.5 * deviations).all()
    for column, multiple in zip(sent.T, multiples, strict=True):
        assert set(column) == {floor(multiple), floor(multiple) + 1}


@pytest.mark.parametrize("exponent", [-1050, -1049, -24, 0, 1, 1007, 1008])
def test_float16_numbers_stay_unchanged(exponent: int) -> None:
    bits = fresh_rng().permutation(0x7800).astype(np.uint16)  # all up to 2^15
    halves = np.append(bits, bits[bits > 0] | 0x8000).astype(np.uint16).view(np.float16)
    vector = np.ldexp(halves.astype(np.float64), exponent)

    sent = to_float16(vector, fresh_rng())

    assert exponent_of(sent) == exponent
    assert sent.value_bytes[2:] == halves.tobytes()
    assert dense(sent).tobytes() == vector.tobytes()


def test_bfloat16_numbers_stay_unchanged() -> None:
    bits = np.arange(0x7F80, dtype=np.uint16)
    bits = np.append(bits, bits[1:] | np.uint16(0x8000))
    vector = (bits.astype(np.uint32) << np.uint32(16)).view(np.float32).astype(np.float64)

    sent = to_bfloat16(vector, fresh_rng())

    assert sent.value_bytes == bits.tobytes()
    assert dense(sent).tobytes() == vector.tobytes()


@pytest.mark.parametrize("to_half", [to_float16, to_bfloat16])
class TestBothTypes:
    @pytest.mark.parametrize("vector", [[0.0] * 3, [1.0, 2.0, -0.0], [0.1, 1e-300, -0.1]])
    def test_draws_one_number_per_value(self, to_half: Any, vector: list[float]) -> None:
        rng = fresh_rng()
        other = fresh_rng()

        to_half(np.array(vector), rng)

        other.random(3)
        assert rng.random() == other.random()

    def test_never_gives_negative_zero(self, to_half: Any) -> None:
        vector = np.array([-0.0, -1e-300, -1e-50, -5e-324, 1.0])

        for seed in range(10):
            sent = to_half(vector, fresh_rng(seed)).values
            assert not np.signbit(sent[sent == 0]).any()

    @pytest.mark.parametrize("bad", [nan, inf, -inf])
    def test_non_finite_values_stay_non_finite(self, to_half: Any, bad: float) -> None:
        with np.errstate(invalid="ignore"):
            sent = to_half(np.array([1.0, bad]), fresh_rng()).values

        assert not np.isfinite(sent[1])


def test_float16_overflows_only_above_its_largest_value() -> None:
    vector = np.array([GREATEST_FLOAT16, -GREATEST_FLOAT16, 2.0**1023])

    assert to_float16(vector, fresh_rng()).values.tolist() == vector.tolist()
    with np.errstate(over="ignore"):
        assert to_float16(np.array([-GREATEST]), fresh_rng()).values.tolist() == [-inf]


def test_bfloat16_overflows_from_two_to_the_128th_on() -> None:
    vector = np.array([GREATEST_BFLOAT16, 2.0**128, -1e300])

    with np.errstate(over="ignore"):
        sent = to_bfloat16(vector, fresh_rng()).values

    assert sent.tolist() == [GREATEST_BFLOAT16, inf, -inf]


@pytest.mark.parametrize(
    ("to_half", "spacing", "delta"),
    [(to_float16, 2.0**-10, 2.0**-22), (to_bfloat16, 2.0**-7, 2.0**-16)],
)
def test_error_can_nearly_attain_delta(to_half: Any, spacing: float, delta: float) -> None:
    """Half way between a power of two and the next number, the error is the same either way."""
    vector = np.full(8, 1 + spacing / 2)

    error = ((to_half(vector, fresh_rng()).values - vector) ** 2).sum() / (vector**2).sum()

    assert delta / (1 + spacing) ** 2 <= error <= delta
