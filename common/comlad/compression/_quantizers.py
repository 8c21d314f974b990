"""Quantizers that send float64 scales and a short code per value, and the base of all quantizers.

Codes are packed without padding, lowest bit first. Unused bits must be 0 and −0 is not allowed, so
every payload has exactly one valid encoding. The number of bytes is checked before unpacking.
"""

import logging
import struct
from abc import ABC, abstractmethod
from dataclasses import dataclass
from math import copysign, inf, isfinite, nan, sqrt
from typing import Annotated, Any, ClassVar, Literal

import numpy as np
from numpy.typing import NDArray

from comlad.compression._protocol import (
    Buffer,
    Draws,
    Indices,
    Payload,
    Preserved,
    alpha_from_delta,
    malformed,
    not_finite,
    wrong_size,
)
from comlad.config import Validated, require

# With more levels, a value would take more than 17 bits.
_Levels = Annotated[int, lambda levels: 1 <= levels < 2**16, "must be from 1 to 65535"]
# A byte holds five base-3 digits, lowest first: 0 for 0, 1 for ‖g‖∞, 2 for −‖g‖∞.
_PLACES = 3 ** np.arange(5, dtype=np.uint8)
_DIGITS = np.arange(3**5, dtype=np.uint8)[:, None] // _PLACES % 3  # the digits of each byte
_SCALE_BYTES = 8  # a float64
_SCALE_BITS = 8 * _SCALE_BYTES

logger = logging.getLogger(__name__)


class Quantizer(Validated, ABC):
    """A base class for compressors that send all Q values in a fixed number of bits."""

    __slots__ = ()

    @abstractmethod
    def _bits(self, dimension: int) -> int:
        """The size of the values of a vector with this length, including any scales."""

    @abstractmethod
    def _read_values(self, data: Buffer, dimension: int) -> NDArray[Any]:
        """Check and decode bytes of the right size."""

    def check(self, dimension: int) -> None:
        """Accept every length."""

    def read(self, values: Buffer, indices: bytes, dimension: int, mask: Indices | None) -> Payload:
        expected_size = self.max_bytes(dimension)
        if len(values) != expected_size:
            raise wrong_size("values", len(values), expected_size)
        if indices:
            raise wrong_size("indices", len(indices), 0)
        return Payload(self._read_values(values, dimension), values)

    def max_bytes(self, dimension: int) -> int:
        return ceil_div(self._bits(dimension), 8)

    def payload_bits(self, dimension: int) -> float:
        return self._bits(dimension)

    def delta(self, dimension: int) -> float | None:
        return None

    def alpha(self, dimension: int) -> float | None:
        return alpha_from_delta(self.delta(dimension))


@dataclass(frozen=True, slots=True)
class Qsgd(Quantizer):
    """QSGD quantization to multiples of ‖g‖/s (Alistarh et al., NeurIPS 2017, arXiv 1610.02132).

    C(g)_q = ‖g‖ sgn(g_q) ℓ_q/s, where ℓ_q is an unbiased random rounding of r_q = s|g_q|/‖g‖ to an
    adjacent integer. Unbiased, with E‖C(g) − g‖² = ‖g‖²/s² Σ φ(r_q), where
    φ(r) = (r − ⌊r⌋)(1 − r + ⌊r⌋) and Σ r_q² = s². The paper's bound is δ = min(Q/s², √Q/s). A
    tighter bound follows from φ(r) ≤ 1/4 and φ(r) = r − r² for r ≤ 1:

    - δ = √Q/s − 1 if s ≤ √Q/2 or s = 1, attained when all magnitudes are equal;
    - δ = Q/(4s²) otherwise, attained when each r_q is an integer plus 1/2, which requires
      that 4s² is a sum of Q odd squares.

    Args:
        levels: s, from 1 to 65,535. A coordinate takes 1 + ⌈log₂(s + 1)⌉ bits.
    """

    scale_count: ClassVar[int] = 1

    levels: _Levels

    def compress(self, vector: NDArray[np.float64], draws: Draws) -> Payload:
        magnitudes = np.abs(vector)
        largest = float(magnitudes.max())
        if not 0 < largest < inf:  # the server rejects a non-finite norm
            return self._payload(largest, np.zeros(len(vector), np.int32))

        magnitudes /= largest  # so that no square overflows or underflows
        norm = sqrt((magnitudes * magnitudes).sum())
        ratios = magnitudes / norm * self.levels
        multiples = np.floor(ratios)
        multiples += draws.rng.random(len(vector)) < ratios - multiples  # rounds up at random
        signed_multiples = np.copysign(multiples, vector).astype(np.int32)
        return self._payload(largest * norm, signed_multiples)

    def _payload(self, norm: float, multiples: NDArray[np.int32]) -> Payload:
        """Encode the norm, then each level ℓ with a sign bit on top."""
        codes = (multiples < 0).astype(np.int32) << (self._width - 1)
        codes |= np.abs(multiples)
        data = _pack_scales(norm) + pack_codes(codes, self._width)
        return Payload(norm * (multiples / self.levels), data)  # norm · ℓ could overflow

    def _read_values(self, data: Buffer, dimension: int) -> NDArray[Any]:
        norm = _unpack_scale(data, "the norm")
        codes = unpack_codes(data[_SCALE_BYTES:], dimension, self._width)
        largest_level = largest_magnitude(codes, self._width)
        if largest_level > self.levels:
            raise malformed(f"a value has level {largest_level}, but the maximum is {self.levels}")
        if norm == 0:
            _require_zeros(codes, "the norm is 0")

        sign_bit = 1 << (self._width - 1)
        int_codes = codes.view(np.int32)
        multiples = np.where(int_codes < sign_bit, int_codes, sign_bit - int_codes)
        return norm * (multiples / self.levels)

    def _bits(self, dimension: int) -> int:
        return _SCALE_BITS + dimension * self._width

    def delta(self, dimension: int) -> float:
        s = self.levels
        if dimension == 1:
            return 0.0
        if s == 1 or 2 * s <= sqrt(dimension):
            return sqrt(dimension) / s - 1
        return dimension / (4 * s**2)

    @property
    def _width(self) -> int:
        return 1 + self.levels.bit_length()  # ⌈log₂(s + 1)⌉ bits hold 0..s


@dataclass(frozen=True, slots=True)
class TernGrad(Quantizer):
    """TernGrad: −1, 0 or 1 times ‖g‖∞ (Wen et al., NeurIPS 2017, arXiv 1705.07878).

    g_q becomes ‖g‖∞ sgn(g_q) with probability |g_q|/‖g‖∞, and 0 otherwise. Unbiased, with
    E‖C(g) − g‖² = ‖g‖∞ ‖g‖₁ − ‖g‖² ≤ δ‖g‖² and δ = (√Q − 1)/2, attained when one magnitude is 1 and
    all others are 1/(√Q + 1). Unlike the paper, we use one scale for the whole vector, and omit
    gradient clipping because it adds bias. Five coordinates take one byte.
    """

    scale_count: ClassVar[int] = 1

    def compress(self, vector: NDArray[np.float64], draws: Draws) -> Payload:
        magnitudes = np.abs(vector)
        scale = float(magnitudes.max())
        count = len(vector)
        digits = np.zeros(5 * ceil_div(count, 5), np.uint8)
        if 0 < scale < inf:  # the server rejects a non-finite scale
            is_kept = draws.rng.random(count) < magnitudes / scale
            digits[:count] = is_kept
            digits[:count] += is_kept & (vector < 0)  # the digit of a negative value is 2

        octets = digits.reshape(-1, 5) @ _PLACES
        data = _pack_scales(scale) + octets.tobytes()
        zero = 0 * scale  # NaN if the scale is not finite
        return Payload(np.take([zero, scale, -scale], digits[:count]), data)

    def _read_values(self, data: Buffer, dimension: int) -> NDArray[Any]:
        scale = _unpack_scale(data, "the scale")
        octets = np.frombuffer(data, np.uint8, offset=_SCALE_BYTES)
        if octets.max() >= len(_DIGITS):
            raise malformed(f"the byte {octets.max()} is too large for five base-3 digits")

        digits = _DIGITS.take(octets, axis=0).reshape(-1)
        if digits[dimension:].any():
            raise malformed("the unused digits of the last byte must be 0")
        if scale == 0:
            _require_zeros(digits, "the scale is 0")
        return np.take([0, scale, -scale], digits[:dimension])

    def _bits(self, dimension: int) -> int:
        return _SCALE_BITS + 8 * ceil_div(dimension, 5)

    def delta(self, dimension: int) -> float:
        return (sqrt(dimension) - 1) / 2


@dataclass(frozen=True, slots=True)
class ScaledSign(Quantizer):
    """Scaled sign: sgn(g) times the mean magnitude (Karimireddy et al., ICML 2019, 1901.09847).

    C(g) = ‖g‖₁/Q · sgn(g), where sgn(0) = 1, so one bit per coordinate is enough.
    ‖C(g) − g‖² = ‖g‖² − ‖g‖₁²/Q ≤ (1 − α)‖g‖² with α = 1/Q, attained by a vector with one
    non-zero coordinate. Biased; needs error feedback.
    """

    scale_count: ClassVar[int] = 1
    preserves: ClassVar[Preserved] = "equality"

    def compress(self, vector: NDArray[np.float64], draws: Draws) -> Payload:
        magnitudes = np.abs(vector)
        scale = float(magnitudes.max())
        if 0 < scale < inf:  # the server rejects a non-finite scale
            # Divide first, because the sum could overflow. Tiny magnitudes can give a scale of 0.
            scale *= float((magnitudes / scale).mean())

        is_negative = (vector < 0) & (scale > 0)
        data = _pack_scales(scale) + _pack_bits(is_negative)
        return Payload(np.take([scale, -scale], is_negative), data)

    def _read_values(self, data: Buffer, dimension: int) -> NDArray[Any]:
        scale = _unpack_scale(data, "the scale")
        is_negative = _unpack_bits(data[_SCALE_BYTES:], dimension)
        if scale == 0:
            _require_zeros(is_negative, "the scale is 0")
        return np.take([scale, -scale], is_negative)

    def _bits(self, dimension: int) -> int:
        return _SCALE_BITS + dimension

    def alpha(self, dimension: int) -> float:
        return 1 / dimension


@dataclass(frozen=True, slots=True)
class StochasticQuantization(Quantizer):
    """Stochastic quantization to two levels, one bit per coordinate (LAD, Section V).

    The two levels are a and b. Coordinate g_q becomes b with probability (g_q − a)/(b − a), and a
    otherwise. With a = min g and b = max g, the compressor is unbiased, and
    E‖C(g) − g‖² = Σ (b − g_q)(g_q − a) ≤ (Q/2 − 1) ‖g‖². The bound is attained by
    g = (−1, 1, 0, …, 0). If a = b, the vector is sent exactly.

    A fixed `range` violates the paper's Definition 2 of an unbiased compressor. Coordinates outside
    the range are clipped, and even g = 0 has a non-zero error, so δ is infinite.

    Args:
        range: The two levels: "data" for the minimum and maximum of each vector, or a fixed [a, b].
    """

    scale_count: ClassVar[int] = 2

    range: Literal["data"] | tuple[float, ...] = "data"

    def __post_init__(self) -> None:
        if self.range == "data":
            return
        is_ascending_pair = len(self.range) == 2 and self.range[0] < self.range[1]
        is_valid = is_ascending_pair and all(isfinite(level) for level in self.range)
        require(
            is_valid, "range", self.range, 'must be "data" or two finite numbers in ascending order'
        )

    def check(self, dimension: int) -> None:
        """Accept every length, and warn about a fixed range."""
        if self.range != "data":
            logger.warning(
                "stochastic-quantization clips coordinates outside the fixed range %s, so it is "
                'biased and has no variance bound δ; use range = "data" to avoid this',
                list(self.range),
            )

    def compress(self, vector: NDArray[np.float64], draws: Draws) -> Payload:
        low = float(vector.min())
        high = float(vector.max())
        if not (isfinite(low) and isfinite(high)):
            low = high = nan  # the server rejects NaN
        elif self.range != "data":
            low, high = self.range
            vector = vector.clip(low, high)
        low, high = low + 0.0, high + 0.0  # −0 becomes 0

        is_upper = np.zeros(len(vector), bool)
        if low < high:
            shrink = 1.0 if isfinite(high - low) else 0.5  # avoids overflow
            probabilities = (vector * shrink - low * shrink) / (high * shrink - low * shrink)
            is_upper = draws.rng.random(len(vector)) < probabilities

        data = _pack_scales(low, high) + _pack_bits(is_upper)
        return Payload(np.take([low, high], is_upper), data)

    def _read_values(self, data: Buffer, dimension: int) -> NDArray[Any]:
        low = _unpack_scale(data, "the lower level", least=-inf)
        high = _unpack_scale(data[_SCALE_BYTES : 2 * _SCALE_BYTES], "the upper level", least=low)
        is_fixed = self.range != "data"
        if is_fixed and self.range != (low, high):
            raise malformed(f"the range must be {list(self.range)}, but is {[low, high]}")

        is_upper = _unpack_bits(data[2 * _SCALE_BYTES :], dimension)
        if low == high:
            _require_zeros(is_upper, "both levels are equal")
        return np.take([low, high], is_upper)

    def _bits(self, dimension: int) -> int:
        return 2 * _SCALE_BITS + dimension

    def delta(self, dimension: int) -> float | None:
        return max(0.0, dimension / 2 - 1) if self.range == "data" else None


def ceil_div(numerator: int, denominator: int) -> int:
    """Divide integers, rounding up."""
    return (numerator + denominator - 1) // denominator


def _pack_scales(*scales: float) -> bytes:
    return struct.pack(f"<{len(scales)}d", *scales)


def _unpack_scale(data: Buffer, name: str, least: float = 0) -> float:
    """Read a scale from the first 8 bytes; it must be finite and at least `least`."""
    scale: float = struct.unpack_from("<d", data)[0]
    if not isfinite(scale):
        raise not_finite(name, scale)
    if scale < least:
        raise malformed(f"{name} must be at least {least}, but is {scale}")
    if scale == 0 and copysign(1, scale) < 0:
        raise malformed(f"{name} must not be negative zero")
    return scale


def _pack_bits(bits: NDArray[Any]) -> bytes:
    return np.packbits(bits, bitorder="little").tobytes()


def _unpack_bits(data: Buffer, count: int) -> NDArray[np.uint8]:
    require_zero_padding(data, count)
    return np.unpackbits(np.frombuffer(data, np.uint8), count=count, bitorder="little")


def pack_codes(codes: NDArray[Any], width: int) -> bytes:
    """Pack `width` bits per code; the codes must be below 2^width."""
    bits = np.empty((len(codes), width), np.uint8)
    for place in range(width):
        bits[:, place] = (codes >> place) & 1
    return _pack_bits(bits)


def unpack_codes(data: Buffer, count: int, width: int) -> NDArray[np.uint32]:
    """The inverse of `pack_codes`; raises MessageError unless the unused bits are 0."""
    bits = _unpack_bits(data, count * width).reshape(count, width)
    codes = np.zeros(count, np.uint32)
    for place in range(width):  # four times as fast as np.packbits on such short rows
        codes |= bits[:, place].astype(np.uint32) << np.uint32(place)
    return codes


def largest_magnitude(codes: NDArray[Any], width: int) -> int:
    """The largest magnitude of codes whose top bit is the sign; raises MessageError for −0."""
    sign_bit = 1 << (width - 1)
    if (codes == sign_bit).any():
        raise malformed("a value is encoded as negative zero")
    magnitudes = codes & (sign_bit - 1)
    return int(magnitudes.max())


def _require_zeros(codes: NDArray[Any], condition: str) -> None:
    if codes.any():
        raise malformed(f"all codes must be 0 when {condition}")


def require_zero_padding(data: Buffer, used_bits: int) -> None:
    """Raise MessageError if the last byte has a bit set beyond the `used_bits` of all codes."""
    bits_in_last_byte = used_bits % 8
    if bits_in_last_byte > 0 and (data[-1] >> bits_in_last_byte) != 0:
        raise malformed("the unused bits of the last byte must be 0")
