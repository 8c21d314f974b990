"""Stochastic rounding to float16 and bfloat16: exact, and unbiased."""

from collections.abc import Iterable, Iterator
from fractions import Fraction
from math import floor, inf, nan
from typing import Any

import numpy as np
import pytest
from numpy.random import Generator
from numpy.typing import NDArray
from support.samples import dense, fresh_rng

from comlad.algorithms.compression import Draws, Identity, Payload

GREATEST = float(np.finfo(np.float64).max)
GREATEST_FLOAT16 = 65_504 * 2.0**1008
GREATEST_BFLOAT16 = 255 * 2.0**120


def vectors_below(exponents: Iterable[int]) -> Iterator[NDArray[np.float64]]:
    """For each e, vectors whose largest magnitude is 2^e, or just below it."""
    rng = fresh_rng()
    for exponent in exponents:
        smaller = np.ldexp(rng.uniform(-1, 1, 7), exponent - rng.integers(50, size=7))
        for largest in (2.0**exponent, -(2.0**exponent) * (1 - 2.0**-30)):
            yield np.append(smaller, [largest, 0])


def to_float16(vector: NDArray[np.float64], rng: Generator) -> Payload:
    return Identity("float16").compress(vector, Draws(lambda: rng))


def to_bfloat16(vector: NDArray[Any], rng: Generator) -> Payload:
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


def test_float16_agrees_with_exact_fractions_and_uses_its_whole_range() -> None:
    for vector in vectors_below([-1074, -1060, -1037, -1036, -1035, -1022, -3, 0, 15, 1022, 1023]):
        sent = to_float16(vector, fresh_rng(9))

        exponent = min(max(power_below(np.abs(vector).max()) - 14, -1050), 1008)
        assert exponent_of(sent) == exponent
        assert sent.values.tolist() == round_exactly(vector, 11, exponent - 24)
        arrived = Identity("float16").read(sent.value_bytes, b"", len(vector), None)
        assert arrived.values.tolist() == sent.values.tolist()


def test_bfloat16_agrees_with_exact_fractions() -> None:
    for vector in vectors_below([-1074, -140, -133, -130, -126, -120, -100, 0, 127]):
        assert to_bfloat16(vector, fresh_rng(9)).values.tolist() == round_exactly(vector, 8, -133)


def test_bfloat16_rounds_float32_like_float64() -> None:
    # Random bit patterns cover all exponents, in three blocks. float64 follows the definition.
    patterns = fresh_rng(2).integers(2**32, size=2**16 + 999, dtype=np.uint32)
    vector = np.append(patterns.view(np.float32), np.array([0.0, -0.0, -1e-45], np.float32))
    vector = vector[np.abs(vector) < 3e38]

    fast = to_bfloat16(vector, fresh_rng())
    exact = to_bfloat16(vector.astype(np.float64), fresh_rng())

    assert bytes(fast.value_bytes) == bytes(exact.value_bytes)


@pytest.mark.parametrize("pattern", [0x7F800001, 0x7FFFFFFF, 0xFFFFFFFF])
def test_bfloat16_does_not_round_a_float32_nan_to_a_number(pattern: int) -> None:
    vector = np.array([0, pattern], np.uint32).view(np.float32)

    with np.errstate(invalid="ignore"):
        assert np.isnan(to_bfloat16(vector, fresh_rng()).values[1])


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
    count = 1500
    vector = np.append(1.0, np.tile(multiples * least, count))

    sent = to_half(vector, fresh_rng()).values[1:].astype(np.float64).reshape(count, -1) / least

    deviations = np.sqrt(np.abs(POSITIONS) * (1 - np.abs(POSITIONS)) / count)
    assert (np.abs(sent.mean(axis=0) - multiples) <= 4.5 * deviations).all()
    for column, multiple in zip(sent.T, multiples, strict=True):
        assert set(column) == {floor(multiple), floor(multiple) + 1}


@pytest.mark.parametrize("exponent", [-1050, 0, 1008])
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


def test_float16_sends_only_nan_if_its_exponent_is_undefined() -> None:
    assert np.isnan(to_float16(np.array([1.0, inf]), fresh_rng()).values).all()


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
