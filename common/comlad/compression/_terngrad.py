"""TernGrad quantization."""

from dataclasses import dataclass
from math import inf, sqrt
from typing import ClassVar

import numpy as np
from numpy.typing import NDArray

from comlad.compression._packing import pack_scales, require_zeros, unpack_scale
from comlad.compression._payload import Buffer, Indices, Payload, malformed, require_dense
from comlad.compression._protocol import Draws, alpha_from_delta

# A byte holds five base-3 digits, lowest first: 0 for 0, 1 for ‖g‖∞, 2 for −‖g‖∞.
_PLACES = 3 ** np.arange(5, dtype=np.uint8)
_DIGITS = np.arange(3**5, dtype=np.uint8)[:, None] // _PLACES % 3  # the digits of each byte


@dataclass(frozen=True, slots=True)
class TernGrad:
    """TernGrad: −1, 0 or 1 times ‖g‖∞ (Wen et al., NeurIPS 2017, arXiv 1705.07878).

    g_q becomes ‖g‖∞ sgn(g_q) with probability |g_q|/‖g‖∞, and 0 otherwise. Unbiased, with
    E‖C(g) − g‖² = ‖g‖∞ ‖g‖₁ − ‖g‖² ≤ δ‖g‖² and δ = (√Q − 1)/2, attained when one magnitude is 1
    and all others are 1/(√Q + 1). Unlike the paper, it uses one scale for the whole vector and
    does not clip gradients, which would add bias. Five coordinates take one byte.
    """

    scale_count: ClassVar[int] = 1

    def check(self, dimension: int) -> None:
        """Accept every length."""

    def compress(self, vector: NDArray[np.float64], draws: Draws) -> Payload:
        magnitudes = np.abs(vector)
        scale = float(magnitudes.max())
        count = len(vector)
        digits = np.zeros(count + -count % 5, np.uint8)
        if 0 < scale < inf:  # the server rejects a non-finite scale
            kept = draws.rng.random(count) < magnitudes / scale
            digits[:count] = kept.view(np.uint8) + (kept & (vector < 0))
        data = pack_scales(scale) + (digits.reshape(-1, 5) @ _PLACES).tobytes()
        return Payload(np.take([0 * scale, scale, -scale], digits[:count]), data)

    def read(self, values: Buffer, indices: bytes, dimension: int, mask: Indices | None) -> Payload:
        require_dense(values, indices, self.max_bytes(dimension))
        scale, octets = unpack_scale(values, "the scale"), np.frombuffer(values, np.uint8, offset=8)
        if octets.max() >= len(_DIGITS):
            raise malformed(f"the byte {octets.max()} is too large for five base-3 digits")
        digits = _DIGITS.take(octets, axis=0).reshape(-1)
        if digits[dimension:].any():
            raise malformed("the unused digits of the last byte must be 0")
        if not scale:
            require_zeros(digits, "the scale is 0")
        return Payload(np.take([0, scale, -scale], digits[:dimension]), values)

    def max_bytes(self, dimension: int) -> int:
        return 8 + -(-dimension // 5)

    def delta(self, dimension: int) -> float:
        return (sqrt(dimension) - 1) / 2

    def alpha(self, dimension: int) -> float | None:
        return alpha_from_delta(self.delta(dimension))

    def payload_bits(self, dimension: int) -> float:
        return 8.0 * self.max_bytes(dimension)
