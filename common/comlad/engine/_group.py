"""A group of devices in one process, with what it knows before the first round."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import repeat
from typing import Any, cast

import numpy as np
from numpy.random import Generator

from comlad.attacks import Attack, PoisonsData, ScalesOwnVector, StatefulAttack
from comlad.coding import Coding, coded_dtype
from comlad.compression import Compressor, Draws, chain_stages
from comlad.config import error_context, has_shortcut, invalid, require
from comlad.datasets import is_on_devices
from comlad.engine._local_steps import with_local_steps
from comlad.engine._plan import Assignment
from comlad.errors import ConfigError
from comlad.estimators import Estimator, sends_gradients
from comlad.experiment import (
    Command,
    Devices,
    Experiment,
    Local,
    Prepared,
    byzantine_devices,
    draw_participants,
)
from comlad.privacy import Mechanism
from comlad.problems import Data, Objective
from comlad.rng import Purpose, device_generator, device_key, restart

# From this number of parameters on, it saves time to compute only some coordinates of gradients.
_LARGE = 2**14


@dataclass(frozen=True, slots=True, eq=False)
class Secrets:
    """What only an omniscient attacker knows: seed, random keys and Byzantine devices of a run.

    With them it can compute every honest device's vector.

    Args:
        seed: The seed of the run.
        devices: The [devices] table of the experiment.
        keys: The random key of each of the N devices.
        always_byzantine: Ids of the devices that are Byzantine in every round; None if others are
            drawn for each round.
        experiment: The experiment, from which the data of all devices can be read.
    """

    seed: int
    devices: Devices
    keys: tuple[bytes, ...]
    always_byzantine: frozenset[int] | None
    experiment: Experiment

    @classmethod
    def of(cls, experiment: Experiment) -> "Secrets":
        """The secrets of a run of this experiment."""
        devices, seed = experiment.devices, experiment.seed
        keys = tuple(device_key(seed, device) for device in range(devices.count))
        always = None if devices.redraw else byzantine_devices(devices, seed)
        return cls(seed, devices, keys, always, experiment)

    def check(self, device_count: int, keys: Mapping[int, bytes]) -> None:
        """Check that the secrets are those of the server's experiment.

        Args:
            device_count: N, from the server.
            keys: The random keys of the attacker's devices by id, from the server.

        Raises:
            ConfigError: They are not, or one of the devices is honest in every round.
        """
        count, always = self.devices.count, self.always_byzantine
        requirement = f"must be {device_count}, as in the server's experiment"
        require(count == device_count, "[devices] count", count, requirement)
        if any(self.keys[device] != key for device, key in keys.items()):
            raise invalid("seed", self.seed, "must be the seed of the server's experiment")
        if always is not None and (honest := sorted(keys.keys() - always)):
            raise ConfigError(
                f"[devices] byzantine: device {honest[0]} is honest in this experiment; run "
                "comlad-device for it"
            )

    def byzantine(self, round: int) -> frozenset[int]:
        """The ids of the devices that are Byzantine in a round."""
        if self.always_byzantine is not None:
            return self.always_byzantine
        return byzantine_devices(self.devices, self.seed, round)

    def load_objective(self) -> Objective:
        """The functions f_1..f_N over the data of all devices, read again from their source."""
        problem = self.experiment.problem
        if is_on_devices(problem):
            raise ConfigError(
                '[attack]: needs the data of other devices, which stays there with data = "devices"'
            )
        with error_context("[problem]"):
            return problem.objective(Data(self.experiment.load_data().train))

    def participants(self, round: int) -> Sequence[int]:
        """The ids of the devices that take part in a round, if all are connected."""
        drawn = draw_participants(self.devices, self.seed, round)
        return range(self.devices.count) if drawn is None else drawn


@dataclass(frozen=True, eq=False)
class DeviceGroup:
    """The devices of one process.

    Args:
        objective: The functions f_1..f_N over the dataset, which may lack the subsets that these
            devices cannot be asked for.
        coding: The gradient code.
        estimator: The estimator, with all parameters set.
        compressor: The compressor, or a chain of two.
        devices: The ids of the devices; a device's position here is its slot.
        keys: The random key of each device.
        device_count: N, the number of devices of the run.
        attack: The attack of the Byzantine devices among them; None: all are honest.
        batch: b, the number of samples of a subset that a device draws in a round; None: all.
        local: The steps that a device makes in a round, with the learning rate set.
        secrets: For omniscient attacks, and to know who is Byzantine in a round. None: all devices
            of a group with an attack are, in every round.
        mechanism: With [privacy], computes the noisy vectors that replace gradients.
    """

    objective: Objective
    coding: Coding
    estimator: Estimator
    compressor: Compressor
    devices: tuple[int, ...]
    keys: tuple[bytes, ...]
    device_count: int
    attack: Attack | None = None
    batch: int | None = None
    local: Local = field(default_factory=Local)
    secrets: Secrets | None = None
    mechanism: Mechanism | None = None

    @cached_property
    def dtype(self) -> np.dtype[Any]:
        """The type of the devices' vectors: float64 or float32."""
        return coded_dtype(self.coding, self.objective.dtype)

    @cached_property
    def local_objective(self) -> Objective:
        """The objective, with pseudo-gradients of local steps if devices make several."""
        return with_local_steps(self.objective, self.local)

    @cached_property
    def with_all_data(self) -> "DeviceGroup":
        """The same group with the data of all subsets, to compute what other devices send.

        Raises:
            ConfigError: The server sent less, and the secrets of the run are unknown or have
                other data.
        """
        sizes = getattr(self.objective, "sizes", None)
        if sizes is None or sizes.min() > 0:
            return self
        if self.secrets is None:
            raise ConfigError(
                "[attack]: needs the data of other devices, which the server does not send with "
                '[coding] tasks = "fixed"; give comlad-byzantine --experiment FILE'
            )
        objective, own = self.secrets.load_objective(), sizes.nonzero()[0]
        model = np.ones(self.objective.dimension, self.objective.dtype)
        # Not bit by bit: another processor may have scaled the features a little differently.
        if objective.dimension != len(model) or not np.allclose(
            objective.gradients(model, own),
            self.objective.gradients(model, own),
            rtol=1e-3,
            equal_nan=True,
        ):
            raise ConfigError("[problem]: has other data than the server's experiment")
        return replace(self, objective=objective)

    @cached_property
    def _generator(self) -> Generator:
        """The random generator of all compressions, restarted for each device and round."""
        return device_generator(self.keys[0], Purpose.COMPRESSION, 0)

    @cached_property
    def computes_only_kept(self) -> bool:
        """Whether the coordinates of a large model that are not sent need not be computed."""
        return (
            self.objective.dimension >= _LARGE
            and self.batch is None
            and self.mechanism is None
            and sends_gradients(self.estimator)
            and (self.attack is None or self.attack_factor is not None)
            and has_shortcut(type(self.local_objective), "gradients", "gradients_at")
            and has_shortcut(type(self.coding), "encode", "coordinate_wise")
            and has_shortcut(type(chain_stages(self.compressor)[0]), "compress", "compress_kept")
        )

    @cached_property
    def attack_has_state(self) -> bool:
        """Whether the attack has state between rounds."""
        return isinstance(self.attack, StatefulAttack)

    @cached_property
    def attack_factor(self) -> float | None:
        """The factor of Byzantine devices' own vectors, if that is the whole attack."""
        if self.attack is None or not has_shortcut(type(self.attack), "__call__", "own_factor"):
            return None
        if self.attack_has_state or isinstance(self.attack, PoisonsData):
            return None
        return cast("ScalesOwnVector", self.attack).own_factor

    def draws(self, assignment: Assignment) -> list[Draws]:
        """By slot, the random draws with which a device compresses; the same in every call."""
        generator, purpose, round = self._generator, Purpose.COMPRESSION, assignment.round
        generators = [partial(restart, generator, key, purpose, round) for key in self.keys]
        mask_keys = assignment.mask_keys or repeat(assignment.common_mask_key)
        return list(map(Draws, generators, mask_keys))

    def of_slots(self, slots: Sequence[int] | None) -> "DeviceGroup":
        """The group of the devices in some slots; None: in all."""
        if slots is None:
            return self
        devices, keys = self.devices, self.keys
        return replace(
            self,
            devices=tuple([devices[slot] for slot in slots]),
            keys=tuple([keys[slot] for slot in slots]),
        )

    def byzantine(self, round: int) -> frozenset[int]:
        """The ids of this group's devices that are Byzantine in a round."""
        if self.attack is None:
            return frozenset()
        if self.secrets is None:
            return frozenset(self.devices)
        return self.secrets.byzantine(round).intersection(self.devices)

    def ever_byzantine(self) -> frozenset[int]:
        """The ids of this group's devices that may be Byzantine in some round."""
        if self.secrets is not None and self.secrets.always_byzantine is None:
            return frozenset() if self.attack is None else frozenset(self.devices)
        return self.byzantine(0)


def local_group(prepared: Prepared) -> DeviceGroup:
    """All devices of an experiment, honest and Byzantine, in this process.

    Raises:
        ConfigError: The attack is an external program, or the devices' own data is missing.
    """
    experiment = prepared.experiment
    if isinstance(experiment.attack, Command):
        raise ConfigError(
            "[attack] command: an external program attacks over the network; use --engine processes"
        )
    prepared.check_device_data()
    return replace(honest_group(prepared), attack=experiment.attack)


def honest_group(prepared: Prepared) -> DeviceGroup:
    """All devices of an experiment, without its attack."""
    experiment = prepared.experiment
    secrets = Secrets.of(experiment)
    return DeviceGroup(
        objective=prepared.objective,
        coding=experiment.coding,
        estimator=experiment.estimator,
        compressor=experiment.compressor,
        devices=tuple(range(experiment.devices.count)),
        keys=secrets.keys,
        device_count=experiment.devices.count,
        batch=prepared.batch,
        local=experiment.local,
        secrets=secrets,
        mechanism=experiment.privacy.simulated(experiment.rounds) if experiment.privacy else None,
    )
