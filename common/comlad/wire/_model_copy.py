"""A device's copy of the model, which the compressed downlink keeps up to date."""

from contextlib import suppress
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.compression import Payload, decode_indices, mask_for, mask_scope
from comlad.errors import MessageError
from comlad.method import (
    MASK_KEY_BYTES,
    MAX_UPDATES,
    Downlink,
    SentModel,
    add_change,
    model_checksum,
)
from comlad.problems import Objective
from comlad.rng import keyed_generator
from comlad.v1 import training_pb2 as pb
from comlad.wire._pieces import require_size
from comlad.wire._welcome import Welcome


class ModelMismatchError(MessageError):
    """The copy differs from the server's model. The device rejoins to get the whole model."""


class ModelCopy:
    """The model w of a device process in a run with [downlink] bits. It survives reconnects.

    If Welcome has the seed of x_0, the device computes x_0 itself from `objective`. Otherwise it
    begins with `own`, the weights of its training script, which save a download if they equal x_0.
    """

    def __init__(
        self, welcome: Welcome, objective: Objective, own: NDArray[Any] | None = None
    ) -> None:
        self._quantizer = Downlink(bits=welcome.downlink_bits).quantizer
        self._compressor, self._dimension = welcome.compressor, welcome.dimension
        self._sent = None if own is None else SentModel.first(own)
        if welcome.initial_key:
            # A custom `initial` may need the server's data. In that case the server sends x_0.
            with suppress(Exception):
                initial = objective.initial(keyed_generator(welcome.initial_key))
                self._sent = SentModel.first(initial.astype(objective.dtype, copy=False))

    @property
    def id(self) -> int:
        """The id of the model, for Ready; 0 if there is none."""
        return 0 if self._sent is None else self._sent.id

    def keep(self, model: NDArray[Any], message: pb.Round) -> None:
        """Replace the copy with the model of a valid Round."""
        self._sent = SentModel(model, message.model_id)

    @np.errstate(over="ignore", invalid="ignore")
    def updated(self, message: pb.ModelUpdates) -> NDArray[Any]:
        """Apply updates to a new array; raises MessageError, such as `ModelMismatchError`."""
        base = message.base_id
        if self._sent is None or base != self.id:
            reason = f"the updates apply to model {base:x}, but the device has {self.id:x}"
            raise MessageError(reason, key="base_id", code="mismatch")
        if len(message.updates) > MAX_UPDATES:
            reason = f"expected at most {MAX_UPDATES} model updates, but got {len(message.updates)}"
            raise MessageError(reason, key="updates", code="wrong-size")
        model = self._sent.model
        for update in message.updates:
            model = add_change(model, self._read(update))
        if message.HasField("crc32") and (own := model_checksum(model)) != message.crc32:
            self._sent = None
            reason = f"the model's checksum is {own:08x}, but the server's is {message.crc32:08x}"
            raise ModelMismatchError(reason, key="crc32", code="mismatch")
        return model

    def _read(self, update: pb.ModelUpdate) -> Payload:
        code, key, dimension, kept = update.indices, update.mask_key, self._dimension, None
        if not 1 <= update.count <= dimension:
            reason = f"a model update must have 1 to {dimension} values, but has {update.count}"
            raise MessageError(reason, key="count")
        if key:
            has_mask = mask_scope(self._compressor) == "round" and not code
            require_size("ModelUpdate.mask_key", len(key), MASK_KEY_BYTES * has_mask)
            kept = mask_for(self._compressor, dimension, key)
        elif code:
            kept = decode_indices(code, update.count, dimension)
        change = self._quantizer.read(update.values, b"", update.count, None)
        change.indices = kept
        change.check(dimension)
        if not np.isfinite(change.values).all():
            raise MessageError("a model update is not finite", key="values", code="not-finite")
        return change
