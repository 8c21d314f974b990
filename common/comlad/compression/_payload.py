"""The payload of a reply: a compressed vector as numbers, and as the bytes that are sent."""

from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.errors import MessageError

# Bytes, or a view of an array as single bytes.
Buffer = bytes | memoryview
# Indices of coordinates: ascending, distinct, from 0 to Q − 1.
Indices = NDArray[np.int64]


@dataclass(slots=True, eq=False)  # not frozen, which would take longer than compressing
class Payload:
    """A compressed vector C(g). Only its bytes are sent; the server reads the numbers from them.

    Args:
        values: The k values exactly as the server reads them, float32 or float64, shape (k,).
        value_bytes: The values in the compressor's format.
        indices: The coordinates that have these values, shape (k,); the others are zero. None: all
            coordinates, k = Q.
        index_bytes: The indices in the compressor's format; empty if the server knows them.
    """

    values: NDArray[Any]
    value_bytes: Buffer
    indices: Indices | None = None
    index_bytes: bytes = b""

    def check(self, dimension: int) -> None:
        """Raise MessageError unless values and indices are those of a vector of this length."""
        indices = self.indices
        count = dimension if indices is None else len(indices)
        if len(self.values) != count:
            raise MessageError(f"{len(self.values)} values: must be {count}")
        if indices is None or not count:
            return
        # A rule for sparse vectors would count a repeated index as several devices.
        if (
            indices[0] < 0
            or indices[-1] >= dimension
            or 0 in (indices[1:] > indices[:-1]).tobytes()
        ):
            requirement = f"must be ascending, distinct and below {dimension}"
            raise MessageError(f"indices that begin with {indices[:5].tolist()}: {requirement}")

    def write_to(self, row: NDArray[Any]) -> None:
        """Write the vector into `row`, shape (Q,)."""
        if self.indices is None:
            row[...] = self.values
        else:
            row.fill(0)
            # To convert them during the assignment would take up to four times as long.
            row[self.indices] = self.values.astype(row.dtype, copy=False)


def require_sizes(values: Buffer, indices: bytes, size: int) -> None:
    """Raise MessageError unless there are `size` bytes of values, and no indices."""
    if len(values) != size:
        raise MessageError(f"{len(values)} bytes of values: must be {size}")
    if indices:
        raise MessageError(f"{len(indices)} bytes of indices: must be none, all values are sent")
