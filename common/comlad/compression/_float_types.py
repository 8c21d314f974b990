"""Float types of the values that are sent, and stochastic rounding to float16 and bfloat16.

Stochastic rounding takes one of the two neighbours of a value in the shorter type, the upper
one with probability equal to the value's relative position between them, so that the result
is unbiased. A value that the type can represent stays unchanged, but −0 becomes 0. One random
number is drawn per value. All steps are exact, except that a probability is a multiple of
2^-53, as the random numbers are.
"""

from math import frexp, isfinite, ldexp
from typing import Any, Literal

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.compression._packing import largest_magnitude
from comlad.compression._payload import Buffer, Payload
from comlad.compression._protocol import Draws, Preserved
from comlad.errors import MessageError

ValueType = Literal["float64", "float32", "float16", "bfloat16"]
TWO_BYTE_TYPES: tuple[ValueType, ...] = ("float16", "bfloat16")

# To copy so many bytes takes less time than to make a view of them.
_SHORT_BYTES = 2**12


class _Floats:
    """float64, or the nearest float32, whose rounding error is ignored in δ."""

    delta = 0.0

    def __init__(self, dtype: str, preserves: Preserved) -> None:
        self._dtype, self.preserves = np.dtype(dtype), preserves

    def size(self, count: int) -> int:
        return count * self._dtype.itemsize

    def write(self, vector: NDArray[Any], draws: Draws) -> Payload:
        values = np.ascontiguousarray(vector, self._dtype)
        is_short = values.nbytes <= _SHORT_BYTES
        return Payload(values, values.tobytes() if is_short else values.view(np.uint8).data)

    def read(self, data: Buffer) -> NDArray[Any]:
        return np.frombuffer(data, self._dtype)


class _Float16:
    """Values h · 2^e: an int16 e, then float16 numbers h, the largest |h| from 2^14 to 2^15.

    δ holds for fewer than 2^45 values: the spacing is 2^-10 of the power of two below a value, or
    at most 2^-38 of the largest value. Values from 65 504 · 2^1008 up, just below the largest
    float64, can overflow.
    """

    delta = 2.0**-22
    preserves: Preserved = "nothing"
    # With the lowest e, the smallest float16 becomes the smallest float64; with the highest, the
    # largest one still fits into a float64.
    _LOWEST, _HIGHEST = -1050, 1008

    def size(self, count: int) -> int:
        return 2 + 2 * count

    def write(self, vector: NDArray[Any], draws: Draws) -> Payload:
        largest, exponent = float(np.abs(vector).max()), 0
        if isfinite(largest):
            if largest:
                exponent = min(max(frexp(largest)[1] - 15, self._LOWEST), self._HIGHEST)
            multiples, exponents = _round_stochastically(vector, draws.rng, 11, exponent - 24)
            exponents -= exponent
            halves = np.ldexp(multiples, exponents, out=multiples).astype("<f2")
        else:
            halves = np.full(len(vector), np.nan, "<f2")
        data = exponent.to_bytes(2, "little", signed=True) + halves.tobytes()
        return Payload(halves.astype(np.float64) * ldexp(1, exponent), data)

    def read(self, data: Buffer) -> NDArray[Any]:
        exponent = int.from_bytes(data[:2], "little", signed=True)
        if not self._LOWEST <= exponent <= self._HIGHEST:
            raise MessageError(f"{exponent} as exponent: must be {self._LOWEST} to {self._HIGHEST}")
        halves = np.frombuffer(data, "<f2", offset=2)
        largest = float(np.uint16(largest_magnitude(halves.view("<u2"), 16)).view(np.float16))
        if not isfinite(largest):
            raise MessageError(f"{largest} as a value: must be finite")
        if not largest and exponent:
            raise MessageError(f"{exponent} as exponent of zeros only: must be 0")
        is_small = 0 < largest < 2**14 and exponent > self._LOWEST
        if is_small or (largest > 2**15 and exponent < self._HIGHEST):
            raise MessageError(f"{largest} as the largest magnitude: must be from 2^14 to 2^15")
        return halves.astype(np.float64) * ldexp(1, exponent)


class _Bfloat16:
    """The upper half of a float32 for each value.

    δ holds if no value except 0 is below 2^-126: the spacing is 2^-7 of the power of two below a
    value, but at least 2^-133. Values above the largest bfloat16, just below 2^128, can overflow.
    """

    delta = 2.0**-16
    preserves: Preserved = "nothing"

    def size(self, count: int) -> int:
        return 2 * count

    def write(self, vector: NDArray[Any], draws: Draws) -> Payload:
        multiples, exponents = _round_stochastically(vector, draws.rng, 8, -133)
        values = np.ldexp(multiples, exponents, out=multiples).astype(np.float32)
        return Payload(values, (values.view(np.uint32) >> 16).astype("<u2").tobytes())

    def read(self, data: Buffer) -> NDArray[Any]:
        codes = np.frombuffer(data, "<u2")
        largest_magnitude(codes, 16)  # rejects −0
        return (codes.astype(np.uint32) << 16).view(np.float32)


# Each type has the `size` of so many values, rounds and `write`s them, and `read`s that many bytes.
FLOAT_TYPES: dict[ValueType, _Floats | _Float16 | _Bfloat16] = {
    "float64": _Floats("<f8", "linearity"),
    "float32": _Floats("<f4", "equality"),
    "float16": _Float16(),
    "bfloat16": _Bfloat16(),
}


def _round_stochastically(
    vector: NDArray[np.float64], rng: Generator, significant: int, smallest: int
) -> tuple[NDArray[np.float64], NDArray[np.int32]]:
    """Integers m and exponents e such that m · 2^e is the vector in expectation.

    2^e is the spacing of numbers with `significant` bits, but at least 2^smallest.
    """
    # In place: memory for one more array of this length costs as much as all of the rest.
    fractions, exponents = np.frexp(vector)
    exponents -= significant
    np.maximum(exponents, smallest, out=exponents)
    np.ldexp(vector, -exponents, out=fractions)
    multiples = np.floor(fractions)
    fractions -= multiples
    multiples += rng.random(len(vector)) < fractions  # also turns −0 into 0
    return multiples, exponents
