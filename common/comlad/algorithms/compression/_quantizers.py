"""QSGD, TernGrad, scaled sign and two-level quantization, and their base class.

Each quantizer C in this module encodes a vector g of dimension Q as one or two float64 scales,
followed by a short code for each coordinate g_q. An unbiased quantizer has a variance bound δ, with
E‖C(g) − g‖² ≤ δ‖g‖². A contractive one has a contraction factor α, with E‖C(g) − g‖² ≤ (1 − α)‖g‖².
The class attribute `scale_count` is the number of scales; the quantizer-range attack reads it.

Codes are packed without padding, lowest bit first. Unused bits must be 0 and −0 is not allowed, so
every payload has exactly one valid encoding. The number of bytes is checked before unpacking.

LAD is the method of Li, Allouah, Guerraoui, Skoglund and Xiao, "Byzantine-Robust and
Communication-Efficient Distributed Training: Compressive and Cyclic Gradient Coding", arXiv
2603.28780.
"""

import struct
from abc import ABC, abstractmethod
from dataclasses import dataclass
from math import copysign, inf, isfinite, log, nan, sqrt
from typing import Annotated, Any, ClassVar, Literal

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.compression._interface import (
    Buffer,
    CompressorCapabilities,
    Draws,
    Indices,
    Payload,
    Preserved,
    alpha_from_delta,
    malformed,
    not_finite,
    wrong_size,
)
from comlad.algorithms.compression._intervals import (
    OUTWARD,
    FreshDraws,
    Intervals,
    magnitude_intervals,
    within,
)
from comlad.algorithms.compression._signs import sign_bits
from comlad.config.checks import require
from comlad.config.fields import Validated

# With more levels, a value would take more than 17 bits.
_Levels = Annotated[int, lambda levels: 1 <= levels < 2**16, "must be from 1 to 65535"]
# TernGrad packs five base-3 digits into a byte, lowest first. The digits 0, 1 and 2 stand for the
# values 0, ‖g‖∞ and −‖g‖∞.
_POWERS_OF_THREE = 3 ** np.arange(5, dtype=np.uint8)
_DIGITS_OF_BYTE = np.arange(3**5, dtype=np.uint8)[:, None] // _POWERS_OF_THREE % 3  # shape (243, 5)
_SCALE_BYTES = 8  # a float64
_SCALE_BITS = 8 * _SCALE_BYTES


class Quantizer(Validated, ABC):
    """A base class for compressors that send every coordinate, in a payload of a fixed size."""

    __slots__ = ()

    @abstractmethod
    def _bits(self, dimension: int) -> int:
        """Return the number of bits in the payload of a vector, including any scales."""

    @abstractmethod
    def _read_values(self, data: Buffer, dimension: int) -> NDArray[Any]:
        """Decode `dimension` values; raise MessageError if their encoding is invalid.

        The caller has already checked the number of bytes.
        """

    def check(self, dimension: int) -> None:
        """Do nothing, because a quantizer can compress vectors of any dimension."""

    def read(self, values: Buffer, indices: bytes, dimension: int, mask: Indices | None) -> Payload:
        """Check and decode the untrusted bytes of a dense payload.

        `mask` is ignored, because a quantizer sends all coordinates.

        Raises:
            MessageError: `values` has the wrong size or an invalid encoding, or `indices` is not
                empty.
        """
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
        """Return the variance bound δ; None if the quantizer is biased, which is the default."""
        return None

    def alpha(self, dimension: int) -> float | None:
        """Return the contraction factor α; None if the quantizer is not known to be contractive."""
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

    Unlike the paper's Elias codes, our codes have a fixed width, so byte counts overstate QSGD's
    cost. If s is far below √Q, most values become zero. The median and the trimmed mean then
    discard the others, unless NNM comes first.

    Args:
        levels: s, from 1 to 65,535. A coordinate takes 1 + ⌈log₂(s + 1)⌉ bits.
    """

    # The payload starts with one float64 scale, the norm.
    scale_count: ClassVar[int] = 1

    levels: _Levels

    capabilities = CompressorCapabilities(checks_intervals=True, tolerates_rounding=True)

    def compress(self, vector: NDArray[np.float64], draws: Draws) -> Payload:
        magnitudes = np.abs(vector)
        largest = float(magnitudes.max())
        # A zero vector has no levels to compute. Nor does a non-finite vector: its norm is sent as
        # it is, and the server rejects it.
        if not 0 < largest < inf:
            return self._payload(largest, np.zeros(len(vector), np.int32))

        magnitudes /= largest  # so that no square overflows or underflows
        norm = sqrt((magnitudes * magnitudes).sum())
        ratios = magnitudes / norm * self.levels
        multiples = np.floor(ratios)
        multiples += draws.rng.random(len(vector)) < ratios - multiples  # rounds up at random
        signed_multiples = np.copysign(multiples, vector).astype(np.int32)
        return self._payload(largest * norm, signed_multiples)

    def _payload(self, norm: float, multiples: NDArray[np.int32]) -> Payload:
        """Encode the norm, and then each level ℓ with its sign in the highest bit of its code."""
        codes = (multiples < 0).astype(np.int32) << (self._width - 1)
        codes |= np.abs(multiples)
        data = _pack_scales(norm) + pack_codes(codes, self._width)
        # Divide by s first, because norm · ℓ could overflow.
        return Payload(norm * (multiples / self.levels), data)

    def _read_values(self, data: Buffer, dimension: int) -> NDArray[Any]:
        norm = _unpack_scale(data, "the norm")
        codes = unpack_codes(data[_SCALE_BYTES:], dimension, self._width)
        reject_negative_zero(codes, self._width)
        largest_level = largest_magnitude(codes, self._width)
        if largest_level > self.levels:
            raise malformed(f"a value has level {largest_level}, but the maximum is {self.levels}")
        if norm == 0:
            _require_zeros(codes, "the norm is 0")

        # The code of a negative value is sign_bit + ℓ, so sign_bit − code equals −ℓ.
        sign_bit = 1 << (self._width - 1)
        int_codes = codes.view(np.int32)
        multiples = np.where(int_codes < sign_bit, int_codes, sign_bit - int_codes)
        return norm * (multiples / self.levels)

    def could_produce(
        self, intervals: Intervals, sent: Payload, draws: FreshDraws, rounding: float
    ) -> bool:
        [norm] = np.frombuffer(sent.value_bytes, "<f8", self.scale_count)
        magnitudes = magnitude_intervals(intervals)
        # Dividing by the largest magnitude keeps the squares from overflowing.
        largest = magnitudes[1].max()
        sums_of_squares = np.square(magnitudes / (largest or 1)).sum(axis=1)
        possible_norms = largest * np.sqrt(sums_of_squares)

        fractions, multiples = np.modf(np.abs(intervals) / (norm or 1) * self.levels)
        multiples += draws().rng.random(intervals.shape[1]) < fractions  # rounds up at random
        possible_values = np.sign(intervals) * norm * (multiples / self.levels)
        return within(norm, possible_norms) and within(sent.values, possible_values)

    def _bits(self, dimension: int) -> int:
        return _SCALE_BITS + dimension * self._width

    def delta(self, dimension: int) -> float:
        s = self.levels
        if dimension == 1:
            return 0.0
        if s == 1 or 2 * s <= sqrt(dimension):
            return sqrt(dimension) / s - 1
        return dimension / (4 * s**2)

    def overlap(self, dimension: int) -> float:
        # A value is nonzero with probability r_q. For exponential r_q, E[r_q²]/E[r_q] = 2 E[r_q].
        mean_ratio = self.levels / sqrt(2 * dimension)
        return min(2 * mean_ratio, 1.0)

    @property
    def _width(self) -> int:
        """The number of bits in a code: one for the sign, and ⌈log₂(s + 1)⌉ for the level."""
        return 1 + self.levels.bit_length()


@dataclass(frozen=True, slots=True)
class TernGrad(Quantizer):
    """TernGrad: −1, 0 or 1 times ‖g‖∞ (Wen et al., NeurIPS 2017, arXiv 1705.07878).

    g_q becomes ‖g‖∞ sgn(g_q) with probability |g_q|/‖g‖∞, and 0 otherwise. Unbiased, with
    E‖C(g) − g‖² = ‖g‖∞ ‖g‖₁ − ‖g‖² ≤ δ‖g‖² and δ = (√Q − 1)/2, attained when one magnitude is 1 and
    all others are 1/(√Q + 1). Unlike the paper, we use one scale for the whole vector, and omit
    gradient clipping because it adds bias. Five coordinates take one byte.

    Most values become zero. The median and the trimmed mean then discard the others, unless NNM
    comes first.
    """

    scale_count: ClassVar[int] = 1

    capabilities = CompressorCapabilities(checks_intervals=True, tolerates_rounding=True)

    def compress(self, vector: NDArray[np.float64], draws: Draws) -> Payload:
        magnitudes = np.abs(vector)
        scale = float(magnitudes.max())
        count = len(vector)
        digits = np.zeros(5 * ceil_div(count, 5), np.uint8)
        # All digits stay 0 for a zero vector, and for a non-finite one, which the server rejects.
        if 0 < scale < inf:
            is_kept = draws.rng.random(count) < magnitudes / scale
            digits[:count] = is_kept
            digits[:count] += is_kept & (vector < 0)  # the digit of a negative value is 2

        octets = digits.reshape(-1, 5) @ _POWERS_OF_THREE
        data = _pack_scales(scale) + octets.tobytes()
        zero = 0 * scale  # NaN if the scale is not finite
        return Payload(np.take([zero, scale, -scale], digits[:count]), data)

    def _read_values(self, data: Buffer, dimension: int) -> NDArray[Any]:
        scale = _unpack_scale(data, "the scale")
        octets = np.frombuffer(data, np.uint8, offset=_SCALE_BYTES)
        if octets.max() >= len(_DIGITS_OF_BYTE):
            raise malformed(f"the byte {octets.max()} is too large for five base-3 digits")

        digits = _DIGITS_OF_BYTE.take(octets, axis=0).reshape(-1)
        if digits[dimension:].any():
            raise malformed("the unused digits of the last byte must be 0")
        if scale == 0:
            _require_zeros(digits, "the scale is 0")
        return np.take([0, scale, -scale], digits[:dimension])

    def could_produce(
        self, intervals: Intervals, sent: Payload, draws: FreshDraws, rounding: float
    ) -> bool:
        [scale] = np.frombuffer(sent.value_bytes, "<f8", self.scale_count)
        possible_scales = magnitude_intervals(intervals).max(axis=1)
        is_kept = draws().rng.random(intervals.shape[1]) < np.abs(intervals) / scale
        possible_values = np.sign(intervals) * scale * is_kept
        return within(scale, possible_scales) and within(sent.values, possible_values)

    def _bits(self, dimension: int) -> int:
        return _SCALE_BITS + 8 * ceil_div(dimension, 5)

    def delta(self, dimension: int) -> float:
        return (sqrt(dimension) - 1) / 2

    def overlap(self, dimension: int) -> float:
        # The largest magnitude is about ln Q + γ times the mean one, where γ is Euler's constant.
        nonzero_share = 1 / (log(dimension) + np.euler_gamma)
        return min(2 * nonzero_share, 1.0)  # the factor is that of `Qsgd.overlap`


@dataclass(frozen=True, slots=True)
class ScaledSign(Quantizer):
    """Scaled sign: sgn(g) times the mean magnitude (Karimireddy et al., ICML 2019, 1901.09847).

    C(g) = ‖g‖₁/Q · sgn(g), where sgn(0) alternates between 1 and −1, so a value takes one bit.
    ‖C(g) − g‖² = ‖g‖² − ‖g‖₁²/Q ≤ (1 − α)‖g‖² with α = 1/Q, attained by a vector with one
    non-zero coordinate. Biased; needs error feedback.
    """

    scale_count: ClassVar[int] = 1
    preserves: ClassVar[Preserved] = "equality"

    # No tolerance: near zero, a tiny change flips a sign, which is as large as any other value.
    capabilities = CompressorCapabilities(sends_signs=True, checks_intervals=True)

    def compress(self, vector: NDArray[np.float64], draws: Draws) -> Payload:
        magnitudes = np.abs(vector)
        scale = float(magnitudes.max())
        # The scale stays as it is for a zero vector, and for a non-finite one, which the server
        # rejects.
        if 0 < scale < inf:
            # Divide first, because the sum could overflow. Tiny magnitudes can give a scale of 0.
            scale *= float((magnitudes / scale).mean())

        is_negative = sign_bits(vector, draws) & (scale > 0)
        data = _pack_scales(scale) + _pack_bits(is_negative)
        return Payload(np.take([scale, -scale], is_negative), data)

    def _read_values(self, data: Buffer, dimension: int) -> NDArray[Any]:
        scale = _unpack_scale(data, "the scale")
        is_negative = _unpack_bits(data[_SCALE_BYTES:], dimension)
        if scale == 0:
            _require_zeros(is_negative, "the scale is 0")
        return np.take([scale, -scale], is_negative)

    def could_produce(
        self, intervals: Intervals, sent: Payload, draws: FreshDraws, rounding: float
    ) -> bool:
        [scale] = np.frombuffer(sent.value_bytes, "<f8", self.scale_count)
        possible_scales = magnitude_intervals(intervals).mean(axis=1)
        lower, upper = intervals
        is_negative = [lower <= 0, upper < 0]  # a zero may have either sign
        possible_values = np.where(is_negative, -scale, scale)
        return within(scale, possible_scales) and within(sent.values, possible_values)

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
    the range are clipped, and even g = 0 has a non-zero error, so there is no variance bound δ.

    Args:
        range: The two levels: "data" for the minimum and maximum of each vector, or a fixed [a, b].
    """

    scale_count: ClassVar[int] = 2

    range: Literal["data"] | tuple[float, ...] = "data"

    capabilities = CompressorCapabilities(checks_intervals=True, tolerates_rounding=True)

    def __post_init__(self) -> None:
        if self.range == "data":
            return
        is_ascending_pair = len(self.range) == 2 and self.range[0] < self.range[1]
        is_valid = is_ascending_pair and all(isfinite(level) for level in self.range)
        require(
            is_valid, "range", self.range, 'must be "data" or two finite numbers in ascending order'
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
            # If the width of the range overflows, halve all the numbers in the quotient.
            shrink = 1.0 if isfinite(high - low) else 0.5
            probabilities = (vector * shrink - low * shrink) / (high * shrink - low * shrink)
            is_upper = draws.rng.random(len(vector)) < probabilities

        data = _pack_scales(low, high) + _pack_bits(is_upper)
        return Payload(np.take([low, high], is_upper), data)

    def _read_values(self, data: Buffer, dimension: int) -> NDArray[Any]:
        low = _unpack_scale(data, "the lower level", minimum=-inf)
        high = _unpack_scale(data[_SCALE_BYTES : 2 * _SCALE_BYTES], "the upper level", minimum=low)
        is_fixed = self.range != "data"
        if is_fixed and self.range != (low, high):
            raise malformed(f"the range must be {list(self.range)}, but is {[low, high]}")

        is_upper = _unpack_bits(data[2 * _SCALE_BYTES :], dimension)
        if low == high:
            _require_zeros(is_upper, "both levels are equal")
        return np.take([low, high], is_upper)

    def could_produce(
        self, intervals: Intervals, sent: Payload, draws: FreshDraws, rounding: float
    ) -> bool:
        # `compress` subtracts the lower level, so its errors scale with the largest value.
        intervals = intervals + OUTWARD * rounding * np.abs(intervals).max()
        levels = np.frombuffer(sent.value_bytes, "<f8", self.scale_count)
        if self.range == "data":
            possible_levels = np.column_stack([intervals.min(axis=1), intervals.max(axis=1)])
        else:
            possible_levels = np.array([self.range, self.range])

        low, high = levels
        is_upper = draws().rng.random(intervals.shape[1]) < (intervals - low) / (high - low)
        possible_values = np.asarray(np.where(is_upper, high, low))
        return within(levels, possible_levels) and within(sent.values, possible_values)

    def _bits(self, dimension: int) -> int:
        return 2 * _SCALE_BITS + dimension

    def delta(self, dimension: int) -> float | None:
        """Return the variance bound δ = Q/2 − 1; None for a fixed range, which has no bound."""
        return max(0.0, dimension / 2 - 1) if self.range == "data" else None


def ceil_div(numerator: int, denominator: int) -> int:
    """Divide integers, rounding up."""
    return (numerator + denominator - 1) // denominator


def _pack_scales(*scales: float) -> bytes:
    return struct.pack(f"<{len(scales)}d", *scales)


def _unpack_scale(data: Buffer, name: str, minimum: float = 0) -> float:
    """Read a float64 scale from the first 8 bytes. `name` describes the scale in errors.

    Raises:
        MessageError: The scale is not finite, is below `minimum`, or is negative zero.
    """
    scale: float = struct.unpack_from("<d", data)[0]
    if not isfinite(scale):
        raise not_finite(name, scale)
    if scale < minimum:
        raise malformed(f"{name} must be at least {minimum}, but is {scale}")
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
    for bit in range(width):
        bits[:, bit] = (codes >> bit) & 1
    return _pack_bits(bits)


def unpack_codes(data: Buffer, count: int, width: int) -> NDArray[np.uint32]:
    """The inverse of `pack_codes`; raises MessageError unless the unused bits are 0."""
    bits = _unpack_bits(data, count * width).reshape(count, width)
    codes = np.zeros(count, np.uint32)
    for bit in range(width):  # four times as fast as np.packbits on such short rows
        codes |= bits[:, bit].astype(np.uint32) << np.uint32(bit)
    return codes


def reject_negative_zero(codes: NDArray[Any], width: int) -> None:
    """Raise MessageError if any code of `width` bits has only its highest bit, the sign, set."""
    sign_bit = 1 << (width - 1)
    if (codes == sign_bit).any():
        raise malformed("a value is encoded as negative zero")


def largest_magnitude(codes: NDArray[Any], width: int) -> int:
    """Return the largest code after clearing the sign, which is the highest of `width` bits."""
    sign_bit = 1 << (width - 1)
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
