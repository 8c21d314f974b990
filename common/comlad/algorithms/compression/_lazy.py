"""Compress lazy vectors, and decode payloads into lazy vectors."""

from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.compression._chain import first_stage_capabilities
from comlad.algorithms.compression._interface import Compressor, Payload
from comlad.arrays.lazy import LazyVector, indices_within


def compressor_input(compressor: Compressor, vector: NDArray[Any] | LazyVector) -> NDArray[Any]:
    """Convert a lazy vector to an array, unless the compressor only indexes its input."""
    if isinstance(vector, LazyVector) and not first_stage_capabilities(compressor).lazy_input:
        return vector.to_array()
    return cast("NDArray[Any]", vector)


def lazy_decoded(payload: Payload, dimension: int, dtype: np.dtype[Any]) -> LazyVector:
    """The dense vector that `Payload.write_to` writes into an array of this length and type."""

    def compute(block: slice) -> NDArray[Any]:
        if payload.indices is None:
            return payload.values[block].astype(dtype, copy=False)
        inside = indices_within(payload.indices, block)
        values = np.zeros(block.stop - block.start, dtype)
        values[payload.indices[inside] - block.start] = payload.values[inside]
        return values

    return LazyVector(dimension, dtype, compute)
