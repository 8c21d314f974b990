"""Attacks of a group's Byzantine devices, and honest devices simulated for omniscient attacks."""

from collections.abc import Sequence
from contextlib import suppress
from functools import cache, partial
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from comlad.attacks import Attack, HonestVectors, StatefulAttack, View
from comlad.compression import Draws, Payload, matches_its_bytes
from comlad.engine._gradients import TaskBatch, compute_gradients, send_change
from comlad.engine._group import DeviceGroup
from comlad.engine._plan import Assignment, compressors_for, draw_tasks
from comlad.engine._states import NO_STATE, DeviceStates
from comlad.errors import AttackError, ComladError, ConfigError, MessageError, describe_exception
from comlad.estimators import StateVectors, keeps_device_state
from comlad.rng import Purpose, device_generator

Vector = NDArray[Any]
# A vector that is still to be compressed, a payload that is sent as it is, or None for no reply.
Message = Vector | Payload | None


def apply_attack(
    group: DeviceGroup,
    assignment: Assignment,
    batch: TaskBatch,
    honest: Sequence[Vector],
    states: DeviceStates,
    *,
    compressed: Sequence[Payload] = (),
) -> tuple[list[Message], dict[int, StateVectors], dict[int, StateVectors]]:
    """Replace the vectors of a group's Byzantine devices by the messages of its attack.

    Args:
        group: The devices.
        assignment: The part of the round's plan for them.
        batch: Their tasks.
        honest: By slot, the vector that each device would send if it were honest, shape (width,).
        states: The states before the round.
        compressed: By slot, the honest messages of devices with an optimizer. Omniscient attacks
            get these in place of the vectors, most of which the rule never sees.

    Returns:
        The message of each slot; and by device id the new attack states, and the new estimator
        states of honest devices as an omniscient attacker simulates them.
    """
    messages: list[Message] = [*honest]
    attack, byzantine = group.attack, group.byzantine(assignment.round)
    if attack is None:
        return messages, {}, {}
    # A device that is Byzantine in other rounds updates its attack state in every round.
    involved = group.ever_byzantine() if group.attack_has_state else byzantine
    slots = [slot for slot, device in enumerate(group.devices) if device in involved]
    if group.attack_factor is not None:
        for slot in slots:
            messages[slot] = group.attack_factor * honest[slot]
        return messages, {}, {}
    own = compressed or honest
    simulate = cache(partial(_simulate_honest_devices, group, assignment, own, states))
    simulated = simulate()[1] if _must_simulate_every_round(group) else {}
    honest_vectors, attack_states = HonestVectors(lambda: simulate()[0]), {}
    permutation = assignment.permutation
    if permutation is None and (secrets := group.secrets) is not None:
        _, permutation = draw_tasks(
            group.coding, group.device_count, secrets.seed, assignment.round
        )
    compressors = compressors_for(group.estimator, group.compressor, assignment)

    def compress(slot: int, vector: Vector) -> Payload:
        rng = partial(device_generator, group.keys[slot], Purpose.COMPRESSION, assignment.round)
        return compressors[slot].compress(vector.copy(), Draws(rng, assignment.mask_key(slot)))

    for slot in slots:
        device = group.devices[slot]
        view = View(
            honest=honest[slot],
            round=assignment.round,
            device=device,
            device_count=group.device_count,
            task=int(assignment.tasks[slot]),
            subsets=batch.subsets[slot],
            model=assignment.model,
            permutation=permutation,
            objective=group.local_objective,
            load_objective=lambda: group.with_all_data.local_objective,
            coding=group.coding,
            compressor=compressors[slot],
            compress=partial(compress, slot),
            generator=partial(device_generator, group.keys[slot], Purpose.ATTACK, assignment.round),
            honest_vectors=honest_vectors,
            state=states.get(device, NO_STATE).attack,
            samples=batch.samples_of(slot),
            participants=None if group.secrets is None else group.secrets.devices.participants,
        )
        try:
            if device in byzantine:
                messages[slot] = _attack_message(attack, view, assignment.mask_key(slot))
            if group.attack_has_state:
                attack_states[device] = cast("StatefulAttack", attack).next_state(view)
        except ComladError:
            raise
        except Exception as error:
            raise AttackError(device, describe_exception(error)) from error
    return messages, attack_states, simulated


def _attack_message(attack: Attack, view: View, mask_key: bytes) -> Message:
    message = attack(view)
    if message is None:
        return None
    if isinstance(message, Payload):
        with suppress(MessageError):  # an attack may send what the server rejects
            if not matches_its_bytes(message, view.compressor, len(view.honest), mask_key):
                reason = f"{attack!r} returned a payload with other numbers than its bytes"
                raise AttackError(view.device, f"{reason}: must be the same, as from view.compress")
        return message
    vector = np.array(message, view.honest.dtype)  # a copy: the attack may use its array again
    if vector.shape != view.honest.shape:
        reason = f"{attack!r} returned shape {vector.shape}: must be {view.honest.shape}"
        raise AttackError(view.device, reason)
    return vector


def _simulate_honest_devices(
    group: DeviceGroup,
    assignment: Assignment,
    own: Sequence[Vector | Payload],
    states: DeviceStates,
) -> tuple[Vector, dict[int, StateVectors]]:
    """Compute every honest device's vector, as an omniscient attacker does.

    The attacker repeats the computation of devices in other processes, with their random keys and
    simulated estimator states, as if every reply were accepted. A device of its own group is
    simulated only if its real state differs, because a reply of it was not accepted.

    Args:
        group: The attacker's devices; needs `secrets`.
        assignment: The part of the round's plan for the group.
        own: By slot, the vector that each device of the group would send if it were honest, shape
            (width,); with an optimizer its message.
        states: By device id: the states of the group's devices, and the simulated ones of others.

    Returns:
        The vectors of the honest devices in the order of their ids, shape (H, width), and the
        new simulated estimator states by device id.
    """
    if (secrets := group.secrets) is None:
        raise ConfigError(
            "[attack]: uses the vectors of all honest devices; give comlad-byzantine "
            "--experiment FILE, which says what they compute"
        )
    if keeps_device_state(group.estimator) and not _must_simulate_every_round(group):
        raise ConfigError(
            "[attack]: uses view.honest_vectors; its class must have uses_honest_vectors = True, "
            "so that the honest devices' [estimator] is simulated in every round"
        )
    vectors = {
        device: vector
        for device, vector in zip(group.devices, own, strict=True)
        if states.get(device, NO_STATE).simulated is None
    }
    # If Byzantine devices are redrawn, any device may be honest in some round.
    known = vectors.keys() | (secrets.always_byzantine or frozenset())
    participants = secrets.participants(assignment.round)
    simulated = [device for device in participants if device not in known]
    new_states = {}
    if simulated:
        group = group.with_all_data
        tasks, permutation = draw_tasks(
            group.coding, group.device_count, secrets.seed, assignment.round
        )
        if assignment.permutation is not None:  # audits may have reassigned subsets
            permutation = assignment.permutation
        tasks, keys = tasks[simulated], [secrets.keys[device] for device in simulated]
        batch = TaskBatch(keys, tasks, group.coding.subsets(tasks, permutation))
        batch = batch.with_samples(group, assignment)
        old_states = [states.get(device, NO_STATE).simulated or {} for device in simulated]
        gradients = compute_gradients(group, assignment, batch, old_states)
        for device, gradient, state in zip(simulated, gradients, old_states, strict=True):
            updated = vectors[device], new_states[device] = group.estimator.update(gradient, state)
            if group.local.optimizer is not None:
                key = secrets.keys[device]
                rng = partial(device_generator, key, Purpose.COMPRESSION, assignment.round)
                draws = Draws(rng, assignment.common_mask_key)
                vectors[device], new_states[device] = send_change(group, *updated, draws)
    byzantine = secrets.byzantine(assignment.round)
    honest = [device for device in participants if device not in byzantine]
    if group.local.optimizer is None:
        return np.array([vectors[device] for device in honest]), new_states
    decoded = np.empty((len(honest), len(assignment.model)), group.dtype)
    for row, device in zip(decoded, honest, strict=True):
        cast("Payload", vectors[device]).write_to(row)
    return decoded, new_states


def _must_simulate_every_round(group: DeviceGroup) -> bool:
    """Whether honest devices must be simulated in every round, to update their simulated states."""
    # Not isinstance with a Protocol, which is too slow for every round.
    omniscient: bool = getattr(group.attack, "uses_honest_vectors", False)
    return omniscient and group.secrets is not None and keeps_device_state(group.estimator)
