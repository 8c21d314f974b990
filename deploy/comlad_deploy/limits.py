"""Derive the memory of a run's containers from its model and its data.

The server and the device estimate their own arrays. This module adds the memory that these
estimates leave out: the interpreter, the training data, and a margin for temporary arrays.
"""

import math
from dataclasses import dataclass
from typing import NamedTuple

from comlad.algorithms.attacks import AttackCapabilities, runs_program
from comlad.algorithms.coding import DecodableCoding
from comlad.algorithms.compression import chain_stages, needs_float64_copies
from comlad.config import is_plugin
from comlad.experiment import Experiment, ExternalAttack
from comlad.problems import Arrays, NeuralNetwork
from comlad_device.storage import needs as device_needs
from comlad_device.storage.needs import DeviceNeeds, Saving
from comlad_server.setup import PreparedRun, subsets_for
from comlad_server.setup import needs as server_needs

MIB = 2**20
GIB = 2**30

# A limit has room for this multiple of an estimate that `bench.memory` checks.
_MARGIN = 1.1
# Other estimates miss temporary arrays, such as those of an attack, an audit or a script.
_WIDE_MARGIN = 2
# Data exists twice while it is split, sent or received.
_DATA_COPIES = 2


class _Program(NamedTuple):
    """The bytes that a program needs whatever the size of the model."""

    usual: int
    min_limit: int = 0
    activations: int = 0  # an allowance, because their size is unknown


_SERVER = _Program(256 * MIB, min_limit=GIB)
_DEVICE = _Program(128 * MIB, min_limit=256 * MIB)
# Importing PyTorch alone takes 216 MiB.
_SERVER_WITH_TORCH = _Program(GIB, activations=3 * GIB)
_DEVICE_WITH_TORCH = _Program(512 * MIB, activations=512 * MIB)


@dataclass(frozen=True, slots=True)
class Memory:
    """The memory of one container, in bytes.

    Attributes:
        program: The needs of the program with a tiny model.
        arrays: The estimated peak of the arrays that grow with the model and the data.
        margin: The multiple of `arrays` for which the limit has room.
        headroom: Further room in the limit, which only a run with faults uses.
    """

    program: _Program
    arrays: int
    margin: float
    headroom: int = 0

    @property
    def request(self) -> int:
        """The memory to reserve."""
        return self.program.usual + self.arrays

    @property
    def limit(self) -> int:
        """The memory above which the container is killed."""
        program = self.program
        needed = program.usual + program.activations + math.ceil(self.margin * self.arrays)
        return max(needed + self.headroom, program.min_limit)


@dataclass(frozen=True, slots=True)
class MemoryNeeds:
    """The memory of the server, of one honest device and of one Byzantine device.

    `replay` is the memory of a process that repeats the work of the server and of all devices.
    """

    server: Memory
    device: Memory
    byzantine: Memory
    replay: Memory


def memory_needs(experiment: Experiment, prepared: PreparedRun | None) -> MemoryNeeds:
    """Estimate the containers' memory. Without `prepared`, the model is assumed to be tiny."""
    server = device = byzantine = replay = 0
    margin: float = _WIDE_MARGIN
    if prepared is not None:
        margin = _MARGIN if _has_known_arrays(prepared) else _WIDE_MARGIN
        server = _server_arrays(prepared)
        device = _device_arrays(prepared)
        byzantine = device + _attack_arrays(prepared)
        replay = server + _simulation_arrays(prepared)

    optimizer = experiment.local.optimizer
    needs_torch = (
        isinstance(experiment.problem, NeuralNetwork)
        or experiment.uses_scripts
        or (optimizer is not None and "torch" in optimizer.MODULES)
    )
    device_program = _DEVICE_WITH_TORCH if needs_torch else _DEVICE
    server_program = _SERVER_WITH_TORCH if needs_torch else _SERVER
    if experiment.uses_scripts and prepared is not None and not _evaluates_models(prepared):
        server_program = _SERVER
    return MemoryNeeds(
        server=Memory(server_program, server, margin, headroom=_stalled_bytes(prepared)),
        device=Memory(device_program, device, _WIDE_MARGIN if experiment.uses_scripts else margin),
        byzantine=Memory(device_program, byzantine, _WIDE_MARGIN),
        replay=Memory(server_program, replay, _WIDE_MARGIN),
    )


def whole_mebibytes(size: int) -> int:
    """Convert bytes to MiB, and round up."""
    return math.ceil(size / MIB)


def unknown_memory(experiment: Experiment) -> list[str]:
    """Name the parts of a device's memory that comlad cannot estimate."""
    parts = []
    if experiment.uses_scripts:
        parts.append("the script's optimizer, activations, frozen weights and data")
    else:
        if isinstance(experiment.problem, NeuralNetwork):
            parts.append("the network's activations and frozen weights")
        if experiment.has_device_data:
            parts.append("the devices' own data")

    attack = experiment.attack
    has_program = runs_program(attack) or isinstance(attack, ExternalAttack)
    if has_program and experiment.devices.byzantine_count:
        parts.append("the attack's program")
    return parts


def _stalled_bytes(prepared: PreparedRun | None) -> int:
    """Each device that stalls its download can keep a different old model in the server."""
    if prepared is None:
        return 0
    return prepared.experiment.devices.tolerated * _model_bytes(prepared)


def _model_bytes(prepared: PreparedRun) -> int:
    return prepared.objective.dimension * prepared.objective.dtype.itemsize


def _evaluates_models(prepared: PreparedRun) -> bool:
    return prepared.evaluates_on_server or prepared.experiment.aggregator.uses_validation


def _has_known_arrays(prepared: PreparedRun) -> bool:
    """Return True if the estimates count all large arrays of the run's method."""
    experiment = prepared.experiment
    downlink = experiment.downlink
    components = [
        experiment.problem,
        experiment.estimator,
        experiment.step,
        *chain_stages(experiment.compressor),
    ]
    return (
        experiment.audit is None
        and experiment.aggregator.accepts_lazy_rows  # so it works in blocks
        and not isinstance(experiment.coding, DecodableCoding)
        and not experiment.estimator.uses_last_model
        and not experiment.evaluation.gradients
        and downlink.keep is None
        and downlink.dtype in (None, prepared.objective.dtype.name)
        and not downlink.delta
        and not needs_float64_copies(experiment.compressor)
        and not any(map(is_plugin, components))
    )


def _server_arrays(prepared: PreparedRun) -> int:
    needs = server_needs.estimate_needs(prepared)
    data = prepared.data
    samples = _size(data.train) + _size(data.held_out) + _size(data.validation)
    arrays = needs.memory + needs.replies + _DATA_COPIES * samples

    audit = prepared.experiment.audit
    if audit is not None:  # the server recomputes updates, and keeps models for a rollback
        history = prepared.rounds * needs.checkpoint
        arrays += _device_arrays(prepared) + min(history, int(audit.history_mb * 10**6))
    return arrays


def needs_of_device(prepared: PreparedRun) -> DeviceNeeds:
    """The memory and disk space of a process that runs one device with the default --state."""
    method = prepared.method
    problem = prepared.experiment.problem
    uses_threads = isinstance(problem, NeuralNetwork) and not problem.all_cores
    saves_states = method.state.has_training_state
    return device_needs.estimate_needs(
        method,
        devices=1,
        downlink=prepared.experiment.downlink,
        threads=method.device_count if uses_threads else None,  # its host may have many cores
        saves=Saving.EVERY_ROUND if saves_states else Saving.NEVER,
    )


def disk_of_attacker(prepared: PreparedRun) -> int:
    """The bytes of an attacker's state files, which include the states that it simulates."""
    own = needs_of_device(prepared).disk
    if not AttackCapabilities.of(prepared.experiment.attack).uses_honest_vectors:
        return own
    return own + prepared.method.device_count * own


def _device_arrays(prepared: PreparedRun) -> int:
    devices = prepared.experiment.devices
    subset_count = len(subsets_for(prepared, devices.members[:1]))
    own_samples = _size(prepared.data.train) * subset_count // devices.count
    arrays = needs_of_device(prepared).memory + _DATA_COPIES * own_samples
    if prepared.experiment.uses_scripts:  # the script's own copy of the trained weights
        arrays += _model_bytes(prepared)
    return arrays


def _attack_arrays(prepared: PreparedRun) -> int:
    """The memory that an attacker needs in addition to that of an honest device."""
    if not AttackCapabilities.of(prepared.experiment.attack).uses_honest_vectors:
        return 0
    arrays = _simulation_arrays(prepared) + _DATA_COPIES * _size(prepared.data.train)
    keeps_states_in_memory = needs_of_device(prepared).disk == 0
    if keeps_states_in_memory:
        arrays += prepared.method.device_count * device_needs.history_bytes(prepared.method)
    return arrays


def _simulation_arrays(prepared: PreparedRun) -> int:
    participants = prepared.experiment.devices.participants
    return device_needs.simulation_bytes(prepared.method, participants)


def _size(arrays: Arrays) -> int:
    return sum(array.nbytes for array in arrays.values())
