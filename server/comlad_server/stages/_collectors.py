"""Collectors, which store the vectors of a round in the form that an aggregator stage needs."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.compression import Payload
from comlad.arrays.memory import reserve, spooled
from comlad_server.stages import _sparse

# A matrix with at least this many columns may be spooled.
_MIN_SPOOLED_WIDTH = 2**18


class Matrix:
    """Collects one row per participant.

    The rows are ordered by device id rather than by arrival, because floating-point addition is not
    associative and the result must be reproducible.
    """

    def __init__(self, devices: Sequence[int], width: int, dtype: np.dtype[Any]) -> None:
        self._row_by_device = {device: row for row, device in enumerate(devices)}
        self._matrix: Any
        if width < _MIN_SPOOLED_WIDTH:
            self._matrix = np.empty((len(devices), width), dtype)
        else:  # `reserve` may put a large matrix into a temporary file
            memory = reserve(len(devices) * width * dtype.itemsize)
            self._matrix = np.frombuffer(memory, dtype).reshape(len(devices), width)

    def add(self, devices: Sequence[int], payloads: Sequence[Payload]) -> None:
        for device, payload in zip(devices, payloads, strict=True):
            payload.write_to(self._matrix[self._row_by_device[device]])

    def take(self, devices: Sequence[int]) -> Any:
        matrix = self._matrix
        self._matrix = None
        if len(devices) < len(matrix):  # close the gaps in place; a copy would double the memory
            for row, device in enumerate(devices):
                matrix[row] = matrix[self._row_by_device[device]]
        return matrix[: len(devices)]


class MaskedMatrix(Matrix):
    """Collects only the values in the columns of a shared mask."""

    def __init__(self, devices: Sequence[int], columns: NDArray[Any], dtype: np.dtype[Any]) -> None:
        super().__init__(devices, len(columns), dtype)
        self._columns = columns

    def add(self, devices: Sequence[int], payloads: Sequence[Payload]) -> None:
        for device, payload in zip(devices, payloads, strict=True):
            self._matrix[self._row_by_device[device]] = payload.values

    def take(self, devices: Sequence[int]) -> Any:
        return super().take(devices), self._columns


class Payloads:
    """Collects the indices and values of each payload, without expanding them to a dense vector.

    Args:
        shares_indices: True if all devices send the same coordinates. The payloads then share one
            array of indices. Otherwise each array is converted to int32 if it fits, to save memory.
        dtype: Values of a wider type are converted to this type; None keeps all types.
    """

    def __init__(self, *, shares_indices: bool, dtype: np.dtype[Any] | None = None) -> None:
        self._shares_indices = shares_indices
        self._dtype = dtype
        self._vectors: dict[int, _sparse.SparseVector] = {}

    def add(self, devices: Sequence[int], payloads: Sequence[Payload]) -> None:
        for device, payload in zip(devices, payloads, strict=True):
            indices: Any = payload.indices
            values = payload.values
            fits_int32 = indices is not None and indices[-1:].max(initial=0) < 2**31
            if fits_int32 and not self._shares_indices:
                indices = indices.astype(np.int32)
            self._vectors[device] = _sparse.SparseVector(indices, self._stored(values))

    def _stored(self, values: Any) -> Any:
        if not isinstance(values, np.ndarray):  # they are still encoded
            return values
        if self._dtype is not None and values.itemsize > self._dtype.itemsize:
            values = values.astype(self._dtype)
        return spooled(values)

    def take(self, devices: Sequence[int]) -> Any:
        vectors = self._vectors
        self._vectors = {}
        return [vectors[device] for device in devices]


class MaskedPayloads(Payloads):
    """Collects the values in the columns of a shared mask, as dense vectors of that length."""

    def __init__(self, columns: NDArray[Any], dtype: np.dtype[Any]) -> None:
        super().__init__(shares_indices=True, dtype=dtype)
        self._columns = columns

    def take(self, devices: Sequence[int]) -> Any:
        rows = [(None, vector.values) for vector in super().take(devices)]
        return rows, self._columns
