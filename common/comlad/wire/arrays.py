"""Encode and decode named arrays: the training data, the final model, and estimator states."""

import hashlib
import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from math import inf, prod
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import DTypeLike, NDArray

from comlad.algorithms.compression import Buffer
from comlad.algorithms.estimators import StateVectors, Vector
from comlad.errors import ConfigError, MessageError
from comlad.problems import Arrays, Objective
from comlad.rounds.plan import LastAccepted
from comlad.v1 import dataset_pb2
from comlad.v1 import training_pb2 as pb
from comlad.wire.chunks import SMALL_CHUNK_BYTES, NextSize, small_chunks, windows
from comlad.wire.packing import pack, unpack
from comlad.wire.pieces import as_field, field_head, field_size, total_size
from comlad.wire.views import Views, parse_large

_MAX_DOWNLOAD_CHUNK_BYTES = 2**20  # the protocol's limit for FetchDatasetResponse

_DTYPE_BY_CODE: dict[dataset_pb2.ElementType.ValueType, np.dtype[Any]] = {
    dataset_pb2.ELEMENT_TYPE_FLOAT64: np.dtype("<f8"),
    dataset_pb2.ELEMENT_TYPE_FLOAT32: np.dtype("<f4"),
    dataset_pb2.ELEMENT_TYPE_INT64: np.dtype("<i8"),
    dataset_pb2.ELEMENT_TYPE_UINT8: np.dtype("u1"),
}
_CODE_BY_DTYPE = {dtype: code for code, dtype in _DTYPE_BY_CODE.items()}
# An upper bound on the bytes for the name, type and shape of a state vector.
_VECTOR_FRAMING_BYTES = 256
_MAX_DESCRIPTION_BYTES = 2**28  # model.json lists the columns and classes of the data
_MAX_DIMENSIONS = 64  # NumPy's limit
_ALIGNMENT = 8  # the size of the widest element
_MAX_FIELDS = 2**12  # of a Dataset at all levels; each array counts as six
_MAX_PACKED_FIELDS = 2**19  # each packed column counts as up to eleven
# These arrays of a dataset have one entry per subset, so each of N devices would download 16 N
# bytes for them. They are therefore run-length encoded if their length is in this range and they
# have long runs of equal values.
_PER_SUBSET_ARRAYS = ("sizes", "scales")
_RUN_CODED_LENGTHS = range(2**8, 2**24)


class DatasetDigest(NamedTuple):
    """The size and the hash with which a device verifies a download."""

    size: int  # of the serialized dataset, in bytes
    sha256: bytes


@dataclass(frozen=True, slots=True, eq=False)
class EncodedDataset:
    """A serialized dataset, as pieces that may share memory with its arrays."""

    pieces: list[Buffer]

    def digest(self) -> DatasetDigest:
        sha256 = hashlib.sha256()
        for piece in self.pieces:
            sha256.update(piece)
        return DatasetDigest(total_size(self.pieces), sha256.digest())

    def chunks(
        self, offset: int = 0, next_size: NextSize = small_chunks
    ) -> Iterator[tuple[bytes, int]]:
        """Yield each serialized FetchDatasetResponse from `offset` on, and its payload size."""

        def allowed_size() -> int:
            return min(next_size(), _MAX_DOWNLOAD_CHUNK_BYTES)

        for chunk in windows(self.pieces, allowed_size, offset):
            head = field_head(pb.FetchDatasetResponse.CHUNK_FIELD_NUMBER, len(chunk))
            yield head + chunk, len(chunk)


def encode_dataset(arrays: Arrays) -> EncodedDataset:
    """Serialize training data, and compress it without loss where that pays off.

    Raises:
        ConfigError: An array has an unsupported dtype.
    """
    pieces: list[Buffer] = []
    earlier: dict[str, NDArray[Any]] = {}
    for name in sorted(arrays):
        array = _in_wire_layout(name, arrays[name])
        head = _array_head(name, array)
        if runs := _long_runs(name, array):
            values, lengths = runs
            head.run_lengths.extend(lengths)
            content = _data_field(values)
        elif packed := pack(array, earlier):
            content = as_field(dataset_pb2.Array.PACKED_FIELD_NUMBER, packed)
        else:
            content = _data_field(array)
        pieces += _array_field(head, content)
        earlier[name] = array
    return EncodedDataset(pieces)


def encode_arrays(arrays: Arrays) -> EncodedDataset:
    """Serialize a model or a state, uncompressed; raises ConfigError for an unsupported dtype."""
    pieces: list[Buffer] = []
    for name in sorted(arrays):
        array = _in_wire_layout(name, arrays[name])
        pieces += _array_field(_array_head(name, array), _data_field(array))
    return EncodedDataset(pieces)


def decode_dataset(
    data: Buffer, sha256: bytes, digest: bytes | None = None, *, max_unpacked_bytes: float = inf
) -> Arrays:
    """Decode a dataset as read-only arrays.

    Args:
        data: The serialized dataset.
        sha256: The SHA-256 that the server has announced.
        digest: The actual SHA-256 of `data`, if it is already known.
        max_unpacked_bytes: The memory that the compressed arrays may take once they are decoded.

    Raises:
        MessageError: The dataset is malformed, is too large, or has a different SHA-256.
    """
    digest = digest or hashlib.sha256(data).digest()
    if digest != sha256:
        message = f"the dataset has the SHA-256 {digest.hex()}, but Welcome has {sha256.hex()}"
        raise MessageError(message, key="dataset_sha256", code="mismatch")
    return _decode(data, allows_run_lengths=True, max_unpacked_bytes=max_unpacked_bytes)


class ModelDownload(NamedTuple):
    """The final or the best model, which devices download in the format of a dataset."""

    offer: pb.FinalModel  # announces the download
    digest: DatasetDigest
    dataset: EncodedDataset


def encode_final_model(
    rounds: int, model: Vector, buffers: Vector, description: Mapping[str, Any] | None
) -> ModelDownload:
    """Encode the final or the best model, without copying it."""
    text = json.dumps(description).encode()
    while True:
        arrays = {"model": model, "buffers": buffers, "description": np.frombuffer(text, np.uint8)}
        dataset = encode_arrays(arrays)
        # The model comes last. Spaces align it, so that a device can use it where it has arrived.
        model_offset = total_size(dataset.pieces) - model.nbytes
        if model_offset % _ALIGNMENT == 0:
            break
        text += b" "

    digest = dataset.digest()
    offer = pb.FinalModel(rounds=rounds, size=digest.size, sha256=digest.sha256)
    return ModelDownload(offer, digest, dataset)


def final_model_size(dimension: int, buffer_count: int, dtype: np.dtype[Any]) -> int:
    """Predict the size of `encode_final_model` without a description, to within its padding."""
    arrays = {
        "model": np.broadcast_to(np.zeros(1, dtype), dimension),
        "buffers": np.broadcast_to(np.zeros(1, dtype), buffer_count),
        "description": np.zeros(_ALIGNMENT, np.uint8),
    }
    size = 0
    for name, array in arrays.items():
        head = _array_head(name, array).ByteSize()
        data = field_size(dataset_pb2.Array.DATA_FIELD_NUMBER, array.nbytes) if array.size else 0
        size += field_size(dataset_pb2.Dataset.ARRAYS_FIELD_NUMBER, head + data)
    return size


def check_final_offer(offer: pb.FinalModel, objective: Objective) -> None:
    """Raise MessageError if an offered download is larger than the objective's model can be."""
    value_count = objective.dimension + len(objective.initial_buffers())
    limit = 8 * value_count + _MAX_DESCRIPTION_BYTES
    if offer.size > limit:
        message = f"the offered model has {offer.size} bytes, but the limit is {limit}"
        raise MessageError(message, key="FinalModel.size", code="wrong-size")


def encode_final_offer(final: pb.FinalModel, best: pb.FinalModel | None = None) -> bytes:
    """Serialize the announcement of the final model, and of the best earlier model."""
    offer = pb.FinalModel(rounds=final.rounds, size=final.size, sha256=final.sha256, best=best)
    return pb.TrainResponse(final_model=offer).SerializeToString()


def with_last_accepted(announcement: bytes, last_accepted: Sequence[LastAccepted]) -> bytes:
    """Add the last accepted reply of each slot to a serialized FinalModel."""
    response = pb.TrainResponse.FromString(announcement)
    for accepted in last_accepted:
        response.final_model.last_accepted.append(accepted.next_round)
        response.final_model.state_checksums.append(accepted.checksum)
    return response.SerializeToString()


def decode_final_model(
    arrays: Arrays, objective: Objective
) -> tuple[Vector, Vector, dict[str, Any] | None]:
    """Return the final model, its buffers, and the contents of its model.json.

    Raises:
        MessageError: An array is missing or does not fit the objective, or the JSON is malformed.
    """
    sizes = {"model": objective.dimension, "buffers": len(objective.initial_buffers())}
    for name, size in sizes.items():
        array = arrays.get(name)
        if array is None or array.dtype.kind != "f" or array.shape != (size,):
            message = f"the final model's array {name!r} must have {size} floats"
            raise MessageError(message, key="arrays", code="wrong-size")

    try:
        description = dict(json.loads(arrays["description"].tobytes()) or {})
    except (KeyError, TypeError, ValueError, RecursionError) as error:
        raise MessageError(f"the final model.json is malformed ({error})", key="arrays") from error
    return arrays["model"], arrays["buffers"], description


def encode_estimator_state(state: StateVectors) -> Iterator[tuple[bytes, int]]:
    """Yield each serialized FetchEstimatorStateResponse and its number of payload bytes."""
    data = b"".join(encode_arrays(state).pieces)  # a copy: later rounds may change the vectors
    # The first bytes are attributed to the framing (names, types and shapes), so that an
    # interrupted transfer never counts more payload than was sent.
    framing = len(data) - sum(vector.nbytes for vector in state.values())
    for start in range(0, len(data), SMALL_CHUNK_BYTES):
        chunk = data[start : start + SMALL_CHUNK_BYTES]
        framing_left = max(framing - start, 0)
        payload = max(len(chunk) - framing_left, 0)
        yield pb.FetchEstimatorStateResponse(chunk=chunk).SerializeToString(), payload


def estimator_state_bound(width: int, vectors: int) -> int:
    """The maximum size in bytes of a serialized state with this many vectors."""
    return vectors * (8 * width + _VECTOR_FRAMING_BYTES)


def decode_estimator_state(data: Buffer, width: int, dtype: DTypeLike = np.float64) -> StateVectors:
    """Decode a state; raises MessageError unless its vectors are finite and fit the model."""
    arrays = _decode(data)
    for name, array in arrays.items():
        if array.dtype != dtype or array.shape != (width,):
            message = f"the state vector {name!r} must have {width} {np.dtype(dtype)} values"
            raise MessageError(message, key="arrays", code="wrong-size")
        if not np.isfinite(array).all():
            message = f"the state vector {name!r} is not finite"
            raise MessageError(message, key="arrays", code="not-finite")
    return arrays


def _in_wire_layout(name: str, array: NDArray[Any]) -> NDArray[Any]:
    """The array in row-major order and little-endian; it is copied only if necessary."""
    dtype = array.dtype.newbyteorder("<")
    if dtype not in _CODE_BY_DTYPE:
        message = f"the array {name!r} has the dtype {array.dtype}, which cannot be sent"
        raise ConfigError(f"{message}; use float64, float32, int64 or uint8", code="wrong-type")
    return np.asarray(array, dtype, order="C")


def _long_runs(name: str, array: NDArray[Any]) -> tuple[NDArray[Any], list[int]] | None:
    """The value and the length of each run, if the array should be run-length encoded."""
    if name not in _PER_SUBSET_ARRAYS or array.ndim != 1 or len(array) not in _RUN_CODED_LENGTHS:
        return None
    bits = array.view(f"u{array.itemsize}")  # so that −0.0 differs from 0.0
    changes = np.flatnonzero(bits[1:] != bits[:-1])
    if len(changes) >= len(array) // 4:
        return None
    run_ends = [*changes.tolist(), len(array) - 1]  # the last index of each run
    lengths = [end - previous for previous, end in pairwise([-1, *run_ends])]
    return array.take(run_ends), lengths


def _array_head(name: str, array: NDArray[Any]) -> dataset_pb2.Array:
    return dataset_pb2.Array(name=name, element_type=_CODE_BY_DTYPE[array.dtype], shape=array.shape)


def _data_field(array: NDArray[Any]) -> list[Buffer]:
    if not array.size:
        return []
    return as_field(dataset_pb2.Array.DATA_FIELD_NUMBER, [array.reshape(-1).view(np.uint8).data])


def _array_field(head: dataset_pb2.Array, content: list[Buffer]) -> list[Buffer]:
    return as_field(dataset_pb2.Dataset.ARRAYS_FIELD_NUMBER, [head.SerializeToString(), *content])


def _decode(
    data: Buffer, *, allows_run_lengths: bool = False, max_unpacked_bytes: float = 0
) -> Arrays:
    """Decode read-only arrays. An array that makes up most of `data` shares its memory."""
    max_fields = _MAX_PACKED_FIELDS if max_unpacked_bytes else _MAX_FIELDS
    dataset, views = parse_large(dataset_pb2.Dataset, data, max_fields)
    # Keep only the last array of each name. A short message could otherwise repeat a run-length
    # encoded array, and have it expanded many times.
    by_name = {array.name: array for array in dataset.arrays}
    packed_arrays = [array for array in by_name.values() if array.HasField("packed")]
    _check_packed(packed_arrays, max_unpacked_bytes)

    arrays: dict[str, NDArray[Any]] = {}
    for name, array in by_name.items():
        if array.HasField("packed"):
            arrays[name] = _unpack_array(array, views, earlier=arrays)
            continue
        content = views.of(array.data)
        is_aligned = np.frombuffer(content, np.uint8).ctypes.data % _ALIGNMENT == 0
        if not is_aligned or 2 * len(content) < len(data):  # a view keeps all of `data` in memory
            content = bytes(content)
        arrays[name] = _decode_array(array, content, allows_run_lengths)
    return arrays


def _check_packed(arrays: Sequence[dataset_pb2.Array], max_bytes: float) -> None:
    """Raise MessageError unless compressed arrays are allowed and fit into `max_bytes`."""
    size = 0
    for array in arrays:
        if not max_bytes or array.data or array.run_lengths or len(array.shape) > _MAX_DIMENSIONS:
            raise MessageError(f"the array {array.name!r} must not be compressed", key="packed")
        size += prod(array.shape) * _dtype_of(array).itemsize
    check_memory(size, max_bytes)


def check_memory(size: int, max_bytes: float) -> None:
    """Raise MessageError if a dataset would expand to more than `max_bytes`."""
    if size > max_bytes:
        problem = f"the dataset needs {size} bytes of memory, but only {max_bytes} are available"
        fix = "free some memory, or use a larger host"
        raise MessageError(f"{problem}; {fix}", key="shape", code="wrong-size")


def _unpack_array(array: dataset_pb2.Array, views: Views, earlier: Arrays) -> NDArray[Any]:
    shape = tuple(array.shape)
    try:
        return unpack(array.packed, views, _dtype_of(array), prod(shape), earlier).reshape(shape)
    except (ValueError, MemoryError) as error:
        message = f"the compressed array {array.name!r} cannot be decoded: {error}"
        raise MessageError(message, key="packed") from error


def _dtype_of(array: dataset_pb2.Array) -> np.dtype[Any]:
    dtype = _DTYPE_BY_CODE.get(array.element_type)
    if dtype is None:
        message = f"the array {array.name!r} has the unknown element type {array.element_type}"
        raise MessageError(message, key="element_type")
    return dtype


def _decode_array(array: dataset_pb2.Array, data: Buffer, allows_run_lengths: bool) -> NDArray[Any]:
    dtype = _dtype_of(array)
    shape = tuple(array.shape)
    try:
        values = np.frombuffer(data, dtype)
        if runs := array.run_lengths:
            is_allowed = (
                allows_run_lengths
                and array.name in _PER_SUBSET_ARRAYS
                and sum(runs) in _RUN_CODED_LENGTHS
            )
            if not is_allowed or len(runs) != len(values):
                raise ValueError("invalid run lengths")
            values = values.repeat(runs)
            values.flags.writeable = False
        return values.reshape(shape)
    except ValueError as error:
        message = f"the {len(data)} bytes of the array {array.name!r} do not fit its shape {shape}"
        raise MessageError(message, key="shape", code="wrong-size") from error
