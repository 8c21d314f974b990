"""Estimate a device process's memory and disk space before round 0, and warn if they do not fit.

The estimates count the arrays that grow with the model. They leave out the training data, the
activations, and the download of a best model. They also leave out everything that a script
allocates itself, and the snapshots of its `state`, whose size is unknown before it has trained.
`bench.memory` compares the estimates with real runs.
"""

from enum import Enum, auto
from pathlib import Path
from typing import NamedTuple

from comlad.algorithms.coding import CodingCapabilities, task_load
from comlad.algorithms.compression import (
    CompressorCapabilities,
    Sparsifier,
    chain_stages,
    float_type,
    mask_scope,
    needs_float64_copies,
    sent_count,
)
from comlad.algorithms.estimators import learns_from_messages, supports_blocks
from comlad.arrays.memory import is_large
from comlad.errors import Notice
from comlad.rounds.stages import DeviceMethod, Downlink, gradients_at_once
from comlad.system.resources import disk_warnings, memory_warnings

# The measured peak of a script's device while it downloads the final model.
_FINAL_DOWNLOAD_MODELS = 3.6
# Its measured working memory during the rounds.
_SCRIPT_WORKING_MODELS = 0.6
# With overlap, a device also holds its own start, and saves its weights while it evaluates.
_OVERLAP_MODELS = 2
# Local steps need a local model and its gradient.
_LOCAL_STEP_MODELS = 2
# Error feedback needs the residual, the decoded message, and a temporary vector.
_FEEDBACK_MODELS = 3
# A device that has missed rounds holds its old model, the downloaded one, and a writable copy.
_CATCH_UP_MODELS = 3
# The messages of two consecutive rounds can be in memory together.
_MESSAGE_COPIES = 2
# The bytes for each kept coordinate: an index and its cell, or the arrays of the Rice coder.
_MASK_BYTES = 10
_CODED_INDEX_BYTES = 16
# The bytes for each coordinate while a sparsifier shuffles or ranks a whole vector.
_SELECTION_BYTES = 8
# numpy draws a smaller share of the coordinates without shuffling all of them.
_MAX_UNSHUFFLED_FRACTION = 1 / 50
# The bytes for each value of a quantizer that does not work in blocks: three float64 vectors.
_ROUNDING_BYTES = 24
# The versions of a device's state: three rounds, three checkpoints, and the one being written,
# whose file is the spare in between. The server announces each checkpoint with the two before it.
_SAVED_STATES = 7
# The versions of a state that are in use: those before and after a round.
_STATE_VERSIONS = 2
# A simulated device's update, and the vector that it compresses.
_WORKING_VECTORS = 2


class Saving(Enum):
    """When a process saves its states. In between, large ones are in temporary files."""

    IMPOSSIBLE = auto()  # the process cannot even write temporary files
    NEVER = auto()
    AT_CHECKPOINTS = auto()
    EVERY_ROUND = auto()


class DeviceNeeds(NamedTuple):
    """The peak needs of a device process in bytes."""

    memory: int
    disk: int


def resource_warnings(
    method: DeviceMethod,
    devices: int,
    directory: Path | None,
    *,
    downlink: Downlink,
    saves: Saving,
) -> list[Notice]:
    """Warn if the process may not fit. `directory` holds its state files, if it has any."""
    needs = estimate_needs(method, devices, downlink=downlink, saves=saves)
    memory_fix = "use a machine with more memory, or raise the memory limit"
    warnings = memory_warnings(
        "this process", needs.memory, fix=memory_fix, directory=directory, disk=needs.disk
    )
    if directory is not None:
        disk_fix = "free some space, or choose a different directory with --state"
        warnings += disk_warnings("this process", needs.disk, directory, fix=disk_fix)
    return warnings


def estimate_needs(
    method: DeviceMethod,
    devices: int,
    *,
    downlink: Downlink,
    saves: Saving,
    threads: int | None = None,
) -> DeviceNeeds:
    """Estimate the peak memory and disk space of a process, in bytes.

    Args:
        method: The stages that its devices run.
        devices: The number of these devices.
        downlink: The format in which they receive the model.
        saves: When the process saves their states.
        threads: The number of gradients that its host can compute at once (default: this host).
    """
    model = method.width * method.dtype.itemsize
    update = model + _estimator_models(method) * model + _compressor_bytes(method)
    memory = model + _download_bytes(method, downlink) + devices * update
    memory = max(memory, _CATCH_UP_MODELS * model)
    if method.state.has_script:
        memory += round(_SCRIPT_WORKING_MODELS * model)
        memory = max(memory, round(_FINAL_DOWNLOAD_MODELS * model))
    else:
        threads = threads or method.local.objective.threads
        memory += _training_models(method, devices, threads) * model
    if method.state.overlaps:
        memory += _OVERLAP_MODELS * model

    history = devices * history_bytes(method)
    disk = history if saves in (Saving.AT_CHECKPOINTS, Saving.EVERY_ROUND) else 0
    if saves == Saving.EVERY_ROUND:
        return DeviceNeeds(memory, disk)
    if saves != Saving.IMPOSSIBLE and is_large(method.width, method.dtype):
        return DeviceNeeds(memory, disk + history)  # in temporary files
    return DeviceNeeds(memory + history, disk)


def history_bytes(method: DeviceMethod) -> int:
    """The size of all versions that a process keeps of one device's state."""
    return _SAVED_STATES * method.state.vector_count * method.width * method.dtype.itemsize


def _download_bytes(method: DeviceMethod, downlink: Downlink) -> int:
    """The memory for receiving a round, in addition to the current model."""
    if downlink.bits is None:
        return method.width * method.dtype.itemsize
    senders = 1 if mask_scope(method.compressor) == "round" else method.device_count
    changed = min(senders * sent_count(method.compressor, method.width), method.width)
    return _MESSAGE_COPIES * downlink.quantizer.max_bytes(changed)


def _training_models(method: DeviceMethod, devices: int, threads: int) -> int:
    """The model-sized vectors with which built-in training computes the updates."""
    objective = method.local.objective
    settings = method.local.settings
    load = task_load(method.coding, method.device_count)

    gradients = devices * load
    if CodingCapabilities.of(method.coding).sums_in_order and load > 1:
        gradients = min(gradients, gradients_at_once(objective.dimension, threads))
    threads = min(threads, gradients)

    count = max(gradients - devices, 0)  # the compressor later reuses the memory of one gradient
    count += threads * objective.working_vectors
    if settings.steps > 1 or settings.optimizer is not None:
        count += threads * _LOCAL_STEP_MODELS
    if settings.optimizer is not None:
        count += devices * _STATE_VERSIONS * len(settings.optimizer.moment_names)
    return count


def _estimator_models(method: DeviceMethod) -> int:
    """The model-sized vectors of one device's estimator during a round."""
    estimator = method.estimator
    if method.state.has_script and supports_blocks(estimator):
        return 0  # they flow to the disk in blocks
    state = estimator.state_size.device
    copied_update = int(method.state.has_script)  # it leaves the memory that the script shares
    if not learns_from_messages(estimator):
        return copied_update + state  # the old momentum is read in blocks
    return copied_update + _STATE_VERSIONS * state + _FEEDBACK_MODELS


def _compressor_bytes(method: DeviceMethod) -> int:
    """The memory for compressing and sending one update."""
    itemsize = method.dtype.itemsize
    kept = sent_count(method.compressor, method.width)
    stages = chain_stages(method.compressor)
    first = CompressorCapabilities.of(stages[0])

    size = 0
    if isinstance(stages[0], Sparsifier):
        size += kept * (itemsize + (_MASK_BYTES if first.cyclic_mask else _CODED_INDEX_BYTES))
        shuffles = first.keeps_random and kept > _MAX_UNSHUFFLED_FRACTION * method.width
        if shuffles or not first.lazy_input:
            size += method.width * _SELECTION_BYTES
    if float_type(stages[-1]) == method.dtype.name:  # the values are sent as they are
        return size

    size += kept * (_ROUNDING_BYTES if needs_float64_copies(method.compressor) else itemsize)
    return size + _MESSAGE_COPIES * method.compressor.max_bytes(method.width)


def simulation_bytes(method: DeviceMethod, participants: int) -> int:
    """The memory for simulating all devices of a run, of which `participants` reply in a round."""
    model = method.width * method.dtype.itemsize
    states = method.device_count * method.state.vector_count * model
    return _STATE_VERSIONS * states + participants * _WORKING_VECTORS * model
