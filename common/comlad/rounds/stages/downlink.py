"""The downlink stage: the model that devices receive, exactly or as compressed changes.

With compression, the server sends C(x − w), where C is a compressor, x is the server's exact model
and w is the devices' copy. The part that C drops stays in x − w and is sent later. This is
server-side error feedback (EF21-P, Gruntkowska et al., arXiv 2209.15218). All devices have the same
w, whether they received it whole or as a series of updates.
"""

import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.compression import ChunkQuantization, Compressor, Identity, TopK
from comlad.algorithms.estimators import Vector
from comlad.arrays.patches import BuiltOnRead, DeferredVector
from comlad.config.checks import require
from comlad.errors import ConfigError

# The largest number of updates that the server keeps, and that one message may contain.
MAX_UPDATES = 256
# An upper bound on the bytes that an update adds to a message in addition to its payload.
_FRAMING_BYTES = 32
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
    round: int  # of the step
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
    def initial(cls, model: Vector) -> SentModel:
        """Return the initial state, in which devices have the exact `model`. It is not copied."""
        return cls(model, _digest(_bytes_of(model)))

    def with_update(self, update: ModelUpdate, model: Vector | DeferredVector) -> SentModel:
        """The state after an update, which has turned w into `model`."""
        updates = (*self.updates, update)[-MAX_UPDATES:]
        updates = _newest_within(updates, max_bytes=self.model.nbytes)

        old_id = self.id.to_bytes(8, "little")
        new_id = _digest(old_id, update.values, update.indices, update.mask_key)
        return SentModel(model, new_id, updates)

    def to_arrays(self, updates: int = 1) -> dict[str, NDArray[Any]]:
        """The arrays for a snapshot, including this many of the newest updates.

        The array "numbers" has the model's id, followed by each update's `base` and `value_count`.
        Each row of "rounds" has an update's `round` and its `base_implies_key`.
        """
        arrays = {"model": self.model}
        numbers = [self.id]
        rounds = []
        newest_first = self.updates[::-1]
        for age, update in enumerate(newest_first[:updates]):
            numbers += [update.base, update.value_count]
            rounds.append((update.round, update.base_implies_key))
            for field in _BYTE_FIELDS:
                arrays[_array_name(field, age)] = np.frombuffer(getattr(update, field), np.uint8)
        arrays["numbers"] = np.array(numbers, np.uint64)
        arrays["rounds"] = np.array(rounds, np.int64)
        return arrays

    @classmethod
    def from_arrays(cls, saved: Mapping[str, NDArray[Any]]) -> SentModel:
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
                round=round,
                base_implies_key=bool(base_implies_key),
                **data,
            )
            newest_first.append(update)
        return cls(saved["model"], model_id, tuple(reversed(newest_first)))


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
