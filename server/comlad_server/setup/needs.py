"""Estimate the server's memory and disk space before round 0.

The estimates count the arrays that grow with the model. They leave out the training data, audits,
and the activations of an evaluation. `bench.memory` compares them with real runs.
"""

from typing import NamedTuple, cast

from comlad.algorithms.compression import (
    decodes_in_blocks,
    is_identity,
    needs_float64_copies,
    sent_count,
)
from comlad.algorithms.optimizers import Sgd, Step, StepCapabilities
from comlad.problems import ScriptObjective
from comlad.rounds.stages import MAX_UPDATES
from comlad_server.setup._prepared import PreparedRun
from comlad_server.stages import MAX_NONZERO_FRACTION, Method

# While a checkpoint is written, the two before it still exist.
_CHECKPOINTS_ON_DISK = 3
_INDEX_BYTES = 8
# A shared mask has an index for each coordinate, and round-robin adds two bytes for its cell.
_MASK_BYTES = _INDEX_BYTES + 2
# Decoding the indices of one reply takes about three arrays of them.
_DECODED_INDEX_BYTES = 3 * _INDEX_BYTES
# A format that is not decoded in blocks passes through float64.
_DECODED_VALUE_BYTES = 10
# An aggregator that does not work in blocks holds about three float64 vectors.
_WORKING_BYTES_PER_COORDINATE = 3 * 8


class ServerNeeds(NamedTuple):
    """The server's peak needs in bytes."""

    memory: int  # without the replies
    replies: int  # the additional memory for the replies of one round
    checkpoint: int  # the size of one
    results: int

    def disk(self, *, saves_checkpoints: bool) -> int:
        """The peak size of the result directory."""
        if not saves_checkpoints:
            return self.results
        return max(_CHECKPOINTS_ON_DISK * self.checkpoint, self.checkpoint + self.results)


def estimate_needs(prepared: PreparedRun) -> ServerNeeds:
    """Estimate the needs of a run from its settings, without allocating anything."""
    method = prepared.method
    experiment = prepared.experiment
    model = method.width * method.dtype.itemsize
    state = model * _state_vectors(prepared)
    kept = sent_count(method.compressor, method.width)

    memory = max(state + _step_bytes(prepared, state), 2 * model)  # loading the model takes two
    if prepared.evaluates_on_server or experiment.audit is not None:
        memory += state  # the last recorded round's state is kept during an evaluation
    if prepared.evaluates_on_server and prepared.objective.working_vectors:
        memory += model  # a loss needs fewer working vectors than a gradient
    if experiment.evaluation.monitored:
        memory += model  # the best model
    if experiment.downlink.bits is not None:  # the updates for devices that have missed rounds
        changed = kept if method.downlink.mask_compressor else method.width
        update = experiment.downlink.quantizer.max_bytes(changed)
        memory += min(update * min(experiment.rounds, MAX_UPDATES), model)
        memory += 2 * update  # the new one, and the buffer in which it is encoded
    if experiment.aggregator.uses_validation:
        memory += 2 * model  # the candidate model, and the copy that the loss receives

    replies = experiment.devices.participants * _reply_bytes(method)
    if is_identity(method.compressor, "float32"):
        # The optimizer's new state reuses the memory of uncompressed replies.
        replies = max(replies - _optimizer_vectors(experiment.step) * model, 0)

    # The results are model.npy and model.safetensors.
    results = 2 * model
    if isinstance(prepared.objective, ScriptObjective):
        extra = prepared.objective.extra_bytes
        results += extra
        memory += extra
        if prepared.evaluates_on_server or experiment.aggregator.uses_validation:
            memory += extra  # the user's function receives a copy
    return ServerNeeds(memory=memory, replies=replies, checkpoint=state, results=results)


def _step_bytes(prepared: PreparedRun, state: int) -> int:
    """The memory that closing a round needs in addition to the current `state` and the replies."""
    method = prepared.method
    aggregator = method.aggregator
    itemsize = method.dtype.itemsize
    model = method.width * itemsize
    kept = sent_count(method.compressor, method.width)

    # The next state is built next to the current one, except for vectors that change in place.
    size = state
    if prepared.experiment.downlink.bits is not None:
        size -= model  # the devices' copy
    if aggregator.uses_shared_mask:
        size += kept * (_MASK_BYTES + 2 * itemsize)  # with the old and the new values
        if method.downlink.mask_compressor is not None and aggregator.allows_columns:
            size -= model
    elif kept < method.width:
        size += kept * _DECODED_INDEX_BYTES
        changed = method.expected_changes(prepared.experiment.devices.participants)
        stays_sparse = aggregator.allows_columns and aggregator.aggregation.accepts_sparse_vectors
        if stays_sparse and changed <= MAX_NONZERO_FRACTION * method.width:
            size -= model

    if not aggregator.aggregation.accepts_lazy_rows:
        aggregated = kept if aggregator.uses_shared_mask else method.width
        size += aggregated * _WORKING_BYTES_PER_COORDINATE
    if needs_float64_copies(method.compressor):
        size += kept * _DECODED_VALUE_BYTES
    if prepared.experiment.downlink.dtype not in (None, prepared.objective.dtype.name):
        size += model  # the rounded model
    return size


def _state_vectors(prepared: PreparedRun) -> int:
    """The number of model-sized vectors that the server keeps between rounds."""
    method = prepared.method
    experiment = prepared.experiment
    count = 1 + _optimizer_vectors(experiment.step)
    count += method.device_count * method.estimator.state_size.server
    if experiment.downlink.bits is not None:
        count += 1  # the devices' copy of the model
    if method.aggregator.keeps_aggregate:
        count += 8 // method.dtype.itemsize  # it is float64
    return count


def _optimizer_vectors(step: Step) -> int:
    if StepCapabilities.of(step).like_sgd:
        return 1 if cast("Sgd", step).momentum else 0
    if StepCapabilities.of(step).skips_zeros:  # which declares that the step has no state
        return 0
    return 2  # two moments, as in Adam


def _reply_bytes(method: Method) -> int:
    """The memory that one reply occupies until its round closes."""
    aggregator = method.aggregator
    received = method.max_payload_bytes
    if aggregator.collects_full_rows:
        return max(received, method.width * method.dtype.itemsize)

    kept = sent_count(method.compressor, method.width)
    has_own_indices = kept < method.width and not aggregator.uses_shared_mask
    indices = kept * _INDEX_BYTES // 2 if has_own_indices else 0
    is_uncompressed = is_identity(method.compressor, "float32")
    stays_as_received = is_uncompressed or decodes_in_blocks(method.compressor)
    if aggregator.accepts_encoded_values and stays_as_received:
        return received + indices
    if aggregator.reads_signs:  # one byte each
        return kept
    return kept * method.dtype.itemsize + indices
