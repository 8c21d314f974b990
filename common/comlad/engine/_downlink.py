"""The compressed downlink: the server sends C(x − w), and all add it to their model w.

x is the server's exact model. What C leaves out stays in x − w and is sent later, which is error
feedback at the server (EF21-P, Gruntkowska et al., arXiv 2209.15218). w is the same for all
devices, whether they got it whole or as updates, so that a run does not depend on who got what.
"""

import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from itertools import accumulate
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.compression import Draws, Payload, TopK, encode_indices, mask_for, max_index_bytes
from comlad.errors import ConfigError
from comlad.experiment import Prepared
from comlad.process.memory import Patch, patched, recycled
from comlad.rng import Stream, run_generator

_Model = NDArray[Any]
_Indices = NDArray[np.int64]

# The most updates that are kept, and that a message may have.
MAX_UPDATES = 256
# At least the bytes that an update adds to a message beside its payload.
_FRAMING_BYTES = 32
# Differences are limited to this, so that w stays finite, also if x diverges.
_LARGEST = 1e30


class ModelUpdate(NamedTuple):
    """C(x − w) of one round, as it is sent.

    Args:
        base: The id of the model to which it is added.
        kept: The number of values.
        values: Their bytes.
        indices: Their coordinates in a Rice code; empty if they are all, or those of a mask.
        mask_key: The key of that common mask, or empty.
    """

    base: int
    kept: int
    values: bytes
    indices: bytes
    mask_key: bytes

    @property
    def payload_bytes(self) -> int:
        return len(self.values) + len(self.indices) + len(self.mask_key)


@dataclass(frozen=True, slots=True, eq=False)
class SentModel:
    """The model of the devices in a run with [downlink] bits.

    Args:
        model: w, of the type of x, shape (Q,).
        id: 64 bits of a SHA-256: of x_0, and later of the last id with the last update.
        updates: The latest ones, the oldest first; together they are shorter than w.
    """

    model: _Model
    id: int
    updates: tuple[ModelUpdate, ...] = ()

    @classmethod
    def first(cls, model: _Model) -> "SentModel":
        """w_0 = x_0, which it does not copy."""
        return cls(model, _digest(_bytes_of(model)))

    def after(self, change: Payload, mask_key: bytes, patch: Patch = patched) -> "SentModel":
        """The model with a compressed change added."""
        parts = bytes(change.value_bytes), change.index_bytes, mask_key
        updates = (*self.updates, ModelUpdate(self.id, len(change.values), *parts))[-MAX_UPDATES:]
        sizes = accumulate(update.payload_bytes + _FRAMING_BYTES for update in reversed(updates))
        too_old = sum(size > self.model.nbytes for size in sizes)
        new_id = _digest(self.id.to_bytes(8, "little"), *parts)
        return SentModel(add_change(self.model, change, patch), new_id, updates[too_old:])

    def to_arrays(self) -> dict[str, NDArray[Any]]:
        """The arrays of a snapshot, with the last update: devices may not have got that yet."""
        arrays, numbers = {"model": self.model}, [self.id]
        for update in self.updates[-1:]:
            numbers += update.base, update.kept
            for name in ModelUpdate._fields[2:]:
                arrays[name] = np.frombuffer(getattr(update, name), np.uint8)
        return arrays | {"numbers": np.array(numbers, np.uint64)}

    @classmethod
    def from_arrays(cls, arrays: Mapping[str, NDArray[Any]], like: _Model) -> "SentModel":
        """Read `to_arrays`; without arrays w is `like`, the server's x.

        Raises:
            ConfigError: w has another type or shape than x.
        """
        if not arrays:
            return cls.first(like.copy())
        model = arrays.get("model")
        if model is None or (model.dtype, model.shape) != (like.dtype, like.shape):
            raise ConfigError(f"the model of the devices: must be {like.dtype} {like.shape}")
        model_id, *last = arrays["numbers"].tolist()
        if not last:
            return cls(model, model_id)
        parts = (arrays[name].tobytes() for name in ModelUpdate._fields[2:])
        return cls(model, model_id, (ModelUpdate(*last, *parts),))


def next_sent(
    prepared: Prepared,
    sent: SentModel,
    models: tuple[_Model, _Model],
    round: int,
    mask_key: bytes,
    *,
    changed: _Indices | None,
    patch: Patch,
) -> SentModel:
    """w_{t+1} = w_t + C(x_{t+1} − w_t).

    Args:
        prepared: The experiment.
        sent: w_t.
        models: x_t and x_{t+1}.
        round: t.
        mask_key: That of the round's common mask, if it has one.
        changed: The coordinates in which the two differ; x_t is read only if this is None.
        patch: Makes w_{t+1} if few coordinates are sent.
    """
    experiment, (before, model) = prepared.experiment, models
    draws = Draws(partial(run_generator, experiment.seed, Stream.DOWNLINK, round))
    if experiment.downlink.keep is not None:
        largest = TopK(experiment.downlink.keep).compress(model - sent.model, draws)
        kept, code, mask_key = largest.indices, largest.index_bytes, b""
    elif prepared.steps_on_mask:
        kept, code = mask_for(experiment.compressor, len(model), mask_key), b""
    else:
        kept, mask_key = _few_changed(prepared, before, model, changed), b""
        code = b"" if kept is None else encode_indices(kept, len(model))
    if kept is None:
        difference = np.subtract(model, sent.model, out=recycled(len(model), model.dtype))
    else:
        difference = model[kept] - sent.model[kept]
    difference.clip(-_LARGEST, _LARGEST, out=difference)
    change = experiment.downlink.quantizer.compress(difference, draws)
    return sent.after(Payload(change.values, change.value_bytes, kept, code), mask_key, patch)


def add_change(model: _Model, change: Payload, patch: Patch = patched) -> _Model:
    """The sum w + C(x − w), which server and devices must compute alike."""
    if change.indices is not None:
        return patch(model, change.indices, model[change.indices] + change.values)
    total: _Model = np.add(model, change.values, out=recycled(len(model), model.dtype))
    return total


def model_checksum(model: _Model) -> int:
    """The CRC-32 of a model's numbers, little-endian."""
    return zlib.crc32(_bytes_of(model))


def _few_changed(
    prepared: Prepared, before: _Model, model: _Model, changed: _Indices | None
) -> _Indices | None:
    """The coordinates that a step has changed; None unless to send only these is shorter."""
    found = model != before if changed is None else changed  # a mask, or indices
    count = int(np.count_nonzero(found)) if changed is None else len(found)
    size = prepared.experiment.downlink.quantizer.max_bytes
    is_shorter = size(count) + max_index_bytes(len(model), count) < size(len(model))
    if not (count and is_shorter):
        return None
    return np.flatnonzero(found) if changed is None else changed


def _bytes_of(model: _Model) -> memoryview:
    return np.ascontiguousarray(model, f"<f{model.itemsize}").data


def _digest(*parts: bytes | memoryview) -> int:
    digest = sha256()
    for part in parts:
        digest.update(part)
    return int.from_bytes(digest.digest()[:8], "little")
