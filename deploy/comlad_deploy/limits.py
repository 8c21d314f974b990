"""Derive the memory of a run's containers from its model and its data.

The server and the device estimate their own arrays. This module adds the memory that these
estimates leave out: the interpreter, the training data, and a margin for temporary arrays.
"""

import math
from dataclasses import dataclass

from comlad.algorithms.attacks import AttackCapabilities, runs_program
from comlad.experiment import Experiment, ExternalAttack
from comlad.problems import Arrays, NeuralNetwork
from comlad_device.storage import needs as device_needs
from comlad_server.setup import PreparedRun, subsets_for
from comlad_server.setup import needs as server_needs

MIB = 2**20
GIB = 2**30

# A limit has room for this multiple of the estimated arrays. An aggregator, an attack and an
# evaluation allocate temporary arrays, which the estimates do not count.
_MARGIN = 2
# Data exists twice while it is split, sent or received.
_DATA_COPIES = 2


@dataclass(frozen=True, slots=True)
class Memory:
    """The memory of one container, in bytes.

    Attributes:
        base_request: The usual memory of the program with a tiny model.
        base_limit: The limit with a tiny model.
        arrays: The estimated peak of the arrays that grow with the model and the data.
    """

    base_request: int
    base_limit: int
    arrays: int = 0

    @property
    def request(self) -> int:
        """The memory to reserve."""
        return self.base_request + self.arrays

    @property
    def limit(self) -> int:
        """The memory above which the container is killed."""
        return self.base_limit + _MARGIN * self.arrays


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
    if prepared is not None:
        server = _server_arrays(prepared)
        device = _device_arrays(prepared)
        byzantine = device + _attack_arrays(prepared)
        replay = server + _simulation_arrays(prepared)

    # Importing PyTorch alone takes 216 MiB.
    if isinstance(experiment.problem, NeuralNetwork) or experiment.uses_scripts:
        server_base = (GIB, 4 * GIB)
        device_base = (512 * MIB, GIB)
    else:
        server_base = (256 * MIB, GIB)
        device_base = (96 * MIB, 256 * MIB)
    return MemoryNeeds(
        server=Memory(*server_base, arrays=server),
        device=Memory(*device_base, arrays=device),
        byzantine=Memory(*device_base, arrays=byzantine),
        replay=Memory(*server_base, arrays=replay),
    )


def whole_mebibytes(size: int) -> int:
    """Convert bytes to MiB, and round up."""
    return math.ceil(size / MIB)


def unknown_memory(experiment: Experiment) -> list[str]:
    """Name the parts of a device's memory that comlad cannot estimate."""
    parts = []
    if experiment.uses_scripts:
        parts.append("the script's own model, activations and data")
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


def _device_arrays(prepared: PreparedRun) -> int:
    # Without a state directory, the versions of a state stay in memory, which is the worse case.
    saves_states = prepared.experiment.uses_scripts
    needs = device_needs.estimate_needs(prepared.method, devices=1, saves_states=saves_states)

    devices = prepared.experiment.devices
    subset_count = len(subsets_for(prepared, devices.members[:1]))
    own_samples = _size(prepared.data.train) * subset_count // devices.count
    return needs.memory + _DATA_COPIES * own_samples


def _attack_arrays(prepared: PreparedRun) -> int:
    """The memory that an attacker needs in addition to that of an honest device."""
    if not AttackCapabilities.of(prepared.experiment.attack).uses_honest_vectors:
        return 0
    return _simulation_arrays(prepared) + _DATA_COPIES * _size(prepared.data.train)


def _simulation_arrays(prepared: PreparedRun) -> int:
    participants = prepared.experiment.devices.participants
    return device_needs.simulation_bytes(prepared.method, participants)


def _size(arrays: Arrays) -> int:
    return sum(array.nbytes for array in arrays.values())
