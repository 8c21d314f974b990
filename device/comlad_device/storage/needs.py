"""Estimate a device process's memory and disk space before round 0, and warn if they do not fit.

The estimates count the arrays that grow with the model. They leave out the training data, the
activations, and the download of a best model. They also leave out everything that a script
allocates itself, and the snapshots of its `state`, whose size is unknown before it has trained.
"""

from pathlib import Path
from typing import NamedTuple

from comlad.errors import Notice
from comlad.rounds.stages import DeviceMethod
from comlad.system.resources import disk_warnings, memory_warnings

# The measured peak of a device in model sizes, with the shared memory and the final model.
_SCRIPT_MODELS = 4
# With overlap, a device also holds its own start, and saves its weights while it evaluates.
_OVERLAP_MODELS = 3
# A reply exists as a payload, and in part as an encoded message.
_REPLY_COPIES = 2
# Built-in training needs two versions of the global model, a local model and its gradient.
_TRAINING_MODELS = 4
# The versions of a device's state: three rounds, three checkpoints, and the one being written,
# whose file is the spare in between. The server announces each checkpoint with the two before it.
_SAVED_STATES = 7
# The versions of a simulated device's state: those before and after a round.
_STATE_VERSIONS = 2
# A simulated device's update, and the vector that it compresses.
_WORKING_VECTORS = 2


class DeviceNeeds(NamedTuple):
    """The peak needs of a device process in bytes."""

    memory: int
    disk: int


def resource_warnings(
    method: DeviceMethod, devices: int, directory: Path | None, *, defers_saving: bool = False
) -> list[Notice]:
    """Warn if this many devices may not fit. `directory` holds their states, if they are saved."""
    needs = estimate_needs(
        method, devices, saves_states=directory is not None, defers_saving=defers_saving
    )
    memory_fix = "use a machine with more memory, or raise the memory limit"
    warnings = memory_warnings(
        "this process", needs.memory, fix=memory_fix, directory=directory, disk=needs.disk
    )
    if directory is not None:
        disk_fix = "free some space, or choose a different directory with --state"
        warnings += disk_warnings("this process", needs.disk, directory, fix=disk_fix)
    return warnings


def estimate_needs(
    method: DeviceMethod, devices: int, *, saves_states: bool, defers_saving: bool = False
) -> DeviceNeeds:
    """Estimate the needs of a process that runs this many devices."""
    model = method.width * method.dtype.itemsize
    states = devices * method.state.vector_count * model
    replies = _REPLY_COPIES * devices * method.compressor.max_bytes(method.width)
    disk = _SAVED_STATES * states if saves_states else 0

    if method.state.has_script:  # its state flows to the disk in blocks
        memory = _SCRIPT_MODELS * model
        if method.state.overlaps:
            memory += _OVERLAP_MODELS * model
    else:
        memory = _TRAINING_MODELS * model + states
    if defers_saving or not saves_states:
        memory += _SAVED_STATES * states
    return DeviceNeeds(memory=memory + replies, disk=disk)


def simulation_bytes(method: DeviceMethod, participants: int) -> int:
    """The memory for simulating all devices of a run, of which `participants` reply in a round."""
    model = method.width * method.dtype.itemsize
    states = method.device_count * method.state.vector_count * model
    return _STATE_VERSIONS * states + participants * _WORKING_VECTORS * model
