"""The model and the subset indices in a Round message. Welcome encodes its indices alike."""

from functools import cache

import numpy as np
from numpy.typing import NDArray

from comlad.errors import MessageError
from comlad.v1 import training_pb2 as pb
from comlad.wire.pieces import require_size

# The field number of the model, by dtype.
MODEL_FIELDS = {
    "float16": pb.Round.MODEL_FLOAT16_FIELD_NUMBER,
    "float32": pb.Round.MODEL_FLOAT32_FIELD_NUMBER,
    "float64": pb.Round.MODEL_FLOAT64_FIELD_NUMBER,
}


@cache
def index_type(count: int) -> np.dtype[np.unsignedinteger]:
    """The smallest type for subset indices below `count`."""
    return np.min_scalar_type(count - 1).newbyteorder("<")


def encode_permutation(permutation: NDArray[np.intp]) -> bytes:
    return permutation.astype(index_type(len(permutation))).tobytes()


def decode_permutation(data: bytes, count: int, field: str) -> NDArray[np.intp]:
    """Decode a permutation of `count` subsets, or raise a MessageError that names the `field`."""
    require_size(field, len(data), count * index_type(count).itemsize)
    permutation = np.frombuffer(data, index_type(count)).tolist()
    if set(permutation) != set(range(count)):
        raise MessageError(f"{field} must contain every subset exactly once", key=field)
    return np.array(permutation, np.intp)
