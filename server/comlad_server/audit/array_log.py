"""The memory that holds the rollback history."""

import json
from collections.abc import Mapping
from math import prod
from typing import Any

import numpy as np
from numpy.typing import NDArray

Arrays = Mapping[str, NDArray[Any]]

_LENGTH_BYTES = 4


class ArrayLog:
    """A log of named arrays of at most `max_bytes` in total; `saved` is an earlier `data`.

    The log is one buffer, so a snapshot takes a view of it instead of a copy. An entry is the
    length of its JSON header, the header, and the arrays' bytes.
    """

    def __init__(self, max_bytes: int, saved: NDArray[np.uint8] | None = None) -> None:
        self._max_bytes = max_bytes
        self._buffer = np.empty(0, np.uint8) if saved is None else saved
        self._starts = [0]  # the offset of each entry, and of the end
        while self._starts[-1] < len(self._buffer):
            _, next_start = self._read(self._starts[-1])
            self._starts.append(next_start)

    def __len__(self) -> int:
        return len(self._starts) - 1

    def __getitem__(self, index: int) -> Arrays:
        """A copy of an entry."""
        arrays, _ = self._read(self._starts[index])
        return arrays

    @property
    def data(self) -> NDArray[np.uint8]:
        """The bytes of all entries. Later calls do not modify them."""
        return self._buffer[: self._starts[-1]]

    def append(self, arrays: Arrays) -> bool:
        """Add an entry; return False if it does not fit."""
        layout = [(name, array.dtype.str, array.shape) for name, array in arrays.items()]
        header = json.dumps(layout).encode()
        header_length = len(header).to_bytes(_LENGTH_BYTES)
        parts = [np.frombuffer(header_length + header, np.uint8), *arrays.values()]

        end = self._starts[-1]
        new_size = end + sum(part.nbytes for part in parts)
        if new_size > self._max_bytes:
            return False
        if new_size > len(self._buffer):
            old_data = self.data
            self._buffer = np.empty(min(2 * new_size, self._max_bytes), np.uint8)
            self._buffer[:end] = old_data

        for part in parts:
            self._buffer[end : end + part.nbytes] = part.ravel().view(np.uint8)
            end += part.nbytes
        self._starts.append(end)
        return True

    def truncate(self, count: int) -> None:
        """Keep only the first `count` entries."""
        del self._starts[count + 1 :]
        self._buffer = self.data  # now full, so `append` cannot overwrite a checkpoint's view

    def _read(self, start: int) -> tuple[Arrays, int]:
        """The entry at an offset, and the offset of the next one."""
        header_start = start + _LENGTH_BYTES
        header_length = int.from_bytes(self._buffer[start:header_start].tobytes())
        offset = header_start + header_length
        layout = json.loads(self._buffer[header_start:offset].tobytes())

        arrays = {}
        for name, dtype, shape in layout:
            size = np.dtype(dtype).itemsize * prod(shape)
            data = self._buffer[offset : offset + size].copy()
            arrays[name] = data.view(dtype).reshape(shape)
            offset += size
        return arrays, offset
