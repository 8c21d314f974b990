"""Encode and validate the buffers of a model, such as batch norm statistics.

Buffers are never compressed lossily. A message has only the values that differ from the receiver's
*base*: the buffers of the round for a reply, and the device's last buffers for a broadcast.

The server's `BufferHistory` records when each value last changed. The initial buffers are version
0, and each round that changes a value makes a new version. The record suffices to update a device
from any earlier version, however many rounds it has missed.
"""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.compression import decode_indices, encode_indices
from comlad.algorithms.estimators import Vector
from comlad.arrays.exact import bits_differ
from comlad.errors import MessageError

_ID_BYTES = 8


class EncodedBuffers(NamedTuple):
    """The fields `buffers` and `buffer_indices` of a message; both are empty if nothing changed."""

    values: bytes = b""
    indices: bytes = b""  # the Rice-coded positions of the values; empty if all B values are sent


def encode_buffers(buffers: Vector, changed: NDArray[np.bool_]) -> EncodedBuffers:
    """Encode the changed values of little-endian buffers, or all values if that is shorter.

    Both arguments have the shape (B,).
    """
    count = int(np.count_nonzero(changed))
    saved_bytes = (len(buffers) - count) * buffers.itemsize
    if saved_bytes > count // 8:  # a Rice code takes at least one bit per index
        indices = encode_indices(np.flatnonzero(changed), len(buffers))
        if len(indices) < saved_bytes:
            return EncodedBuffers(buffers[changed].tobytes(), indices)
    return EncodedBuffers(buffers.tobytes())


def decode_buffers(encoded: EncodedBuffers, base: Vector) -> Vector:
    """Return the buffers that a message describes, shape (B,); `base` itself if it is empty.

    Raises:
        MessageError: The fields are malformed, or a value is not finite.
    """
    if not encoded.indices:
        return read_buffers(encoded.values, like=base) if encoded.values else base

    count, extra_bytes = divmod(len(encoded.values), base.itemsize)
    if extra_bytes or not 1 <= count <= len(base):
        expected = f"1 to {len(base)} {base.dtype.name} values of buffers"
        reason = f"expected {expected}, but got {len(encoded.values)} bytes"
        raise MessageError(reason, key="buffers", code="wrong-size")

    values = _read_finite(encoded.values, base)
    positions = decode_indices(encoded.indices, count, len(base))
    buffers = base.copy()
    buffers[positions] = values
    buffers.flags.writeable = False
    return buffers


def read_buffers(data: bytes, like: Vector) -> Vector:
    """Decode finite buffers with the size and type of `like`, or raise MessageError."""
    if len(data) != like.nbytes:
        reason = f"expected {like.nbytes} bytes of buffers, but got {len(data)}"
        raise MessageError(reason, key="buffers", code="wrong-size")
    return _read_finite(data, like)


def buffers_id(buffers: Vector) -> int:
    """The first 8 bytes of the SHA-256 of little-endian buffers, as a little-endian number."""
    digest = hashlib.sha256(np.ascontiguousarray(buffers).data).digest()
    return int.from_bytes(digest[:_ID_BYTES], "little")


def _read_finite(data: bytes, like: Vector) -> Vector:
    values = np.frombuffer(data, like.dtype)
    if not np.isfinite(values).all():
        raise MessageError("the buffers contain infinity or NaN", key="buffers", code="not-finite")
    return values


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
    def start(cls, buffers: Vector, saved: Mapping[str, NDArray[Any]]) -> BufferHistory | None:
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

    def advance(self, old: Vector, new: Vector) -> BufferHistory:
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
