"""The state of devices between rounds, and its recovery after a reply that was not accepted.

The estimator state of a device must agree with the server's. If a reply is rejected or late, or its
round is skipped, the server's state does not change, and the device must return to its own state
before that reply. Therefore the server sends each device the round of its last accepted reply, with
a checksum of the state after it, and device processes keep earlier states in a `StateHistory`.
"""

import zlib
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

from numpy.typing import NDArray

from comlad.compression import Payload
from comlad.engine._group import DeviceGroup
from comlad.engine._plan import Assignment, LastAccepted, RoundPlan, ServerState
from comlad.estimators import Estimator, StateVectors, fingerprint


class DeviceState(NamedTuple):
    """The state of one device between rounds.

    Args:
        estimator: The state of its estimator.
        attack: The state of its attack, if it may be Byzantine.
        simulated: Its estimator state as omniscient attackers compute it: they do not know which
            replies are accepted, and assume that all are. None if it is the same as `estimator`.
    """

    estimator: StateVectors
    attack: StateVectors
    simulated: StateVectors | None = None

    def rolled_back(self, estimator: StateVectors) -> "DeviceState":
        """The state after a reply that is not accepted; `estimator` is the one before the reply."""
        simulated = self.estimator if self.simulated is None else self.simulated
        return DeviceState(estimator, self.attack, simulated)


NO_STATE = DeviceState({}, {})

# The states after the latest replies, and those before the last two rounds: the server may send
# round r + 1 before it tells of a checkpoint of round r.
_NEWEST = 3
# The server keeps two. One that names every round would otherwise fill memory and disk.
_MOST_CHECKPOINTS = 4

# By device id; devices without a state are left out.
DeviceStates = Mapping[int, DeviceState]


def states_after_round(
    before: DeviceStates,
    after: DeviceStates,
    server_state: ServerState,
    missing: Collection[int] = (),
) -> DeviceStates:
    """The states of one process's devices after a round, given which replies were accepted.

    Args:
        before: Their states before the round.
        after: Their states after their replies, from `device_messages`.
        server_state: The server's state after the round, with the last accepted replies.
        missing: Devices that did not receive the round, so that their attack state stays, too.
    """
    states = {}
    for device, new in after.items():
        old = before.get(device, NO_STATE)
        states[device] = new
        if new is old:  # it did not take part
            continue
        next_round = server_state.last_accepted.get(device, LastAccepted()).next_round
        if next_round != server_state.round and new.estimator:  # not accepted in this round
            # With Byz-VR-MARINA a device that missed a step starts again without a state.
            states[device] = new.rolled_back(old.estimator if next_round else {})
        if device in missing:
            states[device] = states[device]._replace(attack=old.attack)
    return states


def recover_states(
    estimator: Estimator,
    plan: RoundPlan,
    server_states: Mapping[int, StateVectors],
    states: DeviceStates,
    lost: Collection[int] = (),
) -> DeviceStates:
    """Replace lost estimator states by the server's; returns the states of all devices.

    A state is lost if the device has none although a reply of it was accepted: for example, if an
    in-process run continues a networked one.

    Args:
        estimator: The experiment's.
        plan: The plan of the next round.
        server_states: By device id, the estimator state at the server.
        states: The states of all devices.
        lost: Other devices whose state was lost in a recorded run that is repeated.
    """
    if plan.last_accepted is None:
        return states
    recovered = dict(states)
    participants = plan.participants
    for device in range(len(plan.last_accepted)) if participants is None else participants:
        accepted = plan.last_accepted[device]
        state = states.get(device, NO_STATE)
        if device in lost or (accepted.next_round and not state.estimator):
            from_server = estimator.recover(server_states.get(device, {}), plan.model)
            recovered[device] = state._replace(estimator=from_server)
    return recovered


class _Entry(NamedTuple):
    """The state of a device between two rounds.

    Args:
        state: The state.
        last_accepted: The reply to which the estimator state belongs. None: the device's latest,
            if its checksum is the `fingerprint` of the state.
    """

    state: DeviceState
    last_accepted: LastAccepted | None = None


class StateHistory:
    """The states of a process's devices before their newest rounds and those of checkpoints.

    The server returns to an earlier round if it restarts from a checkpoint.
    """

    def __init__(self) -> None:
        # For each device, by the first round before which it had the state, ascending.
        self._entries: dict[int, dict[int, _Entry]] = {}
        self._latest: dict[int, DeviceState] = {}
        self._next_round = 0
        self._recovered: dict[int, tuple[LastAccepted, StateVectors]] = {}
        self._recovery_rounds: dict[int, int] = {}  # the last one of each device

    def states_before(
        self, assignment: Assignment, group: DeviceGroup
    ) -> tuple[DeviceStates, tuple[int, ...]]:
        """The states from which the devices compute a round, and the slots whose state is lost.

        The states include those simulated for devices of other processes. A lost state must be
        fetched from the server and passed to `recover`.

        Args:
            assignment: The round's.
            group: The devices that take part.
        """
        if assignment.round < self._next_round:
            self._return_to(assignment.round)
        if assignment.last_accepted is None:
            return self._latest, ()
        states, lost = dict(self._latest), []
        for slot, device in enumerate(group.devices):
            accepted = assignment.last_accepted[slot]
            estimator = self._state_after(accepted, device, group.estimator)
            if estimator is None:
                lost.append(slot)
                estimator = {}
            newest = self._latest.get(device, NO_STATE)
            if newest.estimator is not estimator and (newest.estimator or estimator):
                states[device] = newest.rolled_back(estimator)
        return states, tuple(lost)

    def recover(self, device: int, accepted: LastAccepted, state: StateVectors) -> None:
        """Set a lost estimator state; valid as long as `accepted` is the last accepted reply."""
        self._recovered[device] = accepted, state

    def add(
        self,
        assignment: Assignment,
        group: DeviceGroup,
        before: DeviceStates,
        after: DeviceStates,
        checkpoints: Collection[int] = (),
        *,
        payloads: Sequence[Payload | None] = (),
    ) -> None:
        """Add the latest round, and drop states that are no longer needed.

        Args:
            assignment: The round's.
            group: The devices that took part.
            before: The states from `states_before`.
            after: The states after the replies.
            checkpoints: The rounds from which the server can resume, as it has told.
            payloads: The replies, by slot; needed if the devices have an optimizer.
        """
        checkpoints, replies = sorted(checkpoints)[-_MOST_CHECKPOINTS:], {}
        if group.local.optimizer is not None:
            replies = {
                device: LastAccepted(assignment.round + 1, zlib.crc32(payload.value_bytes))
                for device, payload in zip(group.devices, payloads, strict=True)
                if payload is not None
            }
        accepted = dict(zip(group.devices, assignment.last_accepted or (), strict=False))
        for device in after if assignment.slots is None else group.devices:
            old, state = before.get(device, NO_STATE), after.get(device, NO_STATE)
            if state is old and device not in accepted:
                continue
            entries = self._entries.setdefault(device, {})
            entries[next(reversed(entries), 0)] = _Entry(old, accepted.get(device))
            entries[assignment.round + 1] = _Entry(state, replies.get(device))
            needed = set(list(entries)[-_NEWEST:])
            for round in checkpoints:
                needed.add(max((first for first in entries if first <= round), default=0))
            self._entries[device] = {first: e for first, e in entries.items() if first in needed}
        self._latest, self._next_round = dict(after), assignment.round + 1
        self._recovery_rounds |= dict.fromkeys(self._recovered, assignment.round)
        self._recovered.clear()  # they are in `before`

    def to_json(self, name_of: Callable[[NDArray[Any]], str]) -> dict[str, Any]:
        """The history after `add` as a JSON object, with names in place of its vectors."""

        def named(state: DeviceState) -> list[Any]:
            return [part and {key: name_of(part[key]) for key in part} for part in state]

        return {
            "next_round": self._next_round,
            "recovery_rounds": [*self._recovery_rounds.items()],
            "latest": [(device, named(state)) for device, state in self._latest.items()],
            "entries": [
                (device, first, named(entry.state), entry.last_accepted)
                for device, entries in self._entries.items()
                for first, entry in entries.items()
            ],
        }

    @classmethod
    def from_json(
        cls, table: Mapping[str, Any], read: Callable[[str], NDArray[Any]]
    ) -> "StateHistory":
        """The history that `to_json` wrote; `read` returns the vector of a name."""
        shared: dict[str, Any] = {}  # `states_before` compares states by their identity

        def state(parts: list[Any]) -> DeviceState:
            for part in parts:
                shared.setdefault(repr(part), part and {key: read(part[key]) for key in part})
            return DeviceState(*(shared[repr(part)] for part in parts))

        history = cls()
        history._next_round = table["next_round"]
        history._recovery_rounds = dict(table["recovery_rounds"])
        history._latest = {device: state(parts) for device, parts in table["latest"]}
        for device, first, parts, accepted in table["entries"]:
            entry = _Entry(state(parts), accepted and LastAccepted(*accepted))
            history._entries.setdefault(device, {})[first] = entry
        return history

    def _return_to(self, round: int) -> None:
        """Drop the states after a round, which the server repeats.

        It must also repeat, and record, the recovery of a state in such a round.
        """
        for device, entries in self._entries.items():
            if self._recovery_rounds.get(device, -1) >= round:
                entries.clear()
            while entries and next(reversed(entries)) > round:
                entries.popitem()
            self._latest[device] = next(reversed(entries.values())).state if entries else NO_STATE
        self._next_round = round

    def _state_after(
        self, accepted: LastAccepted, device: int, estimator: Estimator
    ) -> StateVectors | None:
        """The estimator state after the last accepted reply, checked by checksum; None if lost."""
        if not accepted.next_round:
            return {}
        for next_round, entry in reversed(self._entries.get(device, {}).items()):
            state = entry.state.estimator
            if entry.last_accepted is None:
                is_wanted = next_round == accepted.next_round
            elif (is_wanted := entry.last_accepted == accepted) and not estimator.replicated:
                return state
            if is_wanted and fingerprint(state, estimator.replicated) == accepted.checksum:
                return state
        reply, state = self._recovered.get(device, (None, {}))
        return state if reply == accepted else None
