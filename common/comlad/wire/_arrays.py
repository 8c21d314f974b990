"""Encode and decode named arrays: the training data, and estimator states."""

import hashlib
import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple, cast

import numpy as np
from google.protobuf.message import DecodeError
from numpy.typing import DTypeLike

from comlad.compression import Buffer
from comlad.errors import ConfigError, MessageError
from comlad.estimators import StateVectors
from comlad.method import TRAINED_ROUNDS
from comlad.problems import Arrays
from comlad.v1 import dataset_pb2 as pb
from comlad.v1.training_pb2 import FetchDatasetResponse, FetchEstimatorStateResponse
from comlad.wire._pieces import as_field, total_size, windows

# Well below gRPC's default limit of 4 MiB for a message.
ARRAYS_CHUNK_BYTES = 2**20

_TYPES: dict["pb.ElementType.ValueType", np.dtype[Any]] = {
    pb.ELEMENT_TYPE_FLOAT64: np.dtype("<f8"),
    pb.ELEMENT_TYPE_FLOAT32: np.dtype("<f4"),
    pb.ELEMENT_TYPE_INT64: np.dtype("<i8"),
    pb.ELEMENT_TYPE_UINT8: np.dtype("u1"),
}
_ARRAYS = pb.Dataset.DESCRIPTOR.fields_by_name["arrays"].number
_DATA = pb.Array.DESCRIPTOR.fields_by_name["data"].number
_CODES = {dtype: code for code, dtype in _TYPES.items()}
# An upper bound for name, type and shape around the elements of a state vector.
_FRAMING = 256


class DatasetDigest(NamedTuple):
    """The size in bytes and the SHA-256 of a serialised dataset."""

    size: int
    sha256: bytes


@dataclass(frozen=True, slots=True, eq=False)
class EncodedDataset:
    """A serialised dataset, in pieces that share the memory of its arrays."""

    pieces: list[Buffer]

    def digest(self) -> DatasetDigest:
        """Compute the digest that Welcome announces."""
        sha256 = hashlib.sha256()
        for piece in self.pieces:
            sha256.update(piece)
        return DatasetDigest(total_size(self.pieces), sha256.digest())

    def chunks(self) -> Iterator[tuple[bytes, int]]:
        """Serialised FetchDatasetResponses with all of it, and the payload bytes of each."""
        for chunk in windows(self.pieces, ARRAYS_CHUNK_BYTES):
            yield FetchDatasetResponse(chunk=chunk).SerializeToString(), len(chunk)


def encode_dataset(arrays: Arrays) -> EncodedDataset:
    """Serialise the arrays of a problem's training data.

    Raises:
        ConfigError: An array has a type that cannot be sent.
    """
    return EncodedDataset(_encode(arrays))


def decode_dataset(data: bytes, sha256: bytes) -> Arrays:
    """The arrays of a serialised dataset.

    Raises:
        MessageError: The data has another digest, or is malformed.
    """
    digest = hashlib.sha256(data).digest()
    if digest != sha256:
        raise MessageError(f"a dataset with digest {digest.hex()}: must be {sha256.hex()}")
    return _decode(data)


def encode_estimator_state(state: StateVectors) -> Iterator[tuple[bytes, int]]:
    """Serialised FetchEstimatorStateResponses with a state, and the payload bytes of each."""
    data = b"".join(_encode(state))  # a copy, since later rounds may change the vectors
    # Framing counts as sent first, so that the payload is never overcounted.
    framing, start = len(data) - sum(vector.nbytes for vector in state.values()), 0
    for chunk in windows([data], ARRAYS_CHUNK_BYTES):
        end = start + len(chunk)
        payload = max(end - framing, 0) - max(start - framing, 0)
        yield FetchEstimatorStateResponse(chunk=chunk).SerializeToString(), payload
        start = end


def estimator_state_bound(width: int, vectors: int) -> int:
    """The largest size in bytes of a serialised state with that many vectors."""
    return vectors * (8 * width + _FRAMING)


def decode_estimator_state(data: bytes, width: int, dtype: DTypeLike = np.float64) -> StateVectors:
    """The vectors of a serialised estimator state.

    Raises:
        MessageError: They are not finite vectors of that length and type.
    """
    arrays = _decode(data)
    for name, array in arrays.items():
        size = 1 if name == TRAINED_ROUNDS else width
        if array.dtype != dtype or array.shape != (size,) or not np.isfinite(array).all():
            raise MessageError(f"state vector {name!r}: must be {size} finite {np.dtype(dtype)}")
    return cast("StateVectors", arrays)


def _encode(arrays: Arrays) -> list[Buffer]:
    """The pieces of a serialised Dataset."""
    pieces: list[Buffer] = []
    for name in sorted(arrays):
        array = arrays[name]
        dtype = array.dtype.newbyteorder("<")
        if dtype not in _CODES:
            requirement = "must be float64, float32, int64 or uint8"
            raise ConfigError(f"array {name!r} of {array.dtype}: {requirement}")
        head = pb.Array(name=name, element_type=_CODES[dtype], shape=array.shape)
        message: list[Buffer] = [head.SerializeToString()]
        if array.size:
            data = np.ascontiguousarray(array, dtype).reshape(-1).view(np.uint8).data
            message += as_field(_DATA, [data])
        pieces += as_field(_ARRAYS, message)
    return pieces


def _decode(data: bytes) -> Arrays:
    try:
        dataset = pb.Dataset.FromString(data)
    except DecodeError as error:
        raise MessageError("bytes that are not a Dataset") from error
    return {array.name: _decode_array(array) for array in dataset.arrays}


def _decode_array(array: pb.Array) -> np.ndarray[tuple[int, ...], np.dtype[np.generic]]:
    dtype = _TYPES.get(array.element_type)
    if dtype is None:
        raise MessageError(f"array {array.name!r} of element type {array.element_type}: unknown")
    shape = tuple(array.shape)
    if math.prod(shape) * dtype.itemsize != len(array.data):
        raise MessageError(
            f"array {array.name!r} of shape {shape} in {len(array.data)} bytes: does not fit"
        )
    values: np.ndarray[tuple[int, ...], np.dtype[np.generic]] = np.frombuffer(array.data, dtype)
    try:
        return values.reshape(shape)
    except ValueError as error:  # empty, but with a dimension too large, or too many dimensions
        raise MessageError(f"array {array.name!r} of shape {shape}: {error}") from error
