"""The plan of a round: what the server decides, and what it sends to each device process."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import repeat
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.coding import Coding
from comlad.compression import Compressor, RoundRobin, chain_stages, mask_scope
from comlad.engine._downlink import SentModel, model_checksum
from comlad.estimators import Estimator, StateVectors, keeps_device_state
from comlad.experiment import Prepared, read_start, uncompressed
from comlad.rng import Stream, run_generator
from comlad.steps import StepState

MASK_KEY_BYTES = 16
# Rounds between two checksums of w, each of which takes longer than to decode a sparse update.
_CHECKSUM_EVERY = 16


class LastAccepted(NamedTuple):
    """The last accepted reply of a device; `LastAccepted()` if there is none yet.

    Args:
        next_round: t + 1 if it was accepted in round t; 0 if there is none.
        checksum: `fingerprint` of the server's estimator state after that reply; the device
            compares it with its own. With [local] optimizer the CRC-32 of the reply's values, since
            the device's disk may have a state that another run has left after the same round.
    """

    next_round: int = 0
    checksum: int = 0


@dataclass(frozen=True, slots=True, eq=False)
class ServerState:
    """The server's state between two rounds.

    Args:
        round: t, the number of closed rounds.
        model: x_t, of the type of the problem's gradients, shape (Q,).
        estimator_states: By device id, the estimator state kept at the server, such as g_i of
            Byz-DM21.
        last_accepted: By device id; empty if the estimator is stateless.
        aggregate: g_{t−1}, the last aggregate, shape (Q,); None before the first round, and
            if neither the rule nor the estimator uses it.
        decoder_state: What the decoder of a gradient code (DRACO) keeps between rounds, such as
            suspected devices.
        step_state: What the step keeps between rounds, such as its momentum.
        samples: By device id, the first number of samples that it stated, or the size of its subset
            of the server's data; empty unless vectors are weighted by them.
        sent: w_t, the model of the devices; None without [downlink] bits.
    """

    round: int
    model: NDArray[Any]
    estimator_states: Mapping[int, StateVectors] = field(default_factory=dict)
    last_accepted: Mapping[int, LastAccepted] = field(default_factory=dict)
    aggregate: NDArray[np.float64] | None = None
    decoder_state: Mapping[str, NDArray[np.generic]] = field(default_factory=dict)
    step_state: StepState = field(default_factory=dict)
    samples: Mapping[int, int] = field(default_factory=dict)
    sent: SentModel | None = None


@dataclass(frozen=True, slots=True, eq=False)
class _Plan:
    """The contents of a round's broadcast to some devices, with a row for each device.

    Args:
        round: t.
        plan_id: 32 random bits that every reply to this plan repeats.
        model: x_t as it is sent, of the type of the problem's gradients, shape (Q,).
        permutation: p_t, shape (N,); None if each device is sent its own subsets instead.
        tasks: T_i, each device's row of the task matrix, shape (rows,).
        subsets: The d subsets of each task, shape (rows, d); None if p_t is sent.
        common_mask_key: Random key of the sparsification mask that all devices share; empty if
            there is none.
        mask_keys: For each row the random key of the device's own mask; empty if the server
            chooses none.
        full_round: Whether devices use all their samples instead of a minibatch, as in some
            rounds of Byz-VR-MARINA.
        last_accepted: For each row the device's last accepted reply, from whose state it
            continues; None if devices keep no estimator state.
    """

    round: int
    plan_id: int
    model: NDArray[Any]
    permutation: NDArray[np.intp] | None
    tasks: NDArray[np.intp]
    subsets: NDArray[np.intp] | None = None
    common_mask_key: bytes = b""
    mask_keys: tuple[bytes, ...] = ()
    full_round: bool = False
    last_accepted: tuple[LastAccepted, ...] | None = None

    def task_subsets(self, coding: Coding) -> NDArray[np.intp]:
        """The subsets of each device's task, shape (rows, d)."""
        if self.subsets is not None:
            return self.subsets
        assert self.permutation is not None  # one of them is always sent
        return coding.subsets(self.tasks, self.permutation)

    def mask_key(self, row: int) -> bytes:
        """The random key of a device's mask; empty if the server chooses none."""
        return self.mask_keys[row] if self.mask_keys else self.common_mask_key


@dataclass(frozen=True, slots=True, eq=False)
class Assignment(_Plan):
    """The part of a round's plan that one process is sent.

    Args:
        slots: The slots of the devices that take part, with a row for each; None: all, so that row
            i is that of slot i.
    """

    slots: tuple[int, ...] | None = None


@dataclass(frozen=True, slots=True, eq=False)
class RoundPlan(_Plan):
    """The server's decisions for all N devices in a round; row i is device i.

    Args:
        participants: The ids of the devices that take part, ascending; None: all.
        sent: The model with its id and its latest updates; None without [downlink] bits.
        checksum: The `model_checksum` with which devices compare their copy; None: they do not.
    """

    participants: tuple[int, ...] | None = None
    sent: SentModel | None = None
    checksum: int | None = None

    def slots_for(self, devices: Sequence[int]) -> tuple[int, ...] | None:
        """Which of a process's devices take part, by slot; None: all."""
        if self.participants is None:
            return None
        slots = _slots_of(self.participants, tuple(devices))
        return None if len(slots) == len(devices) else slots

    def assignment_for(self, devices: Sequence[int]) -> Assignment:
        """The part of the plan for the process of these devices."""
        slots, accepted = self.slots_for(devices), self.last_accepted
        rows = list(devices) if slots is None else [devices[slot] for slot in slots]
        return Assignment(
            round=self.round,
            plan_id=self.plan_id,
            model=self.model,
            permutation=self.permutation,
            tasks=self.tasks[rows],
            subsets=None if self.subsets is None else self.subsets[rows],
            common_mask_key=self.common_mask_key,
            mask_keys=tuple(self.mask_keys[row] for row in rows) if self.mask_keys else (),
            full_round=self.full_round,
            last_accepted=None if accepted is None else tuple(accepted[row] for row in rows),
            slots=slots,
        )


@lru_cache(maxsize=2**6)  # asked for several times a round
def _slots_of(participants: tuple[int, ...], devices: tuple[int, ...]) -> tuple[int, ...]:
    chosen = frozenset(participants)
    return tuple([slot for slot, device in enumerate(devices) if device in chosen])


def initial_state(prepared: Prepared) -> ServerState:
    """The server's state before the first round."""
    experiment, objective = prepared.experiment, prepared.objective
    if experiment.start_from is None:
        model = objective.initial(run_generator(experiment.seed, Stream.INITIAL))
    else:
        model = read_start(experiment.start_from, objective.dimension, objective.dtype)
    model = model.astype(objective.dtype, copy=False)
    # A copy, since either may be changed in place.
    sent = None if experiment.downlink.bits is None else SentModel.first(model.copy())
    return ServerState(0, model, sent=sent, samples=prepared.samples if prepared.data.train else {})


def plan_round(
    prepared: Prepared,
    state: ServerState,
    participants: tuple[int, ...] | None = None,
    out: Collection[int] = (),
) -> RoundPlan:
    """Plan round t = `state.round`; the random draws depend on the seed and t alone.

    Args:
        prepared: The experiment.
        state: The server's state before the round.
        participants: The ids of the devices that take part, ascending; None: all.
        out: The ids of the devices that were out of the run in the round before.
    """
    experiment = prepared.experiment
    devices, scope = experiment.devices.count, mask_scope(experiment.compressor)
    rng = run_generator(experiment.seed, Stream.PLAN, state.round)
    # The order of the draws is part of the result; `draw_tasks` repeats the first one alone.
    tasks, permutation = experiment.coding.draw(devices, rng)
    if out and experiment.reassigns_subsets:
        permutation = _reassigned(devices, out, prepared.data.copies, state.round)
    plan_id = int(rng.integers(2**32))
    common_mask_key = rng.bytes(MASK_KEY_BYTES) if scope == "round" else b""
    if common_mask_key and isinstance(first := chain_stages(experiment.compressor)[0], RoundRobin):
        common_mask_key = first.mask_key(experiment.seed, state.round)
    mask_keys = split_keys(rng.bytes(devices * MASK_KEY_BYTES)) if scope == "device" else ()
    accepted, last_accepted = state.last_accepted, None
    if keeps_device_state(experiment.estimator):
        last_accepted = tuple(map(accepted.get, range(devices), repeat(LastAccepted())))
    chance = experiment.estimator.full_round_probability
    subsets_only = experiment.downlink.permutation == "own"
    sent, checksum = state.sent, None
    # An audit would take a device with another model for a Byzantine one.
    if sent is not None and (state.round % _CHECKSUM_EVERY == 1 or experiment.audit is not None):
        checksum = model_checksum(sent.model)
    return RoundPlan(
        round=state.round,
        plan_id=plan_id,
        model=_model_as_sent(prepared, state.model) if sent is None else sent.model,
        permutation=None if subsets_only else permutation,
        tasks=tasks,
        subsets=experiment.coding.subsets(tasks, permutation) if subsets_only else None,
        common_mask_key=common_mask_key,
        mask_keys=mask_keys,
        # Gradient differences need a full round to start from.
        full_round=chance > 0 and (not accepted or bool(rng.random() < chance)),
        last_accepted=last_accepted,
        participants=participants,
        sent=sent,
        checksum=checksum,
    )


def draw_tasks(
    coding: Coding, devices: int, seed: int, round: int
) -> tuple[NDArray[np.intp], NDArray[np.intp]]:
    """T and p_t of a round as `plan_round` draws them, both of shape (N,)."""
    return coding.draw(devices, run_generator(seed, Stream.PLAN, round))


def compressors_for(
    estimator: Estimator, compressor: Compressor, plan: RoundPlan | Assignment
) -> list[Compressor]:
    """The compressor of each row of a plan: the experiment's, or `Identity` if uncompressed."""
    later, first = (
        uncompressed(compressor)
        if estimator.sends_uncompressed(plan.full_round, is_first)
        else compressor
        for is_first in (False, True)
    )
    if plan.last_accepted is None:
        return [later] * len(plan.tasks)
    return [later if accepted.next_round else first for accepted in plan.last_accepted]


def split_keys(data: bytes) -> tuple[bytes, ...]:
    """The mask keys that follow each other in these bytes."""
    return tuple(
        data[start : start + MASK_KEY_BYTES] for start in range(0, len(data), MASK_KEY_BYTES)
    )


def _reassigned(
    devices: int, out: Collection[int], copies: Collection[int], round: int
) -> NDArray[np.intp]:
    """The subset of each device, if the others take turns at those of the devices that are out.

    Each subset is left out equally often. In turns and not at random, which a momentum evens out.
    Subsets that are `copies` need no substitute.
    """
    needed = sorted(set(range(devices)).difference(copies))
    vacant, subsets = set(out).intersection(needed), np.arange(devices)
    left_out = {needed[(round * len(vacant) + i) % len(needed)] for i in range(len(vacant))}
    substitutes, taken = sorted(left_out - vacant), sorted(vacant - left_out)
    subsets[substitutes], subsets[taken] = taken, substitutes
    return subsets


def _model_as_sent(prepared: Prepared, model: NDArray[np.float64]) -> NDArray[Any]:
    """x_t, rounded to the type in which it is sent; values beyond its range become the largest."""
    kind = prepared.experiment.downlink.dtype
    if kind is None or model.dtype == kind:
        return model
    largest = float(np.finfo(kind).max)
    return model.clip(-largest, largest).astype(kind).astype(model.dtype)
