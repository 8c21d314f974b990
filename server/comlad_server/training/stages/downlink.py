"""The downlink stage: choose the compressed change that updates the devices' copy of the model.

`comlad.rounds.stages.downlink.Downlink` holds the settings, and its module describes the method.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.coding import Coding, task_mode
from comlad.algorithms.compression import (
    Compressor,
    Draws,
    PayloadSize,
    TopK,
    encode_blocks,
    encode_indices,
    mask_for,
    max_index_bytes,
    mean_index_bytes,
)
from comlad.algorithms.estimators import Vector
from comlad.arrays.blocks import blocks
from comlad.arrays.patches import Increment, Patch, built
from comlad.errors import ConfigError
from comlad.rng import RandomStream, server_generator
from comlad.rounds.stages.downlink import Downlink, ModelUpdate, SentModel, model_checksum
from comlad_server.training.stages.optimizer import Stepped

# Differences are clipped to this magnitude, so that w stays finite even if x diverges.
_MAX_DIFFERENCE = 1e30
# Rounds between two checksums of w. A checksum takes longer than decoding a sparse update.
_CHECKSUM_EVERY = 16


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
        generator = partial(server_generator, self.seed, RandomStream.DOWNLINK, round)
        draws = Draws(generator, round=round)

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
            has_indices = self.is_sparse_shorter(changed, dimension)
            count = changed if has_indices else dimension

        index_bytes = mean_index_bytes(dimension, count) if has_indices else 0
        return count, PayloadSize(self.settings.quantizer.max_bytes(count), index_bytes)

    def _quantize(
        self, sent: Vector, indices: NDArray[np.int64] | None, targets: Vector, draws: Draws
    ) -> tuple[bytes, Increment]:
        """Encode the change from w to the `targets` at these indices, one block at a time.

        Returns:
            The bytes of the quantized change, and w after that change.
        """
        quantizer = self.settings.quantizer
        count = len(targets)

        def difference(block: slice) -> Vector:
            coordinates = block if indices is None else indices[block]
            exact: Vector = targets[block] - sent[coordinates]
            return exact.clip(-_MAX_DIFFERENCE, _MAX_DIFFERENCE, out=exact)

        change = encode_blocks(quantizer, difference, count, draws)
        return bytes(change.value_bytes), Increment(sent, indices, change.values)

    def _changes(
        self, model: Vector, new_model: Vector | Patch
    ) -> tuple[NDArray[np.int64] | None, Vector]:
        """The changed coordinates and their values, or None and all values if that is shorter."""
        if isinstance(new_model, Patch):
            columns, values = new_model.changes
            is_changed = values != model[columns]
            if self.is_sparse_shorter(int(np.count_nonzero(is_changed)), len(model)):
                return columns[is_changed], values[is_changed]
            return None, new_model.build()

        counts = (np.count_nonzero(new_model[part] != model[part]) for part in blocks(len(model)))
        if not self.is_sparse_shorter(int(sum(counts)), len(model)):
            return None, new_model
        changed = np.flatnonzero(new_model != model)
        return changed, new_model[changed]

    def is_sparse_shorter(self, count: int, dimension: int) -> bool:
        """Return True if `count` values and their indices take fewer bytes than all values."""
        if count == 0:
            return False
        quantizer = self.settings.quantizer
        sparse_bytes = quantizer.max_bytes(count) + max_index_bytes(dimension, count)
        return sparse_bytes < quantizer.max_bytes(dimension)

    def disclose_tasks(
        self, coding: Coding, tasks: NDArray[np.intp], permutation: NDArray[np.intp]
    ) -> tuple[NDArray[np.intp] | None, NDArray[np.intp] | None]:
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
