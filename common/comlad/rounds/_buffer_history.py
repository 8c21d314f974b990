"""The server's record of when each buffer value last changed.

The initial buffers are version 0, and each round that changes a value makes a new version. The
record suffices to update a device from any earlier version, however many rounds it has missed.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.estimators import Vector
from comlad.arrays.exact import bits_differ
from comlad.rounds._buffers import buffers_id


@dataclass(frozen=True, slots=True, eq=False)
class BufferHistory:
    """The versions of a model's buffers.

    Attributes:
        ids: The `buffers_id` of each version, oldest first.
        changed_in: The version in which each value last changed, shape (B,).
    """

    ids: NDArray[np.uint64]
    changed_in: NDArray[np.unsignedinteger]

    @classmethod
    def start(cls, buffers: Vector, saved: Mapping[str, NDArray[Any]]) -> "BufferHistory | None":
        """Restore the result of `to_arrays`, or begin at `buffers`; None without buffers."""
        if not len(buffers):
            return None
        if saved:
            return cls(saved["ids"], saved["changed_in"])
        return cls(np.array([buffers_id(buffers)], np.uint64), np.zeros(len(buffers), np.uint8))

    def to_arrays(self) -> dict[str, NDArray[Any]]:
        return {"ids": self.ids, "changed_in": self.changed_in}

    @property
    def id(self) -> int:
        """The id of the current buffers."""
        return int(self.ids[-1])

    def advance(self, old: Vector, new: Vector) -> "BufferHistory":
        """The history after a round has replaced the current buffers `old` by `new`."""
        changed = bits_differ(new, old)
        if not changed.any():
            return self

        version = len(self.ids)
        changed_in = self.changed_in.astype(np.min_scalar_type(version))
        changed_in[changed] = version
        return BufferHistory(np.append(self.ids, np.uint64(buffers_id(new))), changed_in)

    def age_of(self, known_id: int) -> int | None:
        """The number of versions since the buffers had this id; None if they never had it."""
        versions = np.flatnonzero(self.ids == np.uint64(known_id))
        if not len(versions):
            return None
        return len(self.ids) - 1 - int(versions[-1])

    def changed_within(self, age: int) -> NDArray[np.bool_]:
        """Mark the values that the last `age` versions have changed, shape (B,)."""
        base_version = max(len(self.ids) - 1 - age, 0)
        return self.changed_in > base_version
