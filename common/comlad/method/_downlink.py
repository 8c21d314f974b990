"""The downlink stage: the model that devices receive, exactly or as compressed changes.

With compression the server sends C(x − w), where x is its exact model and w is the devices' copy.
Whatever C drops stays in x − w and is sent later. This is server-side error feedback (EF21-P,
Gruntkowska et al., arXiv 2209.15218). All devices have the same w, whether they received it whole
or as a series of updates.
"""

import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from itertools import accumulate
from typing import Any, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.coding import Coding, Cyclic
from comlad.compression import (
    ChunkQuantization,
    Compressor,
    Draws,
    Identity,
    Payload,
    TopK,
    encode_indices,
    mask_for,
    max_index_bytes,
)
from comlad.config import require
from comlad.errors import ConfigError
from comlad.estimators import Vector
from comlad.method._server_optimizer import Stepped
from comlad.process.memory import patched, recycled
from comlad.rng import RandomStream, run_generator

_Indices = NDArray[Any]

# The largest number of updates that the server keeps, and that one message may contain.
MAX_UPDATES = 256
# An upper bound on the bytes that an update adds to a message in addition to its payload.
_FRAMING_BYTES = 32
# Differences are clipped to this magnitude, so that w stays finite even if x diverges.
_LARGEST = 1e30
# Rounds between two checksums of w. A checksum takes longer than decoding a sparse update.
_CHECKSUM_EVERY = 16


@dataclass(frozen=True, slots=True)
class Downlink:
    """The [downlink] table: how the server sends the model and the tasks.

    Args:
        dtype: The float type in which the model is sent (default: the type of the gradients). With
            a narrower type, devices compute gradients at the rounded model, while the server keeps
            the exact model. float16 is limited to ±65,504.
        delta: If a device has the previous model, send only the changed coordinates whenever that
            takes fewer bytes. This encoding is lossless.
        permutation: "broadcast" tells every device how all subsets are assigned, as in LAD. "own"
            tells a device only its own subsets, so that an attacker cannot compute the other
            devices' updates. By default, the assignment is broadcast unless tasks are fixed.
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
        if key := "dtype" if self.dtype else "delta" if self.delta else "":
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
    kept: int  # the number of values
    values: bytes
    indices: bytes  # Rice-coded; empty if all coordinates are sent, or a mask determines them
    mask_key: bytes  # the key of that shared mask, or empty

    @property
    def payload_bytes(self) -> int:
        return len(self.values) + len(self.indices) + len(self.mask_key)


@dataclass(frozen=True, slots=True, eq=False)
class SentModel:
    """The devices' copy of the model, which is the state of a compressed downlink."""

    model: Vector  # w, with the type of x and shape (Q,)
    id: int  # 64 bits of a SHA-256 chain over x_0 and all updates
    updates: tuple[ModelUpdate, ...] = ()  # the latest, oldest first; together shorter than w

    @classmethod
    def first(cls, model: Vector) -> "SentModel":
        """w_0 = x_0; the array is not copied."""
        return cls(model, _digest(_bytes_of(model)))

    def after(self, change: Payload, mask_key: bytes) -> "SentModel":
        """The model after adding a compressed change."""
        parts = bytes(change.value_bytes), change.index_bytes, mask_key
        updates = (*self.updates, ModelUpdate(self.id, len(change.values), *parts))[-MAX_UPDATES:]
        sizes = accumulate(update.payload_bytes + _FRAMING_BYTES for update in reversed(updates))
        too_old = sum(size > self.model.nbytes for size in sizes)
        new_id = _digest(self.id.to_bytes(8, "little"), *parts)
        return SentModel(add_change(self.model, change), new_id, updates[too_old:])

    def to_arrays(self, updates: int = 1) -> dict[str, NDArray[Any]]:
        """The arrays for a snapshot, with this many of the last updates, which devices may lack."""
        arrays = {"model": self.model}
        numbers = [self.id]
        for age, update in enumerate(self.updates[::-1][:updates]):
            numbers += update.base, update.kept
            for name in ModelUpdate._fields[2:]:
                arrays[f"{name}{age or ''}"] = np.frombuffer(getattr(update, name), np.uint8)
        return arrays | {"numbers": np.array(numbers, np.uint64)}


@dataclass(frozen=True, slots=True)
class DownlinkStage:
    """Sends x_t itself, or with `bits` the change C(x_{t+1} − w_t) that devices add to w_t."""

    settings: Downlink
    seed: int
    masked_by: Compressor | None  # the compressor whose shared mask confines each step

    def start(self, model: Vector, saved: Mapping[str, NDArray[Any]]) -> SentModel | None:
        """The stage's state, None without `bits`; raises ConfigError if `saved` does not fit."""
        if self.settings.bits is None:
            return None
        if not saved:
            return SentModel.first(model)
        copy = saved.get("model")
        if copy is None or (copy.dtype, copy.shape) != (model.dtype, model.shape):
            message = f"the saved copy of the devices' model is not {model.dtype} {model.shape}"
            raise ConfigError(message, code="mismatch")
        (model_id, *numbers) = saved["numbers"].tolist()
        updates = []
        for age, (base, kept) in enumerate(zip(numbers[::2], numbers[1::2], strict=True)):
            parts = (saved[f"{name}{age or ''}"].tobytes() for name in ModelUpdate._fields[2:])
            updates.append(ModelUpdate(base, kept, *parts))
        return SentModel(copy, model_id, tuple(updates[::-1]))

    def broadcast(
        self, model: Vector, sent: SentModel | None, round: int
    ) -> tuple[Vector, int | None]:
        """The model at which devices compute, and a checksum if they should verify their copy."""
        if sent is not None:
            return sent.model, model_checksum(sent.model) if round % _CHECKSUM_EVERY == 1 else None
        dtype = self.settings.dtype
        if dtype is None or model.dtype == dtype:
            return model, None
        largest = float(np.finfo(dtype).max)
        return model.clip(-largest, largest).astype(dtype).astype(model.dtype), None

    def advance(
        self, sent: SentModel | None, model: Vector, stepped: Stepped, round: int, mask_key: bytes
    ) -> SentModel | None:
        """The stage's state after the server has stepped from `model` in this round."""
        if sent is None:
            return None
        new = stepped.model
        draws = Draws(partial(run_generator, self.seed, RandomStream.DOWNLINK, round))
        if self.settings.keep is not None:
            largest = TopK(self.settings.keep).compress(new - sent.model, draws)
            kept = largest.indices
            code = largest.index_bytes
            mask_key = b""
        elif self.masked_by is not None:
            kept = mask_for(self.masked_by, len(new), mask_key)
            code = b""
        else:
            kept = self._sparse_change(model, stepped)
            mask_key = b""
            code = b"" if kept is None else encode_indices(kept, len(new))
        if kept is None:
            difference = np.subtract(new, sent.model, out=recycled(len(new), new.dtype))
        else:
            difference = new[kept] - sent.model[kept]
        difference.clip(-_LARGEST, _LARGEST, out=difference)
        change = self.settings.quantizer.compress(difference, draws)
        return sent.after(Payload(change.values, change.value_bytes, kept, code), mask_key)

    def _sparse_change(self, model: Vector, stepped: Stepped) -> _Indices | None:
        """The coordinates that a step changed; None unless sending only these is shorter."""
        changed = stepped.changed
        is_changed = stepped.model != model if changed is None else np.ones(len(changed), bool)
        count = int(np.count_nonzero(is_changed))
        size = self.settings.quantizer.max_bytes
        if not count or size(count) + max_index_bytes(len(model), count) >= size(len(model)):
            return None
        return np.flatnonzero(is_changed) if changed is None else changed

    def disclose_tasks(
        self, coding: Coding, tasks: _Indices, permutation: _Indices
    ) -> tuple[_Indices | None, _Indices | None]:
        """The permutation, shape (N,), or each device's subsets, shape (N, d); one is None."""
        if self.settings.permutation == "own":
            return None, coding.subsets(tasks, permutation)
        return permutation, None

    def omits_identity(self, coding: Coding) -> bool:
        """Return True if the permutation is sent only in rounds in which it is not the identity."""
        is_fixed = isinstance(coding, Cyclic) and coding.tasks == "fixed"
        return is_fixed and self.settings.permutation is None


def add_change(model: Vector, change: Payload) -> Vector:
    """Compute w + C(x − w). Server and devices both call this, so that their copies agree."""
    if change.indices is not None:
        return patched(model, change.indices, model[change.indices] + change.values)
    total: Vector = np.add(model, change.values, out=recycled(len(model), model.dtype))
    return total


def model_checksum(model: Vector) -> int:
    """The CRC-32 of a model's little-endian values."""
    return zlib.crc32(_bytes_of(model))


def _bytes_of(model: Vector) -> memoryview:
    return np.ascontiguousarray(model, f"<f{model.itemsize}").data


def _digest(*parts: bytes | memoryview) -> int:
    digest = sha256()
    for part in parts:
        digest.update(part)
    return int.from_bytes(digest.digest()[:8], "little")
