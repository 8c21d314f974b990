"""Natural compression: rounding to powers of two."""

from dataclasses import dataclass
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from comlad.compression._packing import largest_magnitude, pack_codes, unpack_codes
from comlad.compression._payload import Buffer, Indices, Payload, require_dense
from comlad.compression._protocol import Draws, Quantizer

# The number of sign and exponent bits, the smallest exponent, and the largest exponent.
_FORMATS: dict[str, tuple[int, int, int]] = {
    "float32": (9, -126, 127),
    "float64": (12, -1022, 1023),
}


@dataclass(frozen=True, slots=True)
class Natural(Quantizer):
    """Natural compression to signed powers of two (Horváth et al., MSML 2022, arXiv 1905.10988).

    A coordinate with 2^e ≤ |g_q| < 2^(e+1) becomes sgn(g_q) 2^e with probability
    2 − |g_q|/2^e, and sgn(g_q) 2^(e+1) otherwise. Unbiased with δ = 1/8, which is attained at
    |g_q| = 4/3 · 2^e.

    Magnitudes below the smallest power of two become 0 or that power. This is still unbiased, but
    δ holds only for vectors without such non-zero coordinates. Magnitudes above the largest power
    become infinite, and the server rejects the vector.

    Args:
        dtype: The float type that sets the range of the powers. "float32" covers 2^−126 to 2^127
            with 9 bits per coordinate; "float64" covers 2^−1022 to 2^1023 with 12 bits.
    """

    dtype: Literal["float32", "float64"] = "float32"

    def compress(self, vector: NDArray[np.float64], draws: Draws) -> Payload:
        _, smallest, largest = _FORMATS[self.dtype]
        magnitudes = np.abs(vector.astype(np.float64, copy=False))
        too_large = ~(magnitudes <= 2.0**largest)  # includes NaN
        magnitudes[too_large] = 0
        uniforms = draws.rng.random(len(vector))
        mantissas, exponents = np.frexp(magnitudes)  # mantissas in [1/2, 1)
        up = uniforms < 2 * mantissas - 1
        powers = np.ldexp(1.0, exponents - 1 + up)
        small = magnitudes < 2.0**smallest
        powers[small] = (uniforms[small] < np.ldexp(magnitudes[small], -smallest)) * 2.0**smallest
        powers[too_large] = np.inf
        values = (np.copysign(powers, vector) + 0.0).astype(self.dtype)  # −0 becomes 0
        codes = values.view(f"u{values.itemsize}") >> 8 * values.itemsize - self._width
        return Payload(values, pack_codes(codes.astype(np.uint16), self._width))

    def read(self, values: Buffer, indices: bytes, dimension: int, mask: Indices | None) -> Payload:
        require_dense(values, indices, self.max_bytes(dimension))
        codes, size = unpack_codes(values, dimension, self._width), np.dtype(self.dtype).itemsize
        largest_magnitude(codes, self._width)  # rejects −0
        floats = codes.astype(f"u{size}") << 8 * size - self._width
        return Payload(floats.view(self.dtype), values)

    def _bits(self, dimension: int) -> int:
        return dimension * self._width

    def delta(self, dimension: int) -> float:
        return 1 / 8

    @property
    def _width(self) -> int:
        return _FORMATS[self.dtype][0]
