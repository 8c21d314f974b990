"""Check and decode the messages that a device process receives after Welcome."""

from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import numpy as np
from google.protobuf.message import DecodeError
from numpy.typing import DTypeLike, NDArray

from comlad.compression import decode_indices, mask_scope
from comlad.engine import Assignment, LastAccepted
from comlad.errors import MessageError
from comlad.method import MASK_KEY_BYTES, split_keys
from comlad.process.memory import patched
from comlad.v1 import training_pb2 as pb
from comlad.wire._broadcast import MODEL_FIELDS, index_type
from comlad.wire._chunks import Chunk, Download, view_chunk
from comlad.wire._control import parse_response
from comlad.wire._model_copy import ModelCopy
from comlad.wire._pieces import field_head
from comlad.wire._welcome import Welcome

# What a message is to a device process.
Event = Assignment | pb.Rejection | pb.Checkpoints | pb.StateRequest | pb.Finished
_Model = NDArray[Any]

# The types in which models are sent.
_TYPES: dict[str, np.dtype[Any]] = {f"float{8 * size}": np.dtype(f"<f{size}") for size in (8, 4, 2)}
_ROUND_FIELD = pb.TrainResponse.ROUND_FIELD_NUMBER
_CHUNK_FIELD = pb.TrainResponse.CHUNK_FIELD_NUMBER
# Larger than the tag and length of a Round.
_HEAD_BYTES = 12


class RoundDecoder:
    """Decodes the messages of one stream after Welcome.

    Args:
        welcome: The Welcome of the stream.
        dtype: The type of the problem's gradients, which models get.
        copy: The model that Ready has named, in a run with [downlink] bits.
    """

    def __init__(
        self, welcome: Welcome, dtype: DTypeLike = np.float64, copy: ModelCopy | None = None
    ) -> None:
        self._copy = copy
        self._dimension, self._dtype = welcome.dimension, np.dtype(dtype)
        self._device_count, self._devices = welcome.device_count, len(welcome.devices)
        first_task, in_order = np.zeros(1, np.intp), np.arange(welcome.device_count)
        self._load = welcome.coding.subsets(first_task, in_order).shape[1]
        self._index_type = index_type(welcome.device_count)
        scope = mask_scope(welcome.compressor)
        self._common_key_bytes = MASK_KEY_BYTES if scope == "round" else 0
        self._key_bytes = MASK_KEY_BYTES if scope == "device" else 0  # of each device
        self._has_state = welcome.device_state.on_devices
        # The tag and length of a model in each type.
        self._model_heads = [
            (field_head(MODEL_FIELDS[name], sent.itemsize * self._dimension), sent)
            for name, sent in _TYPES.items()
        ]
        # Before the model are its own head and that of the Round, usually of the same size.
        self._download = Download(self.max_bytes, 2 * len(self._model_heads[0][0]))
        self._previous: Assignment | None = None  # the last round on the stream

    @property
    def max_bytes(self) -> int:
        """The largest size in bytes of a message with a Round."""
        # Each device may be sent a slot, N subsets, a task, a mask key and its last accepted reply.
        own = 4 * self._device_count + 45
        return 8 * self._dimension + 4 * self._device_count + self._devices * own + 256

    def decode(self, data: bytes) -> Event | None:
        """Check and decode a message; None if it is a chunk of a round, but not the last one.

        Raises:
            MessageError: It is malformed, does not fit the experiment, or changes another model
                than that of the round before.
        """
        chunk = view_chunk(data, _CHUNK_FIELD)
        message, model = self._parse(data) if chunk is None else (chunk, None)
        if isinstance(message, Chunk):
            if not message.offset and self._model_start(message.data) is not None:
                self._previous = None  # the new model can then take the memory of the last one
            if (whole := self._download.add(message)) is None:
                return None
            message, model = self._parse(whole)
        match message:
            case pb.Round():
                self._previous = self._decode_round(message, model)
                if self._copy is not None:
                    self._copy.keep(self._previous.model, message)
                return self._previous
            case pb.Rejection() | pb.Checkpoints() | pb.StateRequest() | pb.Finished():
                return message
        found = "no event" if message is None else type(message).__name__
        raise MessageError(f"{found} in the middle of a run")

    def _parse(self, data: bytes | memoryview) -> tuple[object, _Model | None]:
        """The event in a TrainResponse, and its model if the message begins with that.

        Such a model is not copied if it is aligned. Protobuf would copy it twice.
        """
        if (found := self._model_start(data)) is not None:
            head, start, dtype = found
            end = start + dtype.itemsize * self._dimension
            if end <= len(data) and data[:head] == field_head(_ROUND_FIELD, len(data) - head):
                model = np.frombuffer(data, dtype, self._dimension, start)
                if not model.flags.aligned:
                    model = model.copy()
                model.flags.writeable = False
                try:
                    # A view is possible, too.
                    return pb.Round.FromString(data[end:]), model  # type: ignore[arg-type]
                except DecodeError as error:
                    raise MessageError("bytes that are not a TrainResponse") from error
        response = parse_response(data)
        event = response.WhichOneof("event")
        return getattr(response, event) if event else None, None

    def _model_start(self, data: bytes | memoryview) -> tuple[int, int, np.dtype[Any]] | None:
        """The offsets of the field and the numbers, and their type, of a model that comes first."""
        heads = bytes(data[:_HEAD_BYTES])
        # After a tag of one byte and the length of the Round, whose last byte is below 128.
        field = next((i + 1 for i in range(1, len(heads)) if heads[i] < 0x80), 0)
        for head, dtype in self._model_heads:
            if field and heads.startswith(head, field):
                return field, field + len(head), dtype
        return None

    def _decode_round(self, message: pb.Round, model: _Model | None) -> Assignment:
        tasks, slots, devices = message.tasks[:], message.slots[:], self._devices
        if slots:
            self._check_slots(slots)
            devices = len(slots)
        if len(tasks) != devices or max(tasks) >= self._device_count:
            requirement = f"must be {devices}, each below {self._device_count}"
            raise MessageError(f"tasks {tasks[:20]}: {requirement}")
        permutation = subsets = None
        order, own = message.permutation, message.subsets
        if own and order:
            raise MessageError("a permutation and subsets: must be one of them")
        if own:
            subsets = self._decode_subsets(own, devices)
        else:
            permutation = self._decode_permutation(order)
        common, keys = message.common_mask_key, message.mask_keys
        self._check_keys(common, keys, devices)
        if model is None:
            model = self._decode_model(message)
        elif message.WhichOneof("model") is not None:
            raise MessageError("two models: must be one")
        return Assignment(
            message.round,
            message.plan_id,
            model if model.dtype == self._dtype else model.astype(self._dtype),
            permutation,
            np.array(tasks, np.intp),
            subsets,
            common,
            split_keys(keys),
            message.full_round,
            self._decode_last_accepted(message, devices) if self._has_state else None,
            tuple(slots) or None,
        )

    def _check_slots(self, slots: Sequence[int]) -> None:
        is_ascending = all(slot < following for slot, following in pairwise(slots))
        if not is_ascending or len(slots) >= self._devices or slots[-1] >= self._devices:
            requirement = f"must be ascending, and some of {self._devices}"
            raise MessageError(f"slots {slots[:20]}: {requirement}")

    def _decode_model(self, message: pb.Round) -> _Model:
        match message.WhichOneof("model"):
            case "model_change":
                return self._changed_model(message.model_change)
            case "model_updates":
                if self._copy is None:
                    raise MessageError("updates of a model that Ready has not named")
                return self._copy.updated(message.model_updates)
            case "model_float16":
                data, dtype = message.model_float16, _TYPES["float16"]
            case "model_float32":
                data, dtype = message.model_float32, _TYPES["float32"]
            case _:
                data, dtype = message.model_float64, _TYPES["float64"]
        if len(data) != (right := dtype.itemsize * self._dimension):
            raise MessageError(f"a model of {len(data)} bytes: must be {right}")
        return np.frombuffer(data, dtype)

    def _changed_model(self, change: pb.ModelChange) -> _Model:
        previous = self._previous
        if previous is None or previous.plan_id != change.base_plan_id:
            raise MessageError(
                f"a change of the model of plan {change.base_plan_id}: "
                "must be of the plan received before"
            )
        kind = change.WhichOneof("values") or "float64"
        data, dtype = getattr(change, kind), _TYPES[kind]
        count, rest = divmod(len(data), dtype.itemsize)
        if rest or count > self._dimension:
            requirement = f"must be at most {self._dimension} whole {kind} numbers"
            raise MessageError(f"a change of {len(data)} bytes: {requirement}")
        changed = decode_indices(change.indices, count, self._dimension)
        return patched(previous.model, changed, np.frombuffer(data, dtype))

    def _decode_permutation(self, data: bytes) -> NDArray[np.intp]:
        if len(data) != (right := self._device_count * self._index_type.itemsize):
            raise MessageError(f"a permutation of {len(data)} bytes: must be {right}")
        permutation = np.frombuffer(data, self._index_type).tolist()
        if set(permutation) != set(range(self._device_count)):
            raise MessageError("a permutation without some subsets: must have each once")
        return np.array(permutation, np.intp)

    def _check_keys(self, common: bytes, keys: bytes, devices: int) -> None:
        if len(common) != (right := self._common_key_bytes):
            raise MessageError(f"a common mask key of {len(common)} bytes: must be {right}")
        if len(keys) != (right := devices * self._key_bytes):
            raise MessageError(f"mask keys of {len(keys)} bytes: must be {right}")

    def _decode_subsets(self, data: bytes, rows: int) -> NDArray[np.intp]:
        count, load = self._device_count, self._load
        if len(data) != (right := rows * load * self._index_type.itemsize):
            raise MessageError(f"subsets of {len(data)} bytes: must be {right}")
        subsets = np.frombuffer(data, self._index_type).reshape(rows, load).astype(np.intp)
        ordered = np.sort(subsets, axis=1)
        if ordered.max() >= count or (ordered[:, 1:] == ordered[:, :-1]).any():
            shown = subsets.reshape(-1)[:20].tolist()
            raise MessageError(f"subsets {shown}: must be distinct, each below {count}")
        return subsets

    def _decode_last_accepted(self, message: pb.Round, devices: int) -> tuple[LastAccepted, ...]:
        rounds, checksums = message.last_accepted, message.state_checksums
        if len(rounds) != devices or max(rounds) > message.round:
            raise MessageError(
                f"last accepted {rounds[:20]}: must be {devices} numbers of at most {message.round}"
            )
        if len(checksums) != devices:
            raise MessageError(f"{len(checksums)} state checksums: must be {devices}")
        return tuple(map(LastAccepted, rounds, checksums))
