"""A compressed vector, both as numbers and as the bytes that are sent."""

from collections.abc import Sequence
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
# n arrays of length k: a matrix of shape (n, k), or a list, for example of one shared mask.
Rows = NDArray[Any] | Sequence[NDArray[Any]]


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


@dataclass(slots=True, eq=False)
class SparseBatch(Sequence[Payload]):
    """Sparse payloads with k values each, stored field by field; `Payload`s are made on demand."""

    values: Rows
    value_bytes: Sequence[Buffer]
    indices: Rows
    index_bytes: Sequence[bytes]

    def __len__(self) -> int:
        return len(self.values)

    def __getitem__(self, i: int) -> Payload:  # type: ignore[override]  # slices are not needed
        return Payload(self.values[i], self.value_bytes[i], self.indices[i], self.index_bytes[i])


def all_values(payloads: Sequence[Payload]) -> NDArray[Any]:
    """The values of all payloads in one flat array. A single payload's values are not copied."""
    if isinstance(payloads, SparseBatch):
        return as_matrix(payloads.values).ravel()
    values = [payload.values for payload in payloads]
    return values[0] if len(values) == 1 else np.concatenate(values)


def write_all(payloads: Sequence[Payload], matrix: NDArray[Any], rows: Sequence[int]) -> None:
    """Write the dense vector of each payload into its row of a matrix."""
    if isinstance(payloads, SparseBatch) and len(rows) > 1:
        column = np.array(rows)[:, None]
        matrix[column] = 0
        matrix[column, as_matrix(payloads.indices)] = as_matrix(payloads.values)
    else:
        for index, row in enumerate(rows):
            payloads[index].write_to(matrix[row])


def as_matrix(rows: Rows) -> NDArray[Any]:
    """Stack rows of equal length. A single row, which may be very long, is not copied."""
    return np.asarray(rows[0])[None] if len(rows) == 1 else np.asarray(rows)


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
    """The error for a scale or a value that is NaN or infinite."""
    return MessageError(f"{name} must be finite, but is {value}", key="values", code="not-finite")
