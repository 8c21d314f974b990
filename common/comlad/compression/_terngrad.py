"""TernGrad quantization."""

from dataclasses import dataclass
from math import inf, sqrt
from typing import ClassVar

import numpy as np
from numpy.typing import NDArray

from comlad.compression._packing import pack_scales, require_zeros, unpack_scale
from comlad.compression._payload import Buffer, Indices, Payload, require_sizes
from comlad.compression._protocol import Draws, alpha_from_delta
from comlad.errors import MessageError

# A byte has five digits to base 3, the first value's lowest: 0 for 0, 1 for ‖g‖∞, 2 for −‖g‖∞.
_PLACES = 3 ** np.arange(5, dtype=np.uint8)
_DIGITS = np.arange(3**5, dtype=np.uint8)[:, None] // _PLACES % 3  # of each byte


@dataclass(frozen=True, slots=True)
class TernGrad:
    """TernGrad: −1, 0 or 1 times ‖g‖∞ (Wen et al., NeurIPS 2017, arXiv 1705.07878).

    g_q becomes ‖g‖∞ sgn(g_q) with probability |g_q|/‖g‖∞, else 0. Unbiased, with
    E‖C(g) − g‖² = ‖g‖∞ ‖g‖₁ − ‖g‖² ≤ δ‖g‖², δ = (√Q − 1)/2, attained where one magnitude
    is 1 and all others are 1/(√Q + 1). Without the paper's gradient clipping, which would
    add bias, and with one scale for the whole vector. Five coordinates take one byte.
    """

    scale_count: ClassVar[int] = 1

    def check(self, dimension: int) -> None:
        """Accept every length."""

    def compress(self, vector: NDArray[np.float64], draws: Draws) -> Payload:
        magnitudes = np.abs(vector)
        scale = float(magnitudes.max())
        count = len(vector)
        digits = np.zeros(count + -count % 5, np.uint8)
        if 0 < scale < inf:  # else zero, or not finite, which the server rejects
            kept = draws.rng.random(count) < magnitudes / scale
            digits[:count] = kept.view(np.uint8) + (kept & (vector < 0))
        data = pack_scales(scale) + (digits.reshape(-1, 5) @ _PLACES).tobytes()
        return Payload(np.take([0 * scale, scale, -scale], digits[:count]), data)

    def read(self, values: Buffer, indices: bytes, dimension: int, mask: Indices | None) -> Payload:
        require_sizes(values, indices, self.max_bytes(dimension))
        scale, octets = unpack_scale(values, "scale"), np.frombuffer(values, np.uint8, offset=8)
        if octets.max() >= len(_DIGITS):
            raise MessageError(f"{octets.max()} as five digits: must be less than {len(_DIGITS)}")
        digits = _DIGITS.take(octets, axis=0).reshape(-1)
        if digits[dimension:].any():
            raise MessageError("unused digits in the last byte: must be 0")
        if not scale:
            require_zeros(digits, "scale = 0")
        return Payload(np.take([0, scale, -scale], digits[:dimension]), values)

    def max_bytes(self, dimension: int) -> int:
        return 8 + -(-dimension // 5)

    def delta(self, dimension: int) -> float:
        return (sqrt(dimension) - 1) / 2

    def alpha(self, dimension: int) -> float | None:
        return alpha_from_delta(self.delta(dimension))

    def payload_bits(self, dimension: int) -> float:
        return 8.0 * self.max_bytes(dimension)
