"""A compressed vector, both as numbers and as the bytes that are sent."""

from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.errors import MessageError

# Bytes, or a byte view of an array.
Buffer = bytes | memoryview
# The value bytes and the index bytes that a device sent.
Message = tuple[Buffer, bytes]
# Coordinate indices: strictly ascending, from 0 to Q − 1.
Indices = NDArray[np.int64]


@dataclass(slots=True, eq=False)  # not frozen: that would slow down compressing short vectors
class Payload:
    """A compressed vector C(g). Only the bytes are sent; the server decodes the numbers from them.

    Args:
        values: The k values exactly as the server decodes them; float32 or float64, shape (k,).
        value_bytes: The values in the compressor's format.
        indices: The coordinates of the values, shape (k,); all other coordinates are zero. None
            for a dense vector, where k = Q.
        index_bytes: The indices in the compressor's format; empty if the server knows them.
        steps: The number of local steps behind the vector if a time budget cut them short, or 0.
        buffers: The bytes of the model's buffers on the device; empty if they are unchanged.
    """

    values: NDArray[Any]
    value_bytes: Buffer
    indices: Indices | None = None
    index_bytes: bytes = b""
    steps: int = 0
    buffers: bytes = b""

    def check(self, dimension: int) -> None:
        """Raise MessageError unless the values and indices form a vector of this length."""
        if self.indices is not None:
            check_indices(self.indices, len(self.values), dimension)
        elif len(self.values) != dimension:
            message = f"expected {dimension} values, but got {len(self.values)}"
            raise MessageError(message, key="values", code="wrong-size")

    def write_to(self, row: NDArray[Any]) -> None:
        """Write the dense vector into `row`, shape (Q,)."""
        if self.indices is None:
            row[...] = self.values
        else:
            row.fill(0)
            # Casting during the assignment takes up to four times as long.
            row[self.indices] = self.values.astype(row.dtype, copy=False)


def check_indices(indices: Indices, count: int, dimension: int) -> None:
    """Raise MessageError unless there are `count` strictly ascending indices below `dimension`."""
    if len(indices) != count:
        message = f"got {len(indices)} indices for {count} values"
        raise MessageError(message, key="indices", code="wrong-size")
    # A sparse aggregator would count a repeated index as several devices.
    if count and (
        indices[0] < 0 or indices[-1] >= dimension or 0 in (indices[1:] > indices[:-1]).tobytes()
    ):
        message = f"indices must be strictly ascending, from 0 to {dimension - 1}"
        raise MessageError(message, key="indices")


def wrong_size(field: str, found: int, expected: int) -> MessageError:
    """The error for a message whose "values" or "indices" have the wrong number of bytes."""
    message = f"expected {expected} bytes of {field}, but got {found}"
    return MessageError(message, key=field, code="wrong-size")


def malformed(problem: str) -> MessageError:
    """The error for value bytes that the compressor would never produce."""
    return MessageError(problem, key="values")


def not_finite(name: str, value: float) -> MessageError:
    return MessageError(f"{name} must be finite, but is {value}", key="values", code="not-finite")
