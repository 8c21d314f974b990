"""Keep per-device state consistent between the server and the devices.

If a reply is rejected or late, or its round is skipped, the server's state does not change, and the
device must return to its state before that reply. The server therefore tells each device the round
of its last accepted reply, with a checksum. Device processes keep earlier states in a
`StateHistory`.
"""

import zlib
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

from numpy.typing import NDArray

from comlad.algorithms.compression import Payload
from comlad.algorithms.estimators import Estimator, StateVectors, fingerprint
from comlad.rounds.plan import Assignment, LastAccepted, ServerState
from comlad.rounds.stages.method import StateLayout


class DeviceState(NamedTuple):
    """The state of one device between rounds.

    `estimator` includes the state of the optimizer or script. `simulated` is the same state as
    omniscient attackers compute it, assuming that every reply was accepted; None if they are equal.
    """

    estimator: StateVectors
    attack: StateVectors
    simulated: StateVectors | None = None

    @property
    def as_simulated(self) -> StateVectors:
        return self.estimator if self.simulated is None else self.simulated

    def rolled_back(self, estimator: StateVectors) -> DeviceState:
        """The state after a reply that was not accepted, given the estimator state before it."""
        return DeviceState(estimator, self.attack, self.as_simulated)

    def converted(self, convert: Callable[[StateVectors], StateVectors]) -> DeviceState:
        """The state after a function has been applied to each of its parts."""
        simulated = convert(self.simulated) if self.simulated else self.simulated
        return DeviceState(convert(self.estimator), convert(self.attack), simulated)

    def vectors(self) -> list[NDArray[Any]]:
        """The vectors of all parts."""
        return [vector for part in self if part for vector in part.values()]


NO_STATE = DeviceState({}, {})

# A device keeps the state after its latest reply and those before the last two rounds, because the
# server may send round r + 1 before it announces a checkpoint of round r.
_RECENT_STATES = 3
# An honest server keeps two checkpoints. Without a limit, a hostile server could fill a device's
# memory and disk by announcing a checkpoint in every round.
_MAX_CHECKPOINTS = 4

# By device id; devices without state are omitted.
DeviceStates = Mapping[int, DeviceState]


def states_after_round(
    before: DeviceStates,
    after: DeviceStates,
    server_state: ServerState,
    missing: Collection[int] = (),
) -> DeviceStates:
    """Choose between the states `before` and `after` the replies, as the server accepted them.

    The `missing` devices did not receive the round, so their attack state is rolled back too.
    """
    states = {}
    for device, new in after.items():
        old = before.get(device, NO_STATE)
        states[device] = new
        next_round = server_state.last_accepted.get(device, LastAccepted()).next_round
        has_accepted_reply = next_round > 0
        has_participated = new is not old
        if has_accepted_reply and not has_participated:
            continue

        is_accepted = next_round == server_state.round
        if not is_accepted and new.estimator:
            # With Byz-VR-MARINA, the server forgets the last accepted reply of a device that has
            # missed a step. The device then starts again without a state.
            estimator_state = old.estimator if has_accepted_reply else {}
            states[device] = new.rolled_back(estimator_state)
        if device in missing:
            states[device] = states[device]._replace(attack=old.attack)
    return states


class _Entry(NamedTuple):
    """A device's state, identified by the reply that produced it, or by round and fingerprint."""

    state: DeviceState
    last_accepted: LastAccepted | None = None


class StateHistory:
    """The recent states of a process's devices, and their states at the server's checkpoints.

    The server returns to an earlier round when it restarts from a checkpoint.
    """

    def __init__(self) -> None:
        # For each device, its states keyed by the first round that starts from them, ascending.
        self._entries: dict[int, dict[int, _Entry]] = {}
        self._latest: dict[int, DeviceState] = {}
        self._recovered: dict[int, tuple[LastAccepted, StateVectors]] = {}
        self._recovery_rounds: dict[int, int] = {}  # the latest recovery of each device

    def states_before(
        self, assignment: Assignment, devices: Sequence[int], layout: StateLayout
    ) -> tuple[DeviceStates, tuple[int, ...]]:
        """The states from which the devices compute a round, and the slots whose state is lost.

        The states include those simulated for devices of other processes. A lost state must be
        fetched from the server and passed to `recover`.
        """
        self._return_to(assignment.round)
        if assignment.last_accepted is None:
            return self._latest, ()

        states = dict(self._latest)
        lost_slots = []
        for slot, device in enumerate(devices):
            accepted = assignment.last_accepted[slot]
            accepted_state = self._state_after(accepted, device, layout.estimator)
            if accepted_state is None:
                lost_slots.append(slot)
                accepted_state = {}
            newest = self._latest.get(device, NO_STATE)
            both_empty = not newest.estimator and not accepted_state
            is_newest_accepted = newest.estimator is accepted_state or both_empty
            if not is_newest_accepted:
                states[device] = newest.rolled_back(accepted_state)
        return states, tuple(lost_slots)

    def final_state(
        self, device: int, accepted: LastAccepted | None, layout: StateLayout
    ) -> StateVectors:
        """A device's state after the run; empty if it is lost or no reply was accepted.

        Without `accepted`, the device's latest reply is taken to be its last accepted one.
        """
        if accepted is None:
            return self._latest.get(device, NO_STATE).estimator
        return self._state_after(accepted, device, layout.estimator) or {}

    def recover(self, device: int, accepted: LastAccepted, state: StateVectors) -> None:
        """Replace a lost state. The replacement is valid while `accepted` is the last reply."""
        self._recovered[device] = (accepted, state)

    @property
    def latest(self) -> DeviceStates:
        """The states that the devices have if their latest replies are accepted."""
        return self._latest

    def forget_recovered(self) -> None:
        """Drop the unused replacements, because a restarted server may have no record of them."""
        self._recovered.clear()

    def add(
        self,
        assignment: Assignment,
        devices: Sequence[int],
        layout: StateLayout,
        before: DeviceStates,
        after: DeviceStates,
        *,
        checkpoints: Collection[int] = (),
        payloads: Sequence[Payload | None] = (),
    ) -> None:
        """Add the latest round of the participating devices, and drop states that are not needed.

        `before` comes from `states_before`. `checkpoints` are the rounds from which the server can
        resume. `payloads` are required if the replies identify the states.
        """
        checkpoints = sorted(checkpoints)[-_MAX_CHECKPOINTS:]
        replies = {}
        if layout.is_identified_by_reply:
            replies = {
                device: LastAccepted(assignment.round + 1, zlib.crc32(payload.value_bytes))
                for device, payload in zip(devices, payloads, strict=True)
                if payload is not None
            }
        accepted = dict(zip(devices, assignment.last_accepted or (), strict=False))

        for device, state in after.items():  # includes those simulated for other processes
            old = before.get(device, NO_STATE)
            if state is old:  # the device has not participated
                continue
            entries = self._entries.setdefault(device, {})
            # Overwrite the newest entry with the state that the device actually started from, which
            # differs if the previous reply was not accepted.
            newest_round = next(reversed(entries), 0)
            entries[newest_round] = _Entry(old, accepted.get(device))
            entries[assignment.round + 1] = _Entry(state, replies.get(device))
            self._entries[device] = _needed_entries(entries, checkpoints)

        self._latest = dict(after)
        self._recovery_rounds |= dict.fromkeys(self._recovered, assignment.round)
        self._recovered.clear()  # the recovered states were in `before`, and are now entries

    def forget_checkpoints(self) -> None:
        """Keep only the states that may follow each device's last accepted reply."""
        for device, entries in self._entries.items():
            self._entries[device] = dict(list(entries.items())[-2:])

    def to_json(self, name_of: Callable[[NDArray[Any]], str]) -> dict[str, Any]:
        """The history after `add` as a JSON object, with names in place of its vectors."""

        def with_names(state: DeviceState) -> list[dict[str, str] | None]:
            fields: list[dict[str, str] | None] = []
            for vectors in state:
                if vectors is None:
                    fields.append(None)
                else:
                    fields.append({key: name_of(vector) for key, vector in vectors.items()})
            return fields

        latest = [(device, with_names(state)) for device, state in self._latest.items()]
        rows = []
        for device, entries in self._entries.items():
            for first_round, entry in entries.items():
                rows.append((device, first_round, with_names(entry.state), entry.last_accepted))
        return {
            "recovery_rounds": list(self._recovery_rounds.items()),
            "latest": latest,
            "entries": rows,
        }

    @classmethod
    def from_json(
        cls, table: Mapping[str, Any], read: Callable[[str], NDArray[Any]]
    ) -> StateHistory:
        """Restore the output of `to_json`; `read` returns the vector for a name."""
        # Equal names must give the same object, because `states_before` compares by identity.
        restored: dict[str, StateVectors] = {}

        def read_vectors(names: Mapping[str, str]) -> StateVectors:
            vectors = {key: read(name) for key, name in names.items()}
            return restored.setdefault(repr(names), vectors)

        def read_state(fields: list[Any]) -> DeviceState:
            estimator, attack, simulated = fields
            return DeviceState(
                estimator=read_vectors(estimator),
                attack=read_vectors(attack),
                simulated=None if simulated is None else read_vectors(simulated),
            )

        history = cls()
        history._recovery_rounds = dict(table["recovery_rounds"])
        history._latest = {device: read_state(fields) for device, fields in table["latest"]}
        for device, first_round, fields, accepted in table["entries"]:
            last_accepted = LastAccepted(*accepted) if accepted else None
            entries = history._entries.setdefault(device, {})
            entries[first_round] = _Entry(read_state(fields), last_accepted)
        return history

    def _return_to(self, round: int) -> None:
        """Drop the states after a round, which exist only if the server repeats it.

        A recovery in such a round must be repeated too, so that the server records it again.
        """
        for device, entries in self._entries.items():
            if device in self._recovery_rounds and self._recovery_rounds[device] >= round:
                del self._recovery_rounds[device]
                entries.clear()
            while entries and next(reversed(entries)) > round:
                entries.popitem()
            if entries:
                newest = next(reversed(entries.values()))
                self._latest[device] = newest.state
            else:
                self._latest[device] = NO_STATE

    def _state_after(
        self, accepted: LastAccepted, device: int, estimator: Estimator
    ) -> StateVectors | None:
        """The state after the last accepted reply, verified by checksum; None if lost."""
        if not accepted.next_round:
            return {}

        for next_round, entry in reversed(self._entries.get(device, {}).items()):
            state = entry.state.estimator
            if entry.last_accepted is None:
                is_wanted = next_round == accepted.next_round
            else:
                is_wanted = entry.last_accepted == accepted
                if is_wanted and not estimator.replicated:  # there is no fingerprint to verify
                    return state
            if is_wanted and fingerprint(state, estimator.replicated) == accepted.checksum:
                return state

        if device in self._recovered:
            valid_after, state = self._recovered[device]
            if valid_after == accepted:
                return state
        return None


def _needed_entries(
    entries: Mapping[int, _Entry], checkpoints: Collection[int]
) -> dict[int, _Entry]:
    """Select a device's newest states, and its states at the server's checkpoints."""
    rounds = list(entries)
    needed = set(rounds[-_RECENT_STATES:])
    for checkpoint in checkpoints:
        earlier = [round for round in rounds if round <= checkpoint]
        needed.update(earlier[-1:])
    return {round: entry for round, entry in entries.items() if round in needed}
