"""Compression by rounding to a smaller float type, or to powers of two.

Stochastic rounding picks one of a value's two neighbors in float16 or bfloat16. It picks the upper
one with a probability equal to the value's relative position between them, so the result is
unbiased. Representable values stay unchanged, except that −0 becomes 0. Each value consumes one
random number. The computation is exact, except that probabilities are multiples of 2^-53.
"""

from dataclasses import dataclass
from math import frexp, isfinite, ldexp
from typing import Any, Literal

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.compression._protocol import Buffer, Draws, Payload, Preserved, malformed, not_finite
from comlad.compression._quantizers import Quantizer, largest_magnitude, pack_codes, unpack_codes

ValueType = Literal["float64", "float32", "float16", "bfloat16"]
TWO_BYTE_TYPES: tuple[ValueType, ...] = ("float16", "bfloat16")

# Up to this size, copying the bytes is faster than creating a view.
_SHORT_BYTES = 2**12


@dataclass(frozen=True, slots=True)
class Identity(Quantizer):
    """No compression, C(g) = g, or rounding to a smaller float type.

    "float16" and "bfloat16" take two bytes per coordinate and use stochastic rounding, which is
    unbiased with δ = 2^-22 and 2^-16, respectively. "float16" scales the whole vector by a shared
    exponent, and covers magnitudes down to 2^-38 times the largest one. "bfloat16" has the exponent
    range of float32; its δ holds if no non-zero coordinate is below 2^-126.

    Args:
        dtype: The float type in which values are sent (default: the type of the gradients, which
            is float32 for neural networks and float64 otherwise).
    """

    dtype: ValueType | None = None

    @property
    def preserves(self) -> Preserved:
        return self._format.preserves

    def compress(self, vector: NDArray[Any], draws: Draws) -> Payload:
        return self._format.write(vector, draws)

    def _read_values(self, data: Buffer, dimension: int) -> NDArray[Any]:
        return self._format.read(data)

    def _bits(self, dimension: int) -> int:
        return 8 * self._format.size(dimension)

    def delta(self, dimension: int) -> float:
        return self._format.delta

    @property
    def _format(self) -> "_NativeFloat | _Float16 | _Bfloat16":
        return FLOAT_TYPES[self.dtype or "float64"]


@dataclass(frozen=True, slots=True)
class Natural(Quantizer):
    """Natural compression to signed powers of two (Horváth et al., MSML 2022, arXiv 1905.10988).

    A coordinate with 2^e ≤ |g_q| < 2^(e+1) becomes sgn(g_q) 2^e with probability
    2 − |g_q|/2^e, and sgn(g_q) 2^(e+1) otherwise. Unbiased with δ = 1/8, which is attained at
    |g_q| = 4/3 · 2^e.

    Magnitudes below the smallest representable power of two are rounded to 0 or to that power. The
    result is still unbiased, but the bound δ may not hold. Magnitudes above the largest power
    become infinite, and the server rejects the vector.

    Args:
        dtype: The float type that sets the range of the powers. "float32" covers 2^−126 to 2^127
            with 9 bits per coordinate; "float64" covers 2^−1022 to 2^1023 with 12 bits.
    """

    dtype: Literal["float32", "float64"] = "float32"

    def compress(self, vector: NDArray[np.float64], draws: Draws) -> Payload:
        min_exponent = np.finfo(self.dtype).minexp
        max_exponent = np.finfo(self.dtype).maxexp - 1
        magnitudes = np.abs(vector.astype(np.float64, copy=False))
        is_too_large = ~(magnitudes <= 2.0**max_exponent)  # includes NaN
        magnitudes[is_too_large] = 0

        uniforms = draws.rng.random(len(vector))
        mantissas, exponents = np.frexp(magnitudes)  # mantissas in [1/2, 1)
        rounds_up = uniforms < 2 * mantissas - 1
        powers = np.ldexp(1.0, exponents - 1 + rounds_up)

        smallest_power = 2.0**min_exponent
        is_tiny = magnitudes < smallest_power
        tiny_rounds_up = uniforms[is_tiny] < np.ldexp(magnitudes[is_tiny], -min_exponent)
        powers[is_tiny] = np.where(tiny_rounds_up, smallest_power, 0.0)
        powers[is_too_large] = np.inf

        values = (np.copysign(powers, vector) + 0.0).astype(self.dtype)  # −0 becomes 0
        mantissa_bits = 8 * values.itemsize - self._width
        codes = values.view(f"u{values.itemsize}") >> mantissa_bits
        return Payload(values, pack_codes(codes.astype(np.uint16), self._width))

    def _read_values(self, data: Buffer, dimension: int) -> NDArray[Any]:
        codes = unpack_codes(data, dimension, self._width)
        largest_magnitude(codes, self._width)  # rejects −0

        itemsize = np.dtype(self.dtype).itemsize
        mantissa_bits = 8 * itemsize - self._width
        bit_patterns = codes.astype(f"u{itemsize}") << mantissa_bits
        return np.asarray(bit_patterns.view(self.dtype))

    def _bits(self, dimension: int) -> int:
        return dimension * self._width

    def delta(self, dimension: int) -> float:
        return 1 / 8

    @property
    def _width(self) -> int:
        return 1 + np.finfo(self.dtype).nexp  # the sign and the exponent


class _NativeFloat:
    """float64 or float32, rounded to nearest. δ ignores the rounding error."""

    delta = 0.0

    def __init__(self, dtype: str, preserves: Preserved) -> None:
        self._dtype = np.dtype(dtype)
        self.preserves = preserves

    def size(self, count: int) -> int:
        return count * self._dtype.itemsize

    def write(self, vector: NDArray[Any], draws: Draws) -> Payload:
        values = np.ascontiguousarray(vector, self._dtype)
        if values.nbytes <= _SHORT_BYTES:
            return Payload(values, values.tobytes())
        return Payload(values, values.view(np.uint8).data)

    def read(self, data: Buffer) -> NDArray[Any]:
        return np.frombuffer(data, self._dtype)


class _Float16:
    """Values h · 2^e, sent as an int16 e and float16 numbers h with max |h| from 2^14 to 2^15.

    δ holds for fewer than 2^45 values: the spacing is 2^-10 times the power of two below a value,
    or at most 2^-38 times the largest value. Values of 65,504 · 2^1008 and above can overflow.
    """

    preserves: Preserved = "nothing"
    delta = 2.0**-22
    # The range of e: from mapping the smallest float16 to the smallest float64, up to the largest
    # e at which every float16 still fits into a float64.
    _MIN_EXPONENT = -1050
    _MAX_EXPONENT = 1008

    def size(self, count: int) -> int:
        return 2 + 2 * count

    def write(self, vector: NDArray[Any], draws: Draws) -> Payload:
        largest = float(np.abs(vector).max())
        exponent = 0
        if isfinite(largest):
            if largest > 0:
                _, largest_exponent = frexp(largest)
                exponent = largest_exponent - 15  # scales the largest value to below 2^15
                exponent = min(max(exponent, self._MIN_EXPONENT), self._MAX_EXPONENT)
            # float16 has 11 significant bits, and its smallest positive value is 2^-24.
            multiples, exponents = _round_stochastically(
                vector, draws.rng, significant_bits=11, min_exponent=exponent - 24
            )
            exponents -= exponent
            halves = np.ldexp(multiples, exponents, out=multiples).astype("<f2")
        else:
            halves = np.full(len(vector), np.nan, "<f2")

        data = exponent.to_bytes(2, "little", signed=True) + halves.tobytes()
        return Payload(halves.astype(np.float64) * ldexp(1, exponent), data)

    def read(self, data: Buffer) -> NDArray[Any]:
        exponent = int.from_bytes(data[:2], "little", signed=True)
        if not self._MIN_EXPONENT <= exponent <= self._MAX_EXPONENT:
            raise malformed(
                f"the exponent {exponent} is outside {self._MIN_EXPONENT} to {self._MAX_EXPONENT}"
            )

        halves = np.frombuffer(data, "<f2", offset=2)
        largest_code = largest_magnitude(halves.view("<u2"), width=16)
        largest = float(np.uint16(largest_code).view(np.float16))
        if not isfinite(largest):
            raise not_finite("the largest value", largest)
        if largest == 0 and exponent != 0:
            raise malformed(f"the exponent of an all-zero vector must be 0, but is {exponent}")

        is_too_small = 0 < largest < 2**14 and exponent > self._MIN_EXPONENT
        is_too_large = largest > 2**15 and exponent < self._MAX_EXPONENT
        if is_too_small or is_too_large:
            raise malformed(f"the largest float16 must be from 2^14 to 2^15, but is {largest}")
        return halves.astype(np.float64) * ldexp(1, exponent)


class _Bfloat16:
    """The upper half of a float32 for each value.

    δ holds if no non-zero value is below 2^-126: the spacing is 2^-7 times the power of two below
    a value, but at least 2^-133. Values above the largest bfloat16 (about 2^128) can overflow.
    """

    preserves: Preserved = "nothing"
    delta = 2.0**-16

    def size(self, count: int) -> int:
        return 2 * count

    def write(self, vector: NDArray[Any], draws: Draws) -> Payload:
        multiples, exponents = _round_stochastically(
            vector, draws.rng, significant_bits=8, min_exponent=-133
        )
        values = np.ldexp(multiples, exponents, out=multiples).astype(np.float32)
        upper_halves = (values.view(np.uint32) >> 16).astype("<u2")
        return Payload(values, upper_halves.tobytes())

    def read(self, data: Buffer) -> NDArray[Any]:
        codes = np.frombuffer(data, "<u2")
        largest_magnitude(codes, 16)  # rejects −0
        return (codes.astype(np.uint32) << 16).view(np.float32)


FLOAT_TYPES: dict[ValueType, _NativeFloat | _Float16 | _Bfloat16] = {
    "float64": _NativeFloat("<f8", "linearity"),
    "float32": _NativeFloat("<f4", "equality"),
    "float16": _Float16(),
    "bfloat16": _Bfloat16(),
}


def _round_stochastically(
    vector: NDArray[np.float64], rng: Generator, significant_bits: int, min_exponent: int
) -> tuple[NDArray[np.float64], NDArray[np.int32]]:
    """Integers m and exponents e such that m · 2^e equals the vector in expectation.

    2^e is the spacing of numbers with `significant_bits` bits, but e is at least `min_exponent`.
    """
    # In place: allocating another array of this length costs as much as all the arithmetic.
    fractions, exponents = np.frexp(vector)
    exponents -= significant_bits
    np.maximum(exponents, min_exponent, out=exponents)
    np.ldexp(vector, -exponents, out=fractions)
    multiples = np.floor(fractions)
    fractions -= multiples
    multiples += rng.random(len(vector)) < fractions  # also turns −0 into 0
    return multiples, exponents
