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
from comlad.wire._welcome import Welcome


class ModelMismatchError(MessageError):
    """The copy differs from the server's model. The device joins again, and is sent all of it."""


class ModelCopy:
    """The model w of a device process; it outlives a stream.

    Args:
        welcome: That of a run with [downlink] bits.
        objective: From which x_0 is computed, if the server says how.
    """

    def __init__(self, welcome: Welcome, objective: Objective) -> None:
        self._quantizer = Downlink(bits=welcome.downlink_bits).quantizer
        self._compressor, self._dimension = welcome.compressor, welcome.dimension
        self._sent: SentModel | None = None
        if welcome.initial_key:
            # A problem's own `initial` may need the server's data. x_0 is sent then.
            with suppress(Exception):
                initial = objective.initial(keyed_generator(welcome.initial_key))
                self._sent = SentModel.first(initial.astype(objective.dtype, copy=False))

    @property
    def id(self) -> int:
        """The id of the model, for Ready; 0 if there is none."""
        return 0 if self._sent is None else self._sent.id

    def keep(self, model: NDArray[Any], message: pb.Round) -> None:
        """Replace the copy by the model of a valid Round."""
        self._sent = SentModel(model, message.model_id)

    @np.errstate(over="ignore", invalid="ignore")
    def updated(self, message: pb.ModelUpdates) -> NDArray[Any]:
        """The model after some updates; earlier models do not change.

        Raises:
            MessageError: They are malformed, or for another model.
            ModelMismatchError: The result has another checksum. The copy is dropped.
        """
        if self._sent is None or message.base_id != self.id:
            raise MessageError(f"updates of model {message.base_id:x}: must be of {self.id:x}")
        if len(message.updates) > MAX_UPDATES:
            raise MessageError(f"{len(message.updates)} updates: must be at most {MAX_UPDATES}")
        model = self._sent.model
        for update in message.updates:
            model = add_change(model, self._read(update))
        if message.HasField("crc32") and (own := model_checksum(model)) != message.crc32:
            self._sent = None
            raise ModelMismatchError(
                f"a model with the checksum {own:08x}: must have the server's, {message.crc32:08x}"
            )
        return model

    def _read(self, update: pb.ModelUpdate) -> Payload:
        code, key, dimension, kept = update.indices, update.mask_key, self._dimension, None
        if not 1 <= update.count <= dimension:
            raise MessageError(f"an update of {update.count} values: must be 1 to {dimension}")
        if key:
            has_mask = mask_scope(self._compressor) == "round" and not code
            if len(key) != (right := MASK_KEY_BYTES * has_mask):
                raise MessageError(f"an update's mask key of {len(key)} bytes: must be {right}")
            kept = mask_for(self._compressor, dimension, key)
        elif code:
            kept = decode_indices(code, update.count, dimension)
        change = self._quantizer.read(update.values, b"", update.count, None)
        change.indices = kept
        change.check(dimension)
        if not np.isfinite(change.values).all():
            raise MessageError("the values of an update: must be finite")
        return change
