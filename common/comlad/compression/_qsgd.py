"""QSGD quantization."""

from dataclasses import dataclass
from math import inf, sqrt
from typing import ClassVar

import numpy as np
from numpy.typing import NDArray

from comlad.compression._packing import (
    largest_magnitude,
    pack_codes,
    pack_scales,
    require_zeros,
    unpack_codes,
    unpack_scale,
)
from comlad.compression._payload import Buffer, Indices, Payload, malformed, require_dense
from comlad.compression._protocol import Draws, alpha_from_delta
from comlad.config import require

# With more levels, a value would take more than 17 bits.
MAX_LEVELS = 2**16 - 1


@dataclass(frozen=True, slots=True)
class Qsgd:
    """QSGD quantization to multiples of ‖g‖/s (Alistarh et al., NeurIPS 2017, arXiv 1610.02132).

    C(g)_q = ‖g‖ sgn(g_q) ℓ_q/s, where ℓ_q is r_q = s|g_q|/‖g‖ rounded down or up at random
    such that E ℓ_q = r_q. Unbiased, with E‖C(g) − g‖² = ‖g‖²/s² Σ φ(r_q), where
    φ(r) = (r − ⌊r⌋)(1 − r + ⌊r⌋) and Σ r_q² = s². The paper's bound is
    δ = min(Q/s², √Q/s). A tighter bound follows from φ(r) ≤ 1/4 and φ(r) = r − r² for r ≤ 1:

    - δ = √Q/s − 1 if s ≤ √Q/2 or s = 1, attained when all magnitudes are equal;
    - δ = Q/(4s²) otherwise, attained when each r_q is an integer plus 1/2, which requires
      that 4s² is a sum of Q odd squares.

    Args:
        levels: s, from 1 to 65,535. A coordinate takes 1 + ⌈log₂(s + 1)⌉ bits.
    """

    scale_count: ClassVar[int] = 1

    levels: int

    def __post_init__(self) -> None:
        requirement = f"must be from 1 to {MAX_LEVELS}"
        require(1 <= self.levels <= MAX_LEVELS, "levels", self.levels, requirement)

    def check(self, dimension: int) -> None:
        """Accept every length."""

    def compress(self, vector: NDArray[np.float64], draws: Draws) -> Payload:
        magnitudes = np.abs(vector)
        largest = float(magnitudes.max())
        if not 0 < largest < inf:  # the server rejects a non-finite norm
            return self._payload(largest, np.zeros(len(vector), np.int32))
        magnitudes /= largest  # so that no square overflows or underflows
        norm = sqrt((magnitudes * magnitudes).sum())
        ratios = magnitudes / norm * self.levels
        multiples = np.floor(ratios)
        multiples += draws.rng.random(len(vector)) < ratios - multiples
        return self._payload(largest * norm, np.copysign(multiples, vector).astype(np.int32))

    def _payload(self, norm: float, multiples: NDArray[np.int32]) -> Payload:
        """Encode the norm, then each level ℓ with a sign bit on top."""
        codes = np.abs(multiples) | (multiples < 0).astype(np.int32) << self._width - 1
        data = pack_scales(norm) + pack_codes(codes, self._width)
        return Payload(norm * (multiples / self.levels), data)  # norm · ℓ could overflow

    def read(self, values: Buffer, indices: bytes, dimension: int, mask: Indices | None) -> Payload:
        require_dense(values, indices, self.max_bytes(dimension))
        norm = unpack_scale(values, "the norm")
        codes = unpack_codes(values[8:], dimension, self._width)
        if (largest := largest_magnitude(codes, self._width)) > self.levels:
            raise malformed(f"a value has level {largest}, but the maximum is {self.levels}")
        if not norm:
            require_zeros(codes, "the norm is 0")
        sign, signed = 1 << self._width - 1, codes.view(np.int32)
        multiples = np.where(signed < sign, signed, sign - signed)
        return Payload(norm * (multiples / self.levels), values)

    def max_bytes(self, dimension: int) -> int:
        return 8 + -(-dimension * self._width // 8)

    def delta(self, dimension: int) -> float:
        s = self.levels
        if dimension == 1:
            return 0.0
        if s == 1 or 2 * s <= sqrt(dimension):
            return sqrt(dimension) / s - 1
        return dimension / (4 * s**2)

    def alpha(self, dimension: int) -> float | None:
        return alpha_from_delta(self.delta(dimension))

    def payload_bits(self, dimension: int) -> float:
        return 64 + dimension * self._width

    @property
    def _width(self) -> int:
        return 1 + self.levels.bit_length()  # ⌈log₂(s + 1)⌉ bits hold 0..s
