"""Decode and validate the buffers of a model, such as batch norm statistics."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.errors import MessageError


def read_buffers(data: bytes, like: NDArray[Any]) -> NDArray[Any]:
    """Decode finite buffers with the size and type of `like`, or raise MessageError."""
    if len(data) != like.nbytes:
        reason = f"expected {like.nbytes} bytes of buffers, but got {len(data)}"
        raise MessageError(reason, key="buffers", code="wrong-size")
    buffers = np.frombuffer(data, like.dtype)
    if not np.isfinite(buffers).all():
        raise MessageError("the buffers contain infinity or NaN", key="buffers", code="not-finite")
    return buffers
