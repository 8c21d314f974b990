"""Drive a process's `KeptStates` through rounds, with numbers in place of trained states."""

import zlib
from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Literal

import numpy as np

from comlad.algorithms.compression import Payload
from comlad.algorithms.estimators import StateVectors, fingerprint
from comlad.rounds.device import DeviceGroup
from comlad.rounds.plan import Assignment, LastAccepted
from comlad.rounds.states import DeviceState, DeviceStates
from comlad.v1 import training_pb2 as pb
from comlad.wire.arrays import encode_dataset
from comlad.wire.welcome import Welcome, decode_welcome
from comlad_device.storage.kept_states import KeptStates
from comlad_server.network.connections.welcome import encode_welcome
from support.samples import dense_payload, first_plan, small

DEVICES = (3, 1)
RUN_ID = "a" * 32


def vectors(number: float) -> StateVectors:
    return {"estimate": np.array([float(number)])}


def number_in(state: StateVectors) -> float | None:
    return float(state["estimate"][0]) if state else None


class Run:
    """The server's messages to the process of `DEVICES`. The arguments are those of `small`."""

    def __init__(self, *assignments: str) -> None:
        self._assignments = assignments

    @cached_property
    def _start(self) -> tuple[Welcome, DeviceGroup, Assignment]:
        prepared = small(*self._assignments)
        digest = encode_dataset(prepared.data.train).digest()
        data = encode_welcome(prepared, DEVICES, digest, run_id=RUN_ID)
        welcome = decode_welcome(pb.TrainResponse.FromString(data).welcome, DEVICES)
        group = prepared.device_group().select_slots(DEVICES)
        return welcome, group, first_plan(prepared).assignment_for(DEVICES)

    @property
    def welcome(self) -> Welcome:
        return self._start[0]

    @property
    def group(self) -> DeviceGroup:
        return self._start[1]

    def start(
        self, option: Path | Literal["auto"] | None, *, may_defer: bool = False
    ) -> KeptStates:
        """Start a process, and let it join the run."""
        states = KeptStates(option, may_defer=may_defer)
        states.begin_run(self.welcome)
        states.load(self.welcome, self.group, signature="")
        return states

    def assignment(
        self, round: int, accepted: Sequence[LastAccepted], slots: tuple[int, ...] | None = None
    ) -> Assignment:
        return replace(self._start[2], round=round, last_accepted=tuple(accepted), slots=slots)

    def accepted(self, round: int, number: float) -> LastAccepted:
        """The server's record of a reply to this round, which has left the state `number`."""
        layout = self.group.method.state
        if layout.is_identified_by_reply:
            return LastAccepted(round + 1, zlib.crc32(_payload(number).value_bytes))
        return LastAccepted(
            round + 1, fingerprint(vectors(number), layout.estimator.replicated) or 0
        )

    def states_before(
        self, states: KeptStates, assignment: Assignment
    ) -> tuple[DeviceStates, list[int]]:
        """The states from which a round starts, and the devices whose state is lost."""
        group = self.group.select_slots(assignment.slots)
        before, lost = states.history.states_before(assignment, group.devices, group.method.state)
        return before, [group.devices[slot] for slot in lost]

    def reply(self, states: KeptStates, assignment: Assignment, numbers: Sequence[float]) -> None:
        """Give each participant a number as its state. Its attack's state is the negative."""
        group = self.group.select_slots(assignment.slots)
        before, _ = self.states_before(states, assignment)
        after = dict(before)
        for device, number in zip(group.devices, numbers, strict=True):
            after[device] = DeviceState(vectors(number), attack=vectors(-number))
        states.add(assignment, group, before, after, [_payload(number) for number in numbers])

    def after_accepted_rounds(self, count: int) -> Assignment:
        """The round that follows `train(states, range(count))`."""
        last = self.accepted(count - 1, count - 1) if count else LastAccepted()
        return self.assignment(count, [last] * len(DEVICES))

    def train(self, states: KeptStates, rounds: range) -> None:
        """Reply to rounds, all of which are accepted. The state after a round is its number."""
        for round in rounds:
            self.reply(states, self.after_accepted_rounds(round), [round] * len(DEVICES))

    def can_continue(self, states: KeptStates, round: int) -> bool:
        """Return True if a process has the states that `train` has left before this round."""
        before, lost = self.states_before(states, self.after_accepted_rounds(round))
        return not lost and all(number_in(before[each].estimator) == round - 1 for each in DEVICES)


def _payload(number: float) -> Payload:
    return dense_payload(np.array([float(number)]))


# The server identifies a state by its checksum, only by its round, or by the reply's checksum.
EF21 = Run('estimator={kind="ef21"}', 'compressor={kind="top-k", keep=2}')
MOMENTUM = Run('estimator={kind="momentum"}')
OPTIMIZER = Run('local.optimizer={kind="sgd", learning_rate=0.01, momentum=0.5}')
