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
from comlad.compression._payload import Buffer, Indices, Payload, require_sizes
from comlad.compression._protocol import Draws, alpha_from_delta
from comlad.config import require
from comlad.errors import MessageError

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class StochasticQuantization:
    """Stochastic quantization to two levels, one bit a coordinate (LAD, Section V).

    g_q becomes b with probability (g_q − a)/(b − a), else a. With a = min g and b = max g it
    is unbiased, and E‖C(g) − g‖² = Σ (b − g_q)(g_q − a) ≤ (Q/2 − 1) ‖g‖², since
    (b − g_q)(g_q − a) ≤ ((b − a)/2)² ≤ (a² + b²)/2 for each of the other Q − 2 coordinates.
    The bound is attained by one −1, one 1 and zeros. If a = b the vector is sent exactly.

    A fixed range is no compressor in the sense of the paper's Definition 2: coordinates
    outside it are clipped, and g = 0 has the error −Q a b, so that no finite δ exists.

    Args:
        range: The levels: "data", the smallest and the largest coordinate of each vector; or
            a fixed [a, b].
    """

    scale_count: ClassVar[int] = 2

    range: Literal["data"] | tuple[float, ...] = "data"

    def __post_init__(self) -> None:
        if self.range != "data":
            requirement = 'must be "data" or two finite numbers, the lower one first'
            ascending = len(self.range) == 2 and self.range[0] < self.range[1]
            require(ascending and all(map(isfinite, self.range)), "range", self.range, requirement)

    def check(self, dimension: int) -> None:
        """Accept every length, and warn of a fixed range."""
        if self.range != "data":
            logger.warning(
                "stochastic-quantization with the fixed range %s clips coordinates outside it and "
                "has no finite δ: it is not a compressor in the sense of LAD's Definition 2",
                list(self.range),
            )

    def compress(self, vector: NDArray[np.float64], draws: Draws) -> Payload:
        low, high = float(vector.min()), float(vector.max())
        if not (isfinite(low) and isfinite(high)):
            low = high = nan  # which the server rejects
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
        require_sizes(values, indices, self.max_bytes(dimension))
        low = unpack_scale(values, "low", least=-inf)
        high = unpack_scale(values[8:16], "high", least=low)
        if self.range not in ("data", (low, high)):
            raise MessageError(f"the range {[low, high]}: must be {list(self.range)}")
        upper = unpack_bits(values[16:], dimension)
        if low == high:
            require_zeros(upper, "high = low")
        return Payload(np.take([low, high], upper), values)

    def max_bytes(self, dimension: int) -> int:
        return 2 * 8 + -(-dimension // 8)

    def delta(self, dimension: int) -> float | None:
        return max(0.0, dimension / 2 - 1) if self.range == "data" else None

    def alpha(self, dimension: int) -> float | None:
        return alpha_from_delta(self.delta(dimension))

    def payload_bits(self, dimension: int) -> float:
        return 2 * 64 + dimension
