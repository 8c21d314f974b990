"""Encode and validate the buffers of a model, such as batch norm statistics.

Buffers are never compressed lossily. A message has only the values that differ from the receiver's
*base*: the buffers of the round for a reply, and the device's last buffers for a broadcast.
"""

import hashlib
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.compression import decode_indices, encode_indices
from comlad.algorithms.estimators import Vector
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
    if count == 0:
        return EncodedBuffers()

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
