"""Encode and decode named arrays: the training data, and estimator states."""

import hashlib
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, NamedTuple, cast

import numpy as np
from numpy.typing import DTypeLike, NDArray

from comlad.compression import Buffer
from comlad.errors import ConfigError, MessageError
from comlad.estimators import StateVectors
from comlad.method import COUNTERS
from comlad.problems import Arrays
from comlad.v1 import dataset_pb2 as pb
from comlad.v1.training_pb2 import FetchDatasetResponse, FetchEstimatorStateResponse
from comlad.wire._pieces import as_field, parse, total_size, windows

# A disconnect loses the chunk in transit, which takes 1 s at 0.5 Mbit/s.
ARRAYS_CHUNK_BYTES = 2**16

_TYPES: dict["pb.ElementType.ValueType", np.dtype[Any]] = {
    pb.ELEMENT_TYPE_FLOAT64: np.dtype("<f8"),
    pb.ELEMENT_TYPE_FLOAT32: np.dtype("<f4"),
    pb.ELEMENT_TYPE_INT64: np.dtype("<i8"),
    pb.ELEMENT_TYPE_UINT8: np.dtype("u1"),
}
_CODES = {dtype: code for code, dtype in _TYPES.items()}
# An upper bound on the bytes for the name, type and shape of a state vector.
_FRAMING = 256
# These arrays of a dataset have an entry per subset. In this range of lengths they are run-length
# encoded if that is shorter; otherwise each of N devices would download 16 N bytes.
_PER_SUBSET, _RUN_CODED = ("sizes", "scales"), range(2**8, 2**24)


class DatasetDigest(NamedTuple):
    """The size in bytes and the SHA-256 of a serialized dataset."""

    size: int
    sha256: bytes


@dataclass(frozen=True, slots=True, eq=False)
class EncodedDataset:
    """A serialized dataset, as pieces that share memory with its arrays."""

    pieces: list[Buffer]

    def digest(self) -> DatasetDigest:
        """Compute the digest that Welcome announces."""
        sha256 = hashlib.sha256()
        for piece in self.pieces:
            sha256.update(piece)
        return DatasetDigest(total_size(self.pieces), sha256.digest())

    def chunks(self, offset: int = 0) -> Iterator[tuple[bytes, int]]:
        """Yield each serialized FetchDatasetResponse from `offset` on, and its payload size."""
        for chunk in windows(self.pieces, ARRAYS_CHUNK_BYTES, offset):
            yield FetchDatasetResponse(chunk=chunk).SerializeToString(), len(chunk)


def encode_dataset(arrays: Arrays) -> EncodedDataset:
    """Serialize named arrays; raises ConfigError if one has an unsupported dtype."""
    return EncodedDataset(_encode(arrays))


def decode_dataset(data: bytes, sha256: bytes) -> Arrays:
    """Decode a dataset; raises MessageError if it is malformed or has a different digest."""
    if (digest := hashlib.sha256(data).digest()) != sha256:
        message = f"the dataset has the SHA-256 {digest.hex()}, but Welcome has {sha256.hex()}"
        raise MessageError(message, key="dataset_sha256", code="mismatch")
    return _decode(data, has_runs=True)


def encode_estimator_state(state: StateVectors) -> Iterator[tuple[bytes, int]]:
    """Yield each serialized FetchEstimatorStateResponse and its number of payload bytes."""
    data = b"".join(_encode(state))  # a copy, since later rounds may change the vectors
    # Count the framing first, so that an interrupted transfer never overcounts the payload.
    framing, start = len(data) - sum(vector.nbytes for vector in state.values()), 0
    for chunk in windows([data], ARRAYS_CHUNK_BYTES):
        end = start + len(chunk)
        payload = max(end - framing, 0) - max(start - framing, 0)
        yield FetchEstimatorStateResponse(chunk=chunk).SerializeToString(), payload
        start = end


def estimator_state_bound(width: int, vectors: int) -> int:
    """The maximum size in bytes of a serialized state with this many vectors."""
    return vectors * (8 * width + _FRAMING)


def decode_estimator_state(data: bytes, width: int, dtype: DTypeLike = np.float64) -> StateVectors:
    """Decode a state; raises MessageError unless its vectors are finite and fit the model."""
    arrays = _decode(data)
    for name, array in arrays.items():
        size = 1 if name in COUNTERS else width
        if array.dtype != dtype or array.shape != (size,):
            message = f"the state vector {name!r} must have {size} {np.dtype(dtype)} values"
            raise MessageError(message, key="arrays", code="wrong-size")
        if not np.isfinite(array).all():
            message = f"the state vector {name!r} is not finite"
            raise MessageError(message, key="arrays", code="not-finite")
    return cast("StateVectors", arrays)


def _encode(arrays: Arrays) -> list[Buffer]:
    """The pieces of a serialized Dataset."""
    pieces: list[Buffer] = []
    for name in sorted(arrays):
        array = arrays[name]
        dtype = array.dtype.newbyteorder("<")
        if dtype not in _CODES:
            message = f"the array {name!r} has the dtype {array.dtype}, which cannot be sent"
            raise ConfigError(f"{message}; use float64, float32, int64 or uint8", code="wrong-type")
        head = pb.Array(name=name, element_type=_CODES[dtype], shape=array.shape)
        if name in _PER_SUBSET and array.ndim == 1 and len(array) in _RUN_CODED:
            (changes,) = (array[1:] != array[:-1]).nonzero()
            if len(changes) < len(array) // 4:
                ends = [*changes.tolist(), len(array) - 1]
                head.run_lengths.extend([end - last for last, end in pairwise([-1, *ends])])
                array = array.take(ends)
        fields: list[Buffer] = [head.SerializeToString()]
        if array.size:
            data = np.ascontiguousarray(array, dtype).reshape(-1).view(np.uint8).data
            fields += as_field(pb.Array.DATA_FIELD_NUMBER, [data])
        pieces += as_field(pb.Dataset.ARRAYS_FIELD_NUMBER, fields)
    return pieces


def _decode(data: bytes, *, has_runs: bool = False) -> Arrays:
    # Drop repeated names first, so that a short message cannot be expanded many times.
    arrays = {array.name: array for array in parse(pb.Dataset, data).arrays}
    return {name: _decode_array(array, has_runs) for name, array in arrays.items()}


def _decode_array(array: pb.Array, has_runs: bool) -> NDArray[Any]:
    dtype, shape, data = _TYPES.get(array.element_type), tuple(array.shape), array.data
    if dtype is None:
        message = f"the array {array.name!r} has the unknown element type {array.element_type}"
        raise MessageError(message, key="element_type")
    try:
        values = np.frombuffer(data, dtype)
        if runs := array.run_lengths:
            is_allowed = has_runs and array.name in _PER_SUBSET and sum(runs) in _RUN_CODED
            if not is_allowed or len(runs) != len(values):
                raise ValueError("invalid run lengths")
            values = values.repeat(runs)
        return values.reshape(shape)
    except ValueError as error:
        message = f"the {len(data)} bytes of the array {array.name!r} do not fit its shape {shape}"
        raise MessageError(message, key="shape", code="wrong-size") from error
