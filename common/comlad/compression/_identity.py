"""No compression, or rounding to a smaller float type."""

from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.compression._float_types import FLOAT_TYPES, ValueType
from comlad.compression._payload import Buffer, Indices, Payload, require_dense
from comlad.compression._protocol import Draws, Preserved, Quantizer


@dataclass(frozen=True, slots=True)
class Identity(Quantizer):
    """No compression, C(g) = g, or rounding to a smaller float type.

    "float16" and "bfloat16" take two bytes per coordinate and use stochastic rounding, which is
    unbiased with δ = 2^-22 and 2^-16, respectively. "float16" adds a shared exponent for the whole
    vector and covers 38 powers of two below the largest coordinate. "bfloat16" has the exponent
    range of float32; its δ holds if no non-zero coordinate is below 2^-126.

    Args:
        dtype: The float type in which values are sent (default: the type of the gradients, which
            is float32 for neural networks and float64 otherwise).
    """

    dtype: ValueType | None = None

    def with_type(self, dtype: "np.dtype[Any]") -> "Identity":
        """This compressor, with `dtype` as the default for its float type."""
        if self.dtype is not None:
            return self
        return replace(self, dtype="float32" if dtype == np.float32 else "float64")

    @property
    def preserves(self) -> Preserved:
        return FLOAT_TYPES[self.dtype or "float64"].preserves

    def compress(self, vector: NDArray[Any], draws: Draws) -> Payload:
        return FLOAT_TYPES[self.dtype or "float64"].write(vector, draws)

    def read(self, values: Buffer, indices: bytes, dimension: int, mask: Indices | None) -> Payload:
        floats = FLOAT_TYPES[self.dtype or "float64"]
        require_dense(values, indices, floats.size(dimension))
        return Payload(floats.read(values), values)

    def _bits(self, dimension: int) -> int:
        return 8 * FLOAT_TYPES[self.dtype or "float64"].size(dimension)

    def delta(self, dimension: int) -> float:
        return FLOAT_TYPES[self.dtype or "float64"].delta

    def alpha(self, dimension: int) -> float:
        return 1 - self.delta(dimension)
