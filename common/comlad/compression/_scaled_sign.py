"""Scaled sign compression."""

from dataclasses import dataclass
from math import inf
from typing import ClassVar

import numpy as np
from numpy.typing import NDArray

from comlad.compression._packing import (
    pack_bits,
    pack_scales,
    require_zeros,
    unpack_bits,
    unpack_scale,
)
from comlad.compression._payload import Buffer, Indices, Payload, require_dense
from comlad.compression._protocol import Draws, Preserved


@dataclass(frozen=True, slots=True)
class ScaledSign:
    """Scaled sign: sgn(g) times the mean magnitude (Karimireddy et al., ICML 2019, 1901.09847).

    C(g) = ‖g‖₁/Q · sgn(g), where sgn(0) = 1, so one bit per coordinate is enough.
    ‖C(g) − g‖² = ‖g‖² − ‖g‖₁²/Q ≤ (1 − α)‖g‖² with α = 1/Q, attained by a vector with one
    non-zero coordinate. Biased; needs error feedback.
    """

    scale_count: ClassVar[int] = 1

    @property
    def preserves(self) -> Preserved:
        return "equality"

    def check(self, dimension: int) -> None:
        """Accept every length."""

    def compress(self, vector: NDArray[np.float64], draws: Draws) -> Payload:
        magnitudes = np.abs(vector)
        scale = float(magnitudes.max())
        if 0 < scale < inf:  # the server rejects a non-finite scale
            # Divide first, because the sum could overflow. Tiny magnitudes can give a scale of 0.
            scale *= float((magnitudes / scale).mean())
        negative = (vector < 0) & (scale > 0)
        return Payload(np.take([scale, -scale], negative), pack_scales(scale) + pack_bits(negative))

    def read(self, values: Buffer, indices: bytes, dimension: int, mask: Indices | None) -> Payload:
        require_dense(values, indices, self.max_bytes(dimension))
        scale, negative = unpack_scale(values, "the scale"), unpack_bits(values[8:], dimension)
        if not scale:
            require_zeros(negative, "the scale is 0")
        return Payload(np.take([scale, -scale], negative), values)

    def max_bytes(self, dimension: int) -> int:
        return 8 + -(-dimension // 8)

    def delta(self, dimension: int) -> float | None:
        return None

    def alpha(self, dimension: int) -> float:
        return 1 / dimension

    def payload_bits(self, dimension: int) -> float:
        return 64 + dimension
