"""Stochastic quantization to two levels."""

import logging
from dataclasses import dataclass
from math import inf, isfinite, nan
from typing import ClassVar, Literal

import numpy as np
from numpy.typing import NDArray

from comlad.compression._packing import (
    pack_bits,
    pack_scales,
    require_zeros,
    unpack_bits,
    unpack_scale,
)
from comlad.compression._payload import Buffer, Indices, Payload, malformed, require_dense
from comlad.compression._protocol import Draws, alpha_from_delta
from comlad.config import require

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class StochasticQuantization:
    """Stochastic quantization to two levels, one bit per coordinate (LAD, Section V).

    g_q becomes b with probability (g_q − a)/(b − a), and a otherwise. With a = min g and
    b = max g it is unbiased, and E‖C(g) − g‖² = Σ (b − g_q)(g_q − a) ≤ (Q/2 − 1) ‖g‖², since
    (b − g_q)(g_q − a) ≤ ((b − a)/2)² ≤ (a² + b²)/2 for each of the other Q − 2 coordinates.
    The bound is attained by one −1, one 1 and zeros. If a = b the vector is sent exactly.

    With a fixed range, this is not a compressor in the sense of the paper's Definition 2.
    Coordinates outside the range are clipped, and g = 0 has the error −Q a b, so δ is infinite.

    Args:
        range: The two levels: "data" for the minimum and maximum of each vector, or a fixed [a, b].
    """

    scale_count: ClassVar[int] = 2

    range: Literal["data"] | tuple[float, ...] = "data"

    def __post_init__(self) -> None:
        if self.range != "data":
            requirement = 'must be "data" or two finite numbers in ascending order'
            ascending = len(self.range) == 2 and self.range[0] < self.range[1]
            require(ascending and all(map(isfinite, self.range)), "range", self.range, requirement)

    def check(self, dimension: int) -> None:
        """Accept every length, and warn about a fixed range."""
        if self.range != "data":
            logger.warning(
                "stochastic-quantization clips coordinates outside the fixed range %s, so it is "
                'biased and has no variance bound δ; use range = "data" to avoid this',
                list(self.range),
            )

    def compress(self, vector: NDArray[np.float64], draws: Draws) -> Payload:
        low, high = float(vector.min()), float(vector.max())
        if not (isfinite(low) and isfinite(high)):
            low = high = nan  # the server rejects NaN
        elif self.range != "data":
            low, high = self.range
            vector = vector.clip(low, high)
        low, high = low + 0.0, high + 0.0  # −0 becomes 0
        upper = np.zeros(len(vector), bool)
        if low < high:
            scale = 1.0 if isfinite(high - low) else 0.5  # avoids overflow
            chances = (vector * scale - low * scale) / (high * scale - low * scale)
            upper = draws.rng.random(len(vector)) < chances
        return Payload(np.take([low, high], upper), pack_scales(low, high) + pack_bits(upper))

    def read(self, values: Buffer, indices: bytes, dimension: int, mask: Indices | None) -> Payload:
        require_dense(values, indices, self.max_bytes(dimension))
        low = unpack_scale(values, "the lower level", least=-inf)
        high = unpack_scale(values[8:16], "the upper level", least=low)
        if self.range not in ("data", (low, high)):
            raise malformed(f"the range must be {list(self.range)}, but is {[low, high]}")
        upper = unpack_bits(values[16:], dimension)
        if low == high:
            require_zeros(upper, "both levels are equal")
        return Payload(np.take([low, high], upper), values)

    def max_bytes(self, dimension: int) -> int:
        return 2 * 8 + -(-dimension // 8)

    def delta(self, dimension: int) -> float | None:
        return max(0.0, dimension / 2 - 1) if self.range == "data" else None

    def alpha(self, dimension: int) -> float | None:
        return alpha_from_delta(self.delta(dimension))

    def payload_bits(self, dimension: int) -> float:
        return 2 * 64 + dimension
