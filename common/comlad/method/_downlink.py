"""The downlink stage: the model that devices receive, exactly or as compressed changes.

With compression, the server sends C(x − w), where C is a compressor, x is the server's exact model
and w is the devices' copy. The part that C drops stays in x − w and is sent later. This is
server-side error feedback (EF21-P, Gruntkowska et al., arXiv 2209.15218). All devices have the same
w, whether they received it whole or as a series of updates.
"""

import zlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from typing import Any, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.blocks import blocks
from comlad.coding import Coding, task_mode
from comlad.compression import (
    ChunkQuantization,
    Compressor,
    Draws,
    Identity,
    PayloadSize,
    TopK,
    encode_blocks,
    encode_indices,
    mask_for,
    max_index_bytes,
    mean_index_bytes,
)
from comlad.config import require
from comlad.errors import ConfigError
from comlad.estimators import Vector
from comlad.method._server_optimizer import Stepped
from comlad.process.memory import recycled
from comlad.process.patches import BuiltOnRead, Patch, built
from comlad.rng import RandomStream, server_generator

_Indices = NDArray[Any]

# The largest number of updates that the server keeps, and that one message may contain.
MAX_UPDATES = 256
# An upper bound on the bytes that an update adds to a message in addition to its payload.
_FRAMING_BYTES = 32
# Differences are clipped to this magnitude, so that w stays finite even if x diverges.
_MAX_DIFFERENCE = 1e30
# Rounds between two checksums of w. A checksum takes longer than decoding a sparse update.
_CHECKSUM_EVERY = 16
# The fields of `ModelUpdate` that a snapshot stores as arrays of bytes.
_BYTE_FIELDS = ("values", "indices", "mask_key")


@dataclass(frozen=True, slots=True)
class Downlink:
    """The [downlink] table: how the server sends the model and the tasks.

    Args:
        dtype: The float type in which the model is sent (default: the type of the gradients). With
            a narrower type, devices compute gradients at the rounded model, while the server keeps
            the exact model. float16 is limited to ±65,504.
        delta: If a device has the previous model, send only the changed coordinates whenever that
            takes fewer bytes. This encoding is lossless.
        permutation: "broadcast" tells every device how all subsets are assigned, in every
            round, as in LAD. "own" tells a device only its own subsets, so that an attacker cannot
            compute the other devices' updates from redrawn tasks. By default, the assignment is
            broadcast, but sent only once for rotating tasks, and not at all for fixed tasks.
        bits: Send the change in the model, quantized to 1, 2, 4, 8, 16 or 32 bits per value.
            Coordinates that the server's step did not change are omitted if that saves bytes.
        keep: With `bits`, send only this number or fraction of the largest changes.
    """

    dtype: Literal["float64", "float32", "float16"] | None = None
    delta: bool = False
    permutation: Literal["broadcast", "own"] | None = None
    bits: int | None = None
    keep: int | float | None = None

    def __post_init__(self) -> None:
        if self.bits is None:
            if self.keep is not None:
                raise ConfigError("keep requires bits; set bits too", key="keep", code="conflict")
            return

        is_valid = self.bits in (1, 2, 4, 8, 16, 32)
        require(is_valid, "bits", self.bits, "must be 1, 2, 4, 8, 16 or 32")
        if self.dtype or self.delta:
            key = "dtype" if self.dtype else "delta"
            message = f"{key} cannot be combined with bits, which sets the encoding; remove one"
            raise ConfigError(message, key=key, code="conflict")

    def check(self, dimension: int, dtype: np.dtype[Any]) -> None:
        """Raise ConfigError unless the settings fit a model of this length and type."""
        fits = dtype == np.float64 or self.dtype != "float64"
        hint = "this model is float32"
        require(fits, "dtype", self.dtype, "must be float32 or float16", hint)
        if self.keep is not None:
            TopK(self.keep).check(dimension)

    @property
    def quantizer(self) -> Compressor:
        """The compressor of the values of x_t − w; requires `bits`."""
        assert self.bits is not None
        if self.bits <= 8:
            return ChunkQuantization(self.bits)
        return Identity("bfloat16" if self.bits == 16 else "float32")


class ModelUpdate(NamedTuple):
    """C(x − w) of one round in its wire format."""

    base: int  # the id of the model to which the update is added
    value_count: int
    values: bytes
    indices: bytes  # Rice-coded; empty if all coordinates are sent, or a mask determines them
    mask_key: bytes  # the key of that shared mask, or empty
    round: int | None = None  # of the step; None if an old snapshot does not say
    # True if no other round has broadcast the base model, and devices cannot compute that model. A
    # device that has the base model has then also received `mask_key`.
    base_implies_key: bool = False

    @property
    def max_payload_bytes(self) -> int:
        return len(self.values) + len(self.indices) + len(self.mask_key)


@dataclass(frozen=True, eq=False)
class SentModel:
    """The devices' copy of the model, which is the state of a compressed downlink.

    The recent `updates` let a device that missed some rounds catch up. Old ones are dropped once
    they would together take more bytes than the whole model.
    """

    # w, with the type of x and shape (Q,).
    model: BuiltOnRead = BuiltOnRead()  # noqa: RUF009 (a descriptor, not a default)
    # 64 bits of a SHA-256 chain over x_0 and all updates.
    id: int  # type: ignore[misc]  # mypy takes the descriptor for a default
    updates: tuple[ModelUpdate, ...] = ()  # the most recent updates, oldest first

    @classmethod
    def initial(cls, model: Vector) -> "SentModel":
        """Return the initial state, in which devices have the exact `model`. It is not copied."""
        return cls(model, _digest(_bytes_of(model)))

    def with_update(self, update: ModelUpdate, model: Vector | Patch) -> "SentModel":
        """The state after an update, which has turned w into `model`."""
        updates = (*self.updates, update)[-MAX_UPDATES:]
        updates = _newest_within(updates, max_bytes=self.model.nbytes)

        old_id = self.id.to_bytes(8, "little")
        new_id = _digest(old_id, update.values, update.indices, update.mask_key)
        return SentModel(model, new_id, updates)

    def to_arrays(self, updates: int = 1) -> dict[str, NDArray[Any]]:
        """The arrays for a snapshot, including this many of the newest updates.

        The array "numbers" has the model's id, followed by each update's `base` and `value_count`.
        Each row of "rounds" has an update's `round`, or -1, and its `base_implies_key`.
        """
        arrays = {"model": self.model}
        numbers = [self.id]
        rounds = []
        newest_first = self.updates[::-1]
        for age, update in enumerate(newest_first[:updates]):
            numbers += [update.base, update.value_count]
            rounds.append((-1 if update.round is None else update.round, update.base_implies_key))
            for field in _BYTE_FIELDS:
                arrays[_array_name(field, age)] = np.frombuffer(getattr(update, field), np.uint8)
        arrays["numbers"] = np.array(numbers, np.uint64)
        arrays["rounds"] = np.array(rounds, np.int64)
        return arrays

    @classmethod
    def from_arrays(cls, saved: Mapping[str, NDArray[Any]]) -> "SentModel":
        """Restore the state from the arrays of `to_arrays`."""
        model_id, *numbers = saved["numbers"].tolist()
        bases = numbers[::2]
        value_counts = numbers[1::2]
        rounds = saved["rounds"].tolist()
        newest_first = []
        for age, (base, value_count) in enumerate(zip(bases, value_counts, strict=True)):
            data = {field: saved[_array_name(field, age)].tobytes() for field in _BYTE_FIELDS}
            round, base_implies_key = rounds[age]
            update = ModelUpdate(
                base=base,
                value_count=value_count,
                round=None if round < 0 else round,
                base_implies_key=bool(base_implies_key),
                **data,
            )
            newest_first.append(update)
        return cls(saved["model"], model_id, tuple(reversed(newest_first)))


@dataclass(frozen=True, slots=True)
class DownlinkStage:
    """Sends x_t itself, or with `bits` the change C(x_{t+1} − w_t) that devices add to w_t."""

    settings: Downlink
    seed: int
    # The uplink compressor, if each server step changes only the coordinates of its shared mask.
    mask_compressor: Compressor | None

    def start(self, model: Vector, saved: Mapping[str, NDArray[Any]]) -> SentModel | None:
        """The stage's initial state; None without `bits`.

        Args:
            model: The server's exact model, shape (Q,).
            saved: The snapshot arrays from `SentModel.to_arrays` if a run resumes; otherwise empty.

        Raises:
            ConfigError: The saved model does not have the type and shape of `model`.
        """
        if self.settings.bits is None:
            return None
        if not saved:
            return SentModel.initial(model)

        saved_model = saved.get("model")
        expected = (model.dtype, model.shape)
        if saved_model is None or (saved_model.dtype, saved_model.shape) != expected:
            message = f"the saved copy of the devices' model is not {model.dtype} {model.shape}"
            raise ConfigError(message, code="mismatch")

        return SentModel.from_arrays(saved)

    def broadcast(
        self, model: Vector, sent: SentModel | None, round: int
    ) -> tuple[Vector, int | None]:
        """Return the model at which devices compute in this round, and its checksum.

        The checksum is None except in the rounds in which devices should verify their copy.
        """
        if sent is not None:
            is_due = round % _CHECKSUM_EVERY == 1  # round 1 is the first to have an update
            checksum = model_checksum(sent.model) if is_due else None
            return sent.model, checksum

        dtype = self.settings.dtype
        if dtype is None or model.dtype == dtype:
            return model, None
        largest = float(np.finfo(dtype).max)
        rounded = model.clip(-largest, largest).astype(dtype)
        return rounded.astype(model.dtype), None

    def advance(
        self, sent: SentModel | None, model: Vector, stepped: Stepped, round: int, mask_key: bytes
    ) -> SentModel | None:
        """Compress the change that devices need after a server step, and return the new state.

        Args:
            sent: The stage's current state. It is None without `bits`, and so is the result.
            model: The server's exact model before the step.
            stepped: The result of the step.
            round: The round of the step, which seeds the quantizer.
            mask_key: The key of the round's shared mask, or empty if there is none.
        """
        if sent is None:
            return None
        dimension = len(model)
        draws = Draws(partial(server_generator, self.seed, RandomStream.DOWNLINK, round))

        # Choose the coordinates to send, and their exact values; None means all coordinates.
        index_bytes = b""
        sent_mask_key = b""
        if self.settings.keep is not None:
            new_model = built(stepped.model)
            largest = TopK(self.settings.keep).compress(new_model - sent.model, draws)
            indices = largest.indices
            targets = new_model[indices]
            if len(targets) < dimension:
                index_bytes = largest.index_bytes
        elif self.mask_compressor is not None:
            if isinstance(stepped.model, Patch):  # its indices are the mask
                indices, targets = stepped.model.changes
            else:
                indices = mask_for(self.mask_compressor, dimension, mask_key)
                targets = stepped.model[indices]
            sent_mask_key = mask_key
        else:
            indices, targets = self._changes(model, stepped.model)
            if indices is not None:
                index_bytes = encode_indices(indices, dimension)

        value_bytes, new_sent = self._quantize(sent.model, indices, targets, draws)
        update = ModelUpdate(
            base=sent.id,
            value_count=len(targets),
            values=value_bytes,
            indices=index_bytes,
            mask_key=sent_mask_key,
            round=round,
            base_implies_key=bool(sent.updates) and sent.updates[-1].round == round - 1,
        )
        return sent.with_update(update, new_sent)

    def expected_update(self, dimension: int, changed: int) -> tuple[int, PayloadSize]:
        """Predict the number of values and the size of an update from `advance`; requires `bits`.

        Args:
            dimension: Q, the length of the model.
            changed: The number of coordinates that the step changes, at random positions.
        """
        if self.settings.keep is not None:
            count = TopK(self.settings.keep).kept_count(dimension)
            has_indices = count < dimension
        elif self.mask_compressor is not None:
            count = changed
            has_indices = False
        else:
            has_indices = self._is_sparse_shorter(changed, dimension)
            count = changed if has_indices else dimension

        index_bytes = mean_index_bytes(dimension, count) if has_indices else 0
        return count, PayloadSize(self.settings.quantizer.max_bytes(count), index_bytes)

    def _quantize(
        self, sent: Vector, indices: _Indices | None, targets: Vector, draws: Draws
    ) -> tuple[bytes, Vector | Patch]:
        """Encode the change from w to the `targets` at these indices, one block at a time.

        Returns:
            The bytes of the quantized change, and w after that change.
        """
        quantizer = self.settings.quantizer
        count = len(targets)
        new_values = recycled(count, sent.dtype)

        def difference(block: slice) -> Vector:
            new_values[block] = sent[block] if indices is None else sent[indices[block]]
            exact: Vector = targets[block] - new_values[block]
            return exact.clip(-_MAX_DIFFERENCE, _MAX_DIFFERENCE, out=exact)

        data = bytearray(quantizer.max_bytes(count))
        for block, change in encode_blocks(quantizer, difference, count, draws, memoryview(data)):
            new_values[block] += change
        return bytes(data), new_values if indices is None else Patch(sent, indices, new_values)

    def _changes(self, model: Vector, new_model: Vector | Patch) -> tuple[_Indices | None, Vector]:
        """The changed coordinates and their values, or None and all values if that is shorter."""
        if isinstance(new_model, Patch):
            columns, values = new_model.changes
            is_changed = values != model[columns]
            if self._is_sparse_shorter(int(np.count_nonzero(is_changed)), len(model)):
                return columns[is_changed], values[is_changed]
            return None, new_model.build()

        counts = (np.count_nonzero(new_model[part] != model[part]) for part in blocks(len(model)))
        if not self._is_sparse_shorter(int(sum(counts)), len(model)):
            return None, new_model
        changed = np.flatnonzero(new_model != model)
        return changed, new_model[changed]

    def _is_sparse_shorter(self, count: int, dimension: int) -> bool:
        """Return True if `count` values and their indices take fewer bytes than all values."""
        if count == 0:
            return False
        quantizer = self.settings.quantizer
        sparse_bytes = quantizer.max_bytes(count) + max_index_bytes(dimension, count)
        return sparse_bytes < quantizer.max_bytes(dimension)

    def warnings(self, coding: Coding, dimension: int) -> Iterator[str]:
        """Warn about settings that defeat their own purpose in a model of this length."""
        settings = self.settings
        if settings.keep is not None:
            count = TopK(settings.keep).kept_count(dimension)
            if count < dimension and not self._is_sparse_shorter(count, dimension):
                yield (
                    f"[downlink] keep = {settings.keep} saves no bytes, because the indices cost "
                    "as much as the omitted values; lower or remove downlink.keep"
                )
        if settings.permutation == "own" and task_mode(coding) == "rotating":
            yield (
                '[downlink] permutation = "own" does not hide rotating tasks, because a device '
                'gets all subsets in turn; set coding.tasks = "redrawn", or remove '
                "downlink.permutation"
            )

    def disclose_tasks(
        self, coding: Coding, tasks: _Indices, permutation: _Indices
    ) -> tuple[_Indices | None, _Indices | None]:
        """Return the part of the data assignment that devices are told.

        Returns:
            A pair in which exactly one entry is None. The first is the permutation of the N
                subsets, shape (N,). The second lists the d subsets of each device, shape (N, d).
        """
        if self.settings.permutation == "own":
            return None, coding.subsets(tasks, permutation)
        return permutation, None

    def omits_identity(self, coding: Coding) -> bool:
        """Return True if the permutation of the subsets is omitted whenever it is the identity."""
        return task_mode(coding) == "fixed" and self.settings.permutation is None

    def announces_permutation(self, coding: Coding) -> bool:
        """Return True if devices are told the run's permutation once, when they join."""
        return task_mode(coding) == "rotating" and self.settings.permutation is None


def model_checksum(model: Vector) -> int:
    """The CRC-32 of a model's little-endian values."""
    return zlib.crc32(_bytes_of(model))


def _newest_within(updates: tuple[ModelUpdate, ...], max_bytes: int) -> tuple[ModelUpdate, ...]:
    """Drop the oldest updates until the rest take at most `max_bytes` in a message."""
    size = 0
    for index in reversed(range(len(updates))):
        size += updates[index].max_payload_bytes + _FRAMING_BYTES
        if size > max_bytes:
            return updates[index + 1 :]
    return updates


def _array_name(field: str, age: int) -> str:
    """The name of an update's field in a snapshot. The newest update has age 0."""
    return f"{field}{age}" if age else field


def _bytes_of(model: Vector) -> memoryview:
    return np.ascontiguousarray(model, f"<f{model.itemsize}").data


def _digest(*parts: bytes | memoryview) -> int:
    """The first 64 bits of the SHA-256 of the concatenated parts."""
    digest = sha256()
    for part in parts:
        digest.update(part)
    return int.from_bytes(digest.digest()[:8], "little")
