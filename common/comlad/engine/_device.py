"""One round on the device side: gradients, estimator, attack, compression.

A slot is the position of a device in its process's group. Its task names the subsets of the data
whose gradients `compute_gradients` combines into one vector. The estimator turns that into the
vector to compress, such as a momentum; the default estimator passes it on as it is.
"""

from collections.abc import Iterable
from functools import partial
from typing import cast

import numpy as np
from numpy.typing import NDArray

from comlad.compression import DataIndependentSparsifier, Draws, Payload
from comlad.engine._byzantine import Vector, apply_attack
from comlad.engine._gradients import TaskBatch, compute_gradients, send_change
from comlad.engine._group import DeviceGroup
from comlad.engine._plan import Assignment, compressors_for
from comlad.engine._states import NO_STATE, DeviceState, DeviceStates
from comlad.estimators import LocalGradient, StateVectors, learns_from_messages
from comlad.problems import PartialObjective


# If the model diverges, gradients overflow; the server rejects payloads that are not finite.
@np.errstate(over="ignore", invalid="ignore")
def device_messages(
    group: DeviceGroup, assignment: Assignment, states: DeviceStates
) -> tuple[list[Payload | None], DeviceStates]:
    """Compute the payload of each device, by slot, and the states of the devices after sending.

    A payload is a compressed vector with its bytes, or None if a device sends no reply. It does not
    depend on the other devices of the group. A device whose reply is not accepted returns to its
    estimator state in `states`.
    """
    subsets, draws = assignment.task_subsets(group.coding), group.draws(assignment)
    estimator = group.estimator
    # A shortcut for large models, unless devices share subsets and so their whole gradients.
    devices, load = subsets.shape
    if group.computes_only_kept and (devices == 1 or load == 1):
        return [
            _kept_only(group, assignment, i, own, draws[i]) for i, own in enumerate(subsets)
        ], states
    batch = TaskBatch(group.keys, assignment.tasks, subsets).with_samples(group, assignment)
    before = [states.get(device, NO_STATE).estimator for device in group.devices]
    updates = map(estimator.update, _gradients(group, assignment, batch, before), before)
    if group.local.optimizer is not None:
        return _after_training(group, assignment, batch, updates, states)
    honest, updated = zip(*updates, strict=True)
    # `simulated` are the states that an omniscient attacker keeps of honest devices.
    attacked, attack_states, simulated = apply_attack(group, assignment, batch, honest, states)

    compressors = compressors_for(estimator, group.compressor, assignment)
    payloads, learns = list[Payload | None](), learns_from_messages(estimator)
    after = {**states, **{i: DeviceState({}, {}, state) for i, state in simulated.items()}}
    for slot, device in enumerate(group.devices):
        sent, state, residual = attacked[slot], updated[slot], None
        if isinstance(sent, np.ndarray):  # else an attack made the payload, or sends none
            residual, state = estimator.residual(sent, state)
            sent = compressors[slot].compress(residual, draws[slot])
        payloads.append(sent)
        if learns and sent is not None:
            decoded = np.empty(len(honest[slot]), group.dtype)  # as the server will have it
            sent.write_to(decoded)
            state = estimator.commit(decoded if residual is None else residual, decoded, state)
        if state or device in attack_states or device in after:
            after[device] = DeviceState(state, attack_states.get(device, {}), simulated.get(device))
    return payloads, after


def _after_training(
    group: DeviceGroup,
    assignment: Assignment,
    batch: TaskBatch,
    updates: Iterable[tuple[Vector, StateVectors]],
    states: DeviceStates,
) -> tuple[list[Payload | None], DeviceStates]:
    """The results of `device_messages` for devices with an optimizer.

    The state of a Byzantine device follows its honest message. Else the attack would enter its own
    model, and a reversed vector would be reversed again in the next round.
    """
    honest, updated = zip(*updates, strict=True)
    sent = list(map(partial(send_change, group), honest, updated, group.draws(assignment)))
    own = [payload for payload, _ in sent]
    attacked, attack_states, simulated = apply_attack(
        group, assignment, batch, honest, states, compressed=own
    )
    after = {**states, **{i: DeviceState({}, {}, state) for i, state in simulated.items()}}
    payloads, draws = list[Payload | None](), group.draws(assignment)  # from their start
    for slot, device in enumerate(group.devices):
        message, (payload, state) = attacked[slot], sent[slot]
        if message is honest[slot]:
            message = payload
        elif isinstance(message, np.ndarray):
            message = group.compressor.compress(message, draws[slot])
        payloads.append(message)
        after[device] = DeviceState(state, attack_states.get(device, {}), simulated.get(device))
    return payloads, after


def device_gradient(
    group: DeviceGroup, assignment: Assignment, state: StateVectors
) -> LocalGradient:
    """Compute the honest gradients of a group's only device, which has this estimator state."""
    batch = TaskBatch(group.keys, assignment.tasks, assignment.task_subsets(group.coding))
    return compute_gradients(group, assignment, batch.with_samples(group, assignment), [state])[0]


def _gradients(
    group: DeviceGroup, assignment: Assignment, batch: TaskBatch, states: list[StateVectors]
) -> list[LocalGradient]:
    """The gradients of each device, on poisoned data if that is its attack."""
    # Not isinstance with a Protocol, which is too slow for every round.
    poisoned = getattr(group.attack, "poisoned", None)
    if poisoned is None or not (byzantine := group.byzantine(assignment.round)):
        return compute_gradients(group, assignment, batch, states)
    gradients: dict[int, LocalGradient] = {}
    for devices, objective in (
        ({*group.devices} - byzantine, None),
        (byzantine, poisoned(group.objective)),
    ):
        if slots := [slot for slot, device in enumerate(group.devices) if device in devices]:
            own = [states[slot] for slot in slots]
            computed = compute_gradients(group, assignment, batch.select(slots), own, objective)
            gradients |= zip(slots, computed, strict=True)
    return [gradients[slot] for slot in range(len(states))]


def _kept_only(
    group: DeviceGroup, assignment: Assignment, slot: int, subsets: NDArray[np.intp], draws: Draws
) -> Payload:
    """The same payload from the kept coordinates alone; several times as fast if 1 % is kept."""
    objective = cast("PartialObjective", group.local_objective)
    sparsifier = cast("DataIndependentSparsifier", group.compressor)
    dimension = len(assignment.model)
    kept = sparsifier.draw_indices(dimension, draws)
    gradients = objective.gradients_at(assignment.model, subsets, kept)
    rows, task = np.arange(len(subsets))[None], assignment.tasks[slot : slot + 1]
    (values,) = group.coding.encode(gradients, rows, task, group.device_count)
    if group.devices[slot] in group.byzantine(assignment.round):
        values = group.attack_factor * values
    return sparsifier.compress_kept(dimension, kept, values, draws)
