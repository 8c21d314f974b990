"""Coded gradients of several devices at once, over all samples or over minibatches."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, cast

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.compression import Draws, Payload
from comlad.engine._group import DeviceGroup
from comlad.engine._local_steps import OptimizerSteps, map_rows, with_local_steps
from comlad.engine._plan import Assignment
from comlad.estimators import LAST_MODEL, DiLoCo, LocalGradient, StateVectors
from comlad.problems import FiniteSumObjective, Objective
from comlad.rng import Purpose, device_generator

Vectors = NDArray[Any]


@dataclass(frozen=True, slots=True, eq=False)
class TaskBatch:
    """The tasks of M devices that are computed together, in the same order as the devices.

    Args:
        keys: The random key of each device.
        tasks: T_i of each device, shape (M,).
        subsets: The d subsets of each task, shape (M, d).
        samples: The minibatches, as positions of samples: an array for each entry of `subsets`,
            row by row, of shape (b,), or (K, b) if devices make K local steps. None: all
            samples.
    """

    keys: Sequence[bytes]
    tasks: NDArray[np.intp]
    subsets: NDArray[np.intp]
    samples: Sequence[NDArray[np.intp]] | None = None

    def with_samples(self, group: DeviceGroup, assignment: Assignment) -> "TaskBatch":
        """The same tasks with the round's minibatch for each device, if it has one."""
        if group.batch is None or assignment.full_round:
            return self
        # `prepare` has checked that the problem has samples.
        sizes = cast("FiniteSumObjective", group.objective).sizes
        samples: list[NDArray[np.intp]] = []
        for key, subsets in zip(self.keys, self.subsets, strict=True):
            rng = device_generator(key, Purpose.SAMPLING, assignment.round)
            counts = sizes[subsets].tolist()
            if group.local.steps == 1 and group.local.optimizer is None:
                samples += _draw_samples(rng, counts, group.batch)
            else:
                steps = (_draw_samples(rng, counts, group.batch) for _ in range(group.local.steps))
                samples += map(np.stack, zip(*steps, strict=True))
        return replace(self, samples=samples)

    def samples_of(self, row: int) -> Sequence[NDArray[np.intp]] | None:
        """The minibatch of one device, an array for each of its subsets; None: all samples."""
        load = self.subsets.shape[1]
        return None if self.samples is None else self.samples[row * load : (row + 1) * load]

    def select(self, rows: Sequence[int]) -> "TaskBatch":
        """The batch for the devices in these rows."""
        samples = None
        if self.samples is not None:
            samples = [positions for row in rows for positions in self.samples_of(row) or ()]
        keys = [self.keys[row] for row in rows]
        return TaskBatch(keys, self.tasks[rows], self.subsets[rows], samples)


def coded_gradients(
    group: DeviceGroup, batch: TaskBatch, model: Vectors, objective: Objective | None = None
) -> Vectors:
    """The coded gradient, or pseudo-gradient of local steps, of each device, shape (M, width).

    The bits of a row do not depend on the other rows: each gradient is computed by itself, and
    the code adds gradients in the order of the task's subsets.

    Args:
        group: The group with the gradient code.
        batch: The tasks and samples of M of its devices.
        model: Where the gradients are computed, shape (Q,).
        objective: Replaces the group's objective, for devices with poisoned data.
    """
    if objective is None:
        objective = group.local_objective
    else:
        objective = with_local_steps(objective, group.local)
    if batch.samples is None:
        needed, rows = _distinct_subsets(batch.subsets, group.device_count)
        gradients = objective.gradients(model, needed)
    else:
        rows = np.arange(batch.subsets.size).reshape(batch.subsets.shape)
        sampled = cast("FiniteSumObjective", objective)
        gradients = sampled.sampled_gradients(model, batch.subsets.ravel(), batch.samples)
    return group.coding.encode(gradients, rows, batch.tasks, group.device_count)


def compute_gradients(
    group: DeviceGroup,
    assignment: Assignment,
    batch: TaskBatch,
    states: Sequence[StateVectors],
    objective: Objective | None = None,
) -> list[LocalGradient]:
    """The gradients that each device's estimator uses in a round.

    Args:
        group: As for `coded_gradients`.
        assignment: The part of the round's plan for the group.
        batch: As for `coded_gradients`.
        states: The estimator state of each device in the batch.
        objective: As for `coded_gradients`.
    """
    model, full = assignment.model, assignment.full_round
    if group.mechanism is not None:  # each device has one subset, and uses all its samples
        objective, subsets = objective or group.objective, batch.subsets[:, 0]
        noisy = group.mechanism(objective, model, subsets, batch.keys, assignment.round)
        return [LocalGradient(model, vector) for vector in noisy]
    if group.local.optimizer is not None:
        return _model_changes(group, batch, model, states, objective or group.objective)
    gradients = coded_gradients(group, batch, model, objective)
    at_last_model: Mapping[int, Vectors] = {}
    if group.estimator.uses_last_model and not full:
        at_last_model = _gradients_at_last_model(group, batch, states, objective)
    return [
        LocalGradient(model, gradient, at_last_model.get(row), full)
        for row, gradient in enumerate(gradients)
    ]


def send_change(
    group: DeviceGroup, change: Vectors, state: StateVectors, draws: Draws
) -> tuple[Payload, StateVectors]:
    """The honest message of a device with an optimizer, and its state after sending."""
    residual, state = group.estimator.residual(change, state)
    payload, decoded = group.compressor.compress(residual, draws), np.empty_like(residual)
    payload.write_to(decoded)
    return payload, group.estimator.commit(residual, decoded, state)


def _model_changes(
    group: DeviceGroup,
    batch: TaskBatch,
    model: Vectors,
    states: Sequence[StateVectors],
    objective: Objective,
) -> list[LocalGradient]:
    """x_t − y of each device, where y is its model after the steps of its optimizer."""
    steps, estimator = OptimizerSteps(objective, group.local), cast("DiLoCo", group.estimator)

    def train(row: int) -> LocalGradient:
        own = estimator.first_model(model, states[row])
        state = steps.train(own, batch.subsets[row], batch.samples_of(row), states[row])
        return LocalGradient(model, np.subtract(model, own, out=own), optimizer_state=state)

    return map_rows(train, len(states), objective.threads)


def _gradients_at_last_model(
    group: DeviceGroup,
    batch: TaskBatch,
    states: Sequence[StateVectors],
    objective: Objective | None,
) -> dict[int, Vectors]:
    """By row, the coded gradient of the same samples at the device's last model, if it has one."""
    # Devices whose last model is the same array are computed together.
    rows_by_model: dict[int, list[int]] = {}
    for row, state in enumerate(states):
        if LAST_MODEL in state:
            rows_by_model.setdefault(id(state[LAST_MODEL]), []).append(row)
    gradients: dict[int, Vectors] = {}
    for rows in rows_by_model.values():
        part = batch if len(rows) == len(states) else batch.select(rows)
        model = states[rows[0]][LAST_MODEL]
        gradients |= zip(rows, coded_gradients(group, part, model, objective), strict=True)
    return gradients


def _draw_samples(rng: Generator, sizes: Sequence[int], batch: int) -> list[NDArray[np.intp]]:
    """A minibatch of each subset with these numbers of samples."""
    samples = []
    for size in sizes:
        if batch >= size:
            samples.append(np.arange(size))
        elif batch == 1:  # draws the same number as below, much faster
            samples.append(rng.integers(size, size=1))
        else:
            samples.append(rng.choice(size, batch, replace=False, shuffle=False))
    return samples


def _distinct_subsets(
    subsets: NDArray[np.intp], count: int
) -> tuple[NDArray[np.intp], NDArray[np.intp]]:
    """The distinct subsets of all tasks, and the positions of each task's subsets among them.

    `count` is the number of all subsets.
    """
    if len(subsets) == 1:  # the subsets of one task are distinct
        return subsets[0], np.arange(subsets.size)[None]
    is_needed = np.zeros(count, bool)
    is_needed[subsets] = True
    (distinct,) = is_needed.nonzero()
    return distinct, subsets if len(distinct) == count else np.searchsorted(distinct, subsets)
