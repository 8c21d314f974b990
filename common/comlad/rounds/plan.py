"""The server's state between rounds, and the plan that it broadcasts at the start of a round.

Notation: t is the round, N the number of devices, Q the number of model parameters, and B the
number of buffer values (untrained state, such as batch norm statistics). The training data is split
into N *subsets*. A *task* is a row of the task matrix, which selects the d subsets that a device
trains on.
"""

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.coding import Coding
from comlad.algorithms.estimators import StateVectors, Vector
from comlad.algorithms.optimizers import StepState
from comlad.arrays.patches import BuiltOnRead
from comlad.problems import NO_BUFFERS
from comlad.rounds.buffers import BufferHistory
from comlad.rounds.stages.downlink import SentModel
from comlad.rounds.stages.task_batch import Steps

_Indices = NDArray[np.intp]
_Ids = tuple[int, ...]


class LastAccepted(NamedTuple):
    """Identifies a device's last accepted reply, and thus the state from which it must continue.

    `checksum` is the `fingerprint` of the replicated state after that reply, or the CRC-32 of the
    reply's values if `StateLayout.is_identified_by_reply`.
    """

    next_round: int = 0  # t + 1 if the reply was accepted in round t; 0 if none was accepted yet
    checksum: int = 0


@dataclass(frozen=True, eq=False)
class ServerState:
    """The server's state between two rounds."""

    round: int  # t, the number of closed rounds
    # x_t, with the type of the problem's gradients and shape (Q,).
    model: BuiltOnRead = BuiltOnRead()  # noqa: RUF009 (a descriptor, not a default)
    estimator_states: Mapping[int, StateVectors] = field(default_factory=dict)  # by device id
    last_accepted: Mapping[int, LastAccepted] = field(default_factory=dict)  # empty if stateless
    aggregate: NDArray[np.float64] | None = None  # g_{t−1}, shape (Q,), if a stage needs it
    aggregator_state: Mapping[str, NDArray[np.generic]] = field(default_factory=dict)
    step_state: StepState = field(default_factory=dict)
    sent: SentModel | None = None  # the downlink's state; None unless it is compressed
    buffers: Vector = field(default_factory=lambda: NO_BUFFERS)  # shape (B,)
    discarded: int = 0  # the number of closed rounds that rollbacks have removed from the model
    buffer_history: BufferHistory | None = None  # None if the model has no buffers


@dataclass(frozen=True, slots=True, eq=False)
class Assignment:
    """The part of a round's plan that one device process receives, with one row per device.

    A new field must also be added to the wire format, the audit evidence and the rollback history.
    """

    round: int
    plan_id: int  # 32 random bits that every reply to this plan repeats
    model: Vector  # x_t as it is sent, with the type of the problem's gradients and shape (Q,)
    permutation: _Indices | None  # p_t, shape (N,); None if `subsets` are sent instead
    tasks: _Indices  # T_i, each device's row of the task matrix, shape (rows,)
    subsets: _Indices | None = None  # shape (rows, d)
    common_mask_key: bytes = b""  # the key of the sparsification mask that all devices share
    mask_keys: tuple[bytes, ...] = ()  # the key of each device's own mask
    full_round: bool = False  # devices use all their samples instead of a minibatch
    last_accepted: tuple[LastAccepted, ...] | None = None  # None if devices keep no state
    slots: _Ids | None = None  # each row's position in the process; None if all participate
    steps: Sequence[Steps] | None = None  # None if all devices take all K local steps; not sent
    buffers: Vector = field(default_factory=lambda: NO_BUFFERS)  # shape (B,)
    discarded: int = 0  # as in `ServerState` if `Local.follows_rounds`; otherwise 0
    buffers_id: int = 0  # 0 without buffers, or if the server does not accept `buffer_indices`

    @property
    def kept_rounds(self) -> int:
        """The position of this round in the schedule of the local learning rate."""
        return self.round - self.discarded

    def task_subsets(self, coding: Coding) -> _Indices:
        """The subsets of each device's task, shape (rows, d)."""
        if self.subsets is not None:
            return self.subsets
        assert self.permutation is not None  # one of the two is always sent
        return coding.subsets(self.tasks, self.permutation)

    def mask_key(self, row: int) -> bytes:
        """The key of a device's mask; empty if the server does not choose its coordinates."""
        return self.mask_keys[row] if self.mask_keys else self.common_mask_key

    def starts_fresh(self) -> list[bool]:
        """For each row, whether a stateful device is about to send its first accepted reply."""
        if self.last_accepted is None:
            return [False] * len(self.tasks)
        return [not accepted.next_round for accepted in self.last_accepted]

    def with_steps(self, counts: Sequence[int], full_steps: int) -> Assignment:
        """Fix the number of local steps of each row's device. A count of 0 means `full_steps`."""
        if not any(counts):
            return self
        return replace(self, steps=[range(count or full_steps) for count in counts])


@dataclass(frozen=True, slots=True, eq=False)
class RoundPlan(Assignment):
    """The plan for all N devices; row i belongs to device i."""

    # The ascending ids of the devices that were drawn; None means all. A server may add devices to
    # a short draw, so it reads them from the round's cohort.
    participants: _Ids | None = None
    sent: SentModel | None = None
    buffer_history: BufferHistory | None = None
    checksum: int | None = None  # the `model_checksum` against which devices verify their copy
    omits_identity: bool = False  # the permutation is not sent while it is the identity
    # The permutation that devices were told when they joined. It is not sent again.
    announced_permutation: _Indices | None = None
    # Devices compute the key of each round's shared mask, so no such key is sent.
    omits_mask_keys: bool = False

    def slots_for(self, devices: Sequence[int]) -> tuple[int, ...] | None:
        """The slots of a process's participating devices; None if all of them participate."""
        if self.participants is None:
            return None
        slots = tuple(
            slot for slot, device in enumerate(devices) if _contains(self.participants, device)
        )
        return None if len(slots) == len(devices) else slots

    def assignment_for(self, devices: Sequence[int]) -> Assignment:
        """The part of the plan for the process that runs these devices."""
        slots = self.slots_for(devices)
        rows = list(devices) if slots is None else [devices[slot] for slot in slots]

        values = {name: getattr(self, name) for name in _ASSIGNMENT_FIELDS}
        values["slots"] = slots
        values["tasks"] = self.tasks[rows]
        if self.subsets is not None:
            values["subsets"] = self.subsets[rows]
        if self.mask_keys:
            values["mask_keys"] = tuple(self.mask_keys[row] for row in rows)
        if self.last_accepted is not None:
            values["last_accepted"] = tuple(self.last_accepted[row] for row in rows)
        return Assignment(**values)


_ASSIGNMENT_FIELDS = tuple(assignment_field.name for assignment_field in fields(Assignment))


def _contains(ascending: _Ids, device: int) -> bool:
    position = bisect_left(ascending, device)
    return position < len(ascending) and ascending[position] == device
