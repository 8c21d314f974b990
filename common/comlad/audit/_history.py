"""The history from which a rollback restores a model: a log of named arrays with a size limit.

The log is one buffer, so a snapshot takes a view of it instead of a copy, and a checkpoint has one
array for all rounds. An entry is the length of its JSON header, the header, and the arrays' bytes.
"""

import json
from collections.abc import Mapping
from math import prod
from typing import Any

import numpy as np
from numpy.typing import NDArray

Arrays = Mapping[str, NDArray[Any]]

_LENGTH_BYTES = 4


class History:
    """A sequence of entries of at most `max_bytes` in total; `saved` is an earlier `data`."""

    def __init__(self, max_bytes: int, saved: NDArray[np.uint8] | None = None) -> None:
        self._max_bytes = max_bytes
        self._buffer = np.empty(0, np.uint8) if saved is None else saved
        self._starts = [0]  # the offset of each entry, and of the end
        while self._starts[-1] < len(self._buffer):
            self._starts.append(self._read(self._starts[-1])[1])

    def __len__(self) -> int:
        return len(self._starts) - 1

    def __getitem__(self, index: int) -> Arrays:
        """A copy of an entry."""
        return self._read(self._starts[index])[0]

    @property
    def data(self) -> NDArray[np.uint8]:
        """The bytes of all entries. Later calls do not modify them."""
        return self._buffer[: self._starts[-1]]

    def append(self, arrays: Arrays) -> bool:
        """Add an entry; return False if it does not fit."""
        header = json.dumps([(name, a.dtype.str, a.shape) for name, a in arrays.items()]).encode()
        head = np.frombuffer(len(header).to_bytes(_LENGTH_BYTES) + header, np.uint8)
        parts, end = [head, *arrays.values()], self._starts[-1]
        if (size := end + sum(part.nbytes for part in parts)) > self._max_bytes:
            return False
        if size > len(self._buffer):
            old, self._buffer = self.data, np.empty(min(2 * size, self._max_bytes), np.uint8)
            self._buffer[:end] = old
        for part in parts:
            self._buffer[end : end + part.nbytes] = part.ravel().view(np.uint8)
            end += part.nbytes
        self._starts.append(end)
        return True

    def truncate(self, count: int) -> None:
        """Keep only the first entries."""
        del self._starts[count + 1 :]
        self._buffer = self.data  # now full, so `append` cannot overwrite a checkpoint's view

    def _read(self, start: int) -> tuple[Arrays, int]:
        """The entry at an offset, and the offset of the next one."""
        header = start + _LENGTH_BYTES
        end, arrays = header + int.from_bytes(self._buffer[start:header].tobytes()), {}
        for name, dtype, shape in json.loads(self._buffer[header:end].tobytes()):
            start, end = end, end + np.dtype(dtype).itemsize * prod(shape)
            arrays[name] = self._buffer[start:end].copy().view(dtype).reshape(shape)
        return arrays, end
