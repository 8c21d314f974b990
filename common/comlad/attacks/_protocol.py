"""The interface of attacks: what a Byzantine device knows in a round, and what it returns."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Protocol, cast, runtime_checkable

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.attacks._honest_vectors import HonestVectors
from comlad.coding import Coding
from comlad.compression import Compressor, Payload
from comlad.errors import ConfigError
from comlad.estimators import StateVectors
from comlad.problems import FiniteSumObjective, Objective


@dataclass(frozen=True, eq=False)
class View:
    """The knowledge of a Byzantine device in a round.

    `width` is the length of a coded gradient: Q, or 2Q for complex codes.

    Args:
        honest: The vector that the device would send if it were honest, before compression, shape
            (width,): its coded gradient, or its momentum with an estimator such as Byz-DM21.
        round: t.
        device: The id of the device.
        device_count: N, the Byzantine devices included.
        task: T_i, the device's row of the task matrix.
        subsets: The subsets of its task, shape (d,).
        model: x_t, shape (Q,).
        permutation: p_t, shape (N,); None if the device is sent only its own subsets and does
            not know the secrets of the run.
        objective: The functions f_1..f_N, for certain only those of the device's own subsets: with
            fixed tasks the server sends no other data. With [local] steps, its gradients are what
            honest devices send in their place.
        coding: The gradient code.
        compressor: The compressor of the device's honest message in this round.
        compress: Compresses a vector with the random draws of the device's honest message; they
            are the same in every call.
        generator: Creates `rng`, when it is first used.
        honest_vectors: The vectors of all honest devices. Only an attack that `UsesHonestVectors`
            may use them.
        state: What `next_state` returned in the last round that reached this device; empty at
            first.
        samples: The device's minibatch, as positions of samples: an array for each of its
            subsets, with a row for each of several local steps. None: all samples.
        load_objective: Returns the objective with the data of all subsets; None: `objective` has
            them.
        participants: How many devices take part in a round; None: all.
    """

    honest: NDArray[np.float64]
    round: int
    device: int
    device_count: int
    task: int
    subsets: NDArray[np.intp]
    model: NDArray[np.float64]
    permutation: NDArray[np.intp] | None
    objective: Objective
    coding: Coding
    compressor: Compressor
    compress: Callable[[NDArray[np.float64]], Payload]
    generator: Callable[[], Generator]
    honest_vectors: HonestVectors
    state: StateVectors = field(default_factory=dict)
    samples: Sequence[NDArray[np.intp]] | None = None
    load_objective: Callable[[], Objective] | None = None
    participants: int | None = None

    @cached_property
    def rng(self) -> Generator:
        """The random generator of the device's attack in this round."""
        return self.generator()

    def coded_gradient(
        self,
        task: int,
        model: NDArray[np.float64] | None = None,
        weights: NDArray[np.float64] | None = None,
    ) -> NDArray[np.float64]:
        """Compute the coded gradient of a task, shape (width,), from its d gradients.

        Args:
            task: The row of the task matrix. For the device's own task only the samples of its
                minibatch are used, for others all.
            model: The model at which the gradients are computed; default: x_t.
            weights: A factor for each of the d gradients, shape (d,).

        Raises:
            ConfigError: The task is another device's, and its subsets or their data are unknown.
        """
        tasks = np.array([task], np.intp)
        subsets, objective = self.subsets, self.objective
        if task != self.task:
            if self.permutation is None:
                raise ConfigError(
                    "[attack]: needs the subsets of other devices, which [downlink] permutation = "
                    '"own" does not send; give comlad-byzantine --experiment FILE'
                )
            (subsets,) = self.coding.subsets(tasks, self.permutation)
            if self.load_objective is not None:
                objective = self.load_objective()
        model = self.model if model is None else model
        if self.samples is not None and task == self.task:
            sampled = cast("FiniteSumObjective", objective)
            gradients = sampled.sampled_gradients(model, subsets, self.samples)
        else:
            gradients = objective.gradients(model, subsets)
        if weights is not None:
            gradients = gradients * weights[:, None]
        rows = np.arange(len(subsets))[None]
        coded = self.coding.encode(gradients, rows, tasks, self.device_count)
        return cast("NDArray[np.float64]", coded[0])


class Attack(Protocol):
    """A configured attack: a frozen dataclass whose fields are its parameters."""

    def __call__(self, view: View) -> NDArray[np.float64] | Payload | None:
        """The message of a Byzantine device; must not change the arrays of `view`.

        A vector of shape (width,) replaces `view.honest` and is compressed in the same way. The
        bytes of a payload are sent. None: no reply; the server waits for it until the deadline.
        """


@runtime_checkable
class ChecksDevices(Protocol):
    """An attack that does not work with every number of devices."""

    def check(self, devices: int) -> None:
        """Raise ConfigError if the attack does not work with N = `devices`."""


@runtime_checkable
class ReportsNoEffect(Protocol):
    """An attack that has no effect with some parameters, of which the user is warned."""

    def no_effect(self, devices: int, rounds: int) -> str | None:
        """The reason, with the parameter, its value and a better one; None if it has an effect."""


@runtime_checkable
class ScalesOwnVector(Protocol):
    """An attack that multiplies the device's own honest vector by a number.

    It needs no `View`, and only the coordinates that the device sends.
    """

    @property
    def own_factor(self) -> float | None:
        """The number; None if the attack sends something else with these parameters."""


@runtime_checkable
class StatefulAttack(Protocol):
    """An attack with state between rounds."""

    def next_state(self, view: View) -> StateVectors:
        """The `view.state` of the next round; also called while the device is honest."""


@runtime_checkable
class UsesHonestVectors(Protocol):
    """An omniscient attack: it uses the vectors of all honest devices."""

    @property
    def uses_honest_vectors(self) -> bool:
        """False if it does not need them with these parameters."""


@runtime_checkable
class PoisonsData(Protocol):
    """Data poisoning: honest computations on changed data."""

    def poisoned(self, objective: Objective) -> Objective:
        """The objective on the changed data."""
