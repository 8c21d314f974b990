"""Estimate the server's memory and disk space before round 0.

The estimates count the arrays that grow with the model. They leave out the training data, audits,
a selected best model, and the memory that an evaluation needs.
"""

from typing import NamedTuple, cast

from comlad.algorithms.compression import Sparsifier, chain_stages, decodes_in_blocks, is_identity
from comlad.algorithms.optimizers import Sgd, Step, StepCapabilities
from comlad.rounds.stages import MAX_UPDATES
from comlad_server.setup._prepared import PreparedRun
from comlad_server.stages import Method, RoundAggregator

# While a checkpoint is written, the two before it still exist.
_CHECKPOINTS_ON_DISK = 3
_INDEX_BYTES = 8
# Validated weights hold three float64 vectors: the mean, a clipped update and a candidate.
_CANDIDATE_BYTES_PER_COORDINATE = 3 * 8


class ServerNeeds(NamedTuple):
    """The server's peak needs in bytes."""

    memory: int  # without the replies
    replies: int  # of one round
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
    kept = _kept_count(method)

    # The next state is built next to the current one, unless it can take over that memory.
    takes_over = (
        method.downlink.mask_compressor is not None
        and method.aggregator.uses_shared_mask
        and experiment.audit is None
        and not prepared.evaluates_on_server
        and not _optimizer_vectors(experiment.step)
    )
    memory = max(state, 2 * model) if takes_over else 2 * state
    if kept < method.width:  # two rounds' masks, the aggregate, and the old and new values there
        memory += kept * (2 * _INDEX_BYTES + 3 * method.dtype.itemsize)
    if experiment.downlink.bits is not None:  # the updates for devices that have missed rounds
        changed = kept if method.downlink.mask_compressor else method.width
        update = experiment.downlink.quantizer.max_bytes(changed)
        memory += min(update * min(experiment.rounds, MAX_UPDATES), model)
    if experiment.aggregator.uses_validation:
        aggregated = kept if method.aggregator.uses_shared_mask else method.width
        memory += aggregated * _CANDIDATE_BYTES_PER_COORDINATE
        memory += 2 * model  # the candidate model, and the copy that the loss receives

    replies = experiment.devices.participants * _reply_bytes(method)
    # The results are model.npy and model.safetensors.
    return ServerNeeds(memory=memory, replies=replies, checkpoint=state, results=2 * model)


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
    return 2  # two moments, as in Adam


def _kept_count(method: Method) -> int:
    """The number of coordinates in a reply."""
    first_stage = chain_stages(method.compressor)[0]
    if isinstance(first_stage, Sparsifier):
        return first_stage.kept_count(method.width)
    return method.width


def _reply_bytes(method: Method) -> int:
    """The memory that one reply occupies until its round closes."""
    aggregator = method.aggregator
    received = method.max_payload_bytes
    if type(aggregator) is RoundAggregator:  # a row of a dense matrix
        return max(received, method.width * method.dtype.itemsize)

    kept = _kept_count(method)
    has_own_indices = kept < method.width and not aggregator.uses_shared_mask
    indices = kept * _INDEX_BYTES // 2 if has_own_indices else 0
    is_uncompressed = is_identity(method.compressor, "float32")
    stays_as_received = is_uncompressed or decodes_in_blocks(method.compressor)
    if aggregator.accepts_encoded_values and stays_as_received:
        return received + indices
    if aggregator.reads_signs:  # one byte each
        return kept
    return kept * method.dtype.itemsize + indices
