"""The history of an audited run, and the searches for wrong replies in it.

The history has one entry for each round that is part of the model, up to [audit] history_mb. It
keeps the first rounds, because a later model is clean only if all earlier updates are. A *position*
is the index of an entry.

An entry holds the state before its round, and a digest of each accepted reply. A search runs a
device honestly through these rounds, and stops at the first reply whose bytes differ. It is then
repeated, because the server may have miscomputed that reply (see `_confirmation`). Devices without
state get a faster search (see `_stateless_search`).
"""

from collections.abc import Callable, Collection, Generator, Iterator
from dataclasses import replace
from functools import partial
from hashlib import sha256
from typing import NamedTuple

import numpy as np

from comlad.algorithms.compression import Buffer
from comlad.algorithms.estimators import StateVectors, Vector
from comlad.rng import device_key
from comlad.rounds import (
    DIGEST_BYTES,
    EMPTY_DIGEST,
    Assignment,
    DeviceGroup,
    LastAccepted,
    ServerState,
    private_state,
    run_devices,
    state_digest,
)
from comlad_server.audit._array_log import ArrayLog, Arrays
from comlad_server.audit._auditor import Auditor
from comlad_server.audit._evidence import Case
from comlad_server.audit._stateless_search import (
    RecomputedReply,
    SearchResult,
    SettledReplies,
    StatelessSearch,
)
from comlad_server.audit._verified_prefix import HonestStates, VerifiedPrefix
from comlad_server.audit._verifier import gradient_count
from comlad_server.records import standing_bans
from comlad_server.rounds import HookState, plan_round

_STEP_PREFIX = "step/"  # marks the server optimizer's arrays in a history entry


class HistorySearch(NamedTuple):
    """The result of running some devices through the history, up to their first wrong reply."""

    correct_count: int  # the number of replies that the server has reproduced
    wrong: RecomputedReply | None
    subsets: Collection[int]  # the data subsets of all recomputed replies

    @property
    def result(self) -> SearchResult:
        if self.wrong is None:
            return SearchResult(None, self.correct_count)
        return SearchResult(self.wrong.position, self.correct_count + 1)


class RestorePoint(NamedTuple):
    """The server's state before a round, as far as a rollback restores it."""

    round: int
    model: Vector  # shape (Q,)
    step_state: Arrays  # of the server optimizer
    scale: float  # see `Auditor.scale`


class History:
    """Stores the rounds of an `Auditor`, and recomputes their replies.

    Args:
        auditor: The run's auditor.
        conditions: Describes the settings and the software, on which honest replies depend.
        saved: The result of `state` from a checkpoint; empty for a new run.
    """

    def __init__(self, auditor: Auditor, conditions: str, saved: HookState) -> None:
        self._auditor = auditor
        self._method = auditor.method
        max_bytes = int(auditor.settings.history_mb * 1e6)
        self._log = ArrayLog(max_bytes, saved.arrays.get("history"))
        # The devices with an accepted reply in a round that did not fit.
        self._unchecked: set[int] = set(saved.values.get("unchecked", ()))
        self._settled = SettledReplies(saved.values.get("correct", ()))
        self._prefixes: dict[int, VerifiedPrefix] = {}  # by device id
        self._closed_position: int | None = None  # of the last closed round, if it was stored

        # Honest replies from before a change of settings, software or hardware may look wrong.
        arithmetic = auditor.confirmation.fingerprint
        self._fingerprint = sha256(conditions.encode() + arithmetic).hexdigest()
        self._first_comparable = len(self)  # a position
        if saved.values.get("fingerprint") == self._fingerprint:
            self._first_comparable = saved.values["first_comparable"]

    def __len__(self) -> int:
        return len(self._log)

    @property
    def newest_position(self) -> int:
        """The position of the last entry; 0 if there is none."""
        return max(len(self) - 1, 0)

    @property
    def is_complete(self) -> bool:
        return not self._unchecked

    def lacks_replies_of(self, devices: Collection[int]) -> bool:
        return not self._unchecked.isdisjoint(devices)

    def add_round(self, before: ServerState) -> None:
        """Store the closing round, which started from this state, if it fits."""
        has_all_earlier_rounds = len(self) == before.round - before.discarded
        if has_all_earlier_rounds and self._log.append(self._entry(before)):
            self._closed_position = self.newest_position
        else:
            self._closed_position = None
            self._unchecked |= self._auditor.replies.cohort.accepted

    def add_verdicts(self) -> None:
        """Note the audited replies of the last closed round, so that searches can skip them."""
        position = self._closed_position
        if position is None or self._method.state.on_devices:
            return
        for device, (_, verdict) in self._auditor.audit.verdicts.items():
            if verdict.is_exact:
                self._settled.add_correct(device, position)
            elif verdict.reason and self._has_reply(device, position):
                self._settled.add_wrong(device, position)

    def restore_point(self, position: int) -> RestorePoint:
        entry = self._log[position]
        step_state = {
            name.removeprefix(_STEP_PREFIX): array
            for name, array in entry.items()
            if name.startswith(_STEP_PREFIX)
        }
        return RestorePoint(
            round=int(entry["round"][0]),
            model=entry["model"],
            step_state=step_state,
            scale=float(entry["scale"][0]) if "scale" in entry else 0.0,
        )

    def discard_from(self, position: int) -> None:
        """Forget the rounds from this position on, including those that did not fit."""
        self._log.truncate(position)
        self._settled.truncate(position)
        for device, prefix in self._prefixes.items():
            self._prefixes[device] = prefix.after_rollback(position)
        self._first_comparable = min(self._first_comparable, position)
        self._closed_position = None
        self._unchecked = set()

    def state(self) -> HookState:
        values = {
            "unchecked": sorted(self._unchecked),
            "correct": self._settled.state(),
            "fingerprint": self._fingerprint,
            "first_comparable": self._first_comparable,
        }
        return HookState(values, {"history": self._log.data})

    def find_wrong_reply(
        self, devices: list[int], *, follows_ban: bool
    ) -> Generator[None, None, SearchResult]:
        """Find the first wrong reply of these devices, and yield after each recomputation.

        After a ban, a reply counts as wrong even if a recovered state would explain it.

        Raises:
            RoundError: The server is faulty.
        """
        if not self._method.state.on_devices:
            stateless = StatelessSearch(
                devices,
                recompute=self._recompute_one,
                settled=self._settled,
                confirmation=self._auditor.confirmation,
            )
            return (yield from stateless.run(len(self)))

        if follows_ban:
            search = yield from self._confirmed_search(devices, allows_recovery=False)
        else:
            search = yield from self.search_new_replies(devices)
        return search.result

    def position_of(self, round: int | None) -> int | None:
        """The position of a round in the history; None if it is not there."""
        for position in reversed(range(len(self))):
            if self._log[position]["round"][0] == round:
                return position
        return None

    def position_after(self, round: int) -> int:
        """The position of the first round after this one, or else the newest position."""
        position = self.newest_position
        while position > 0 and self._log[position - 1]["round"][0] > round:
            position -= 1
        return position

    def _has_reply(self, device: int, position: int) -> bool:
        return device in self._log[position]["replies"][:, 0]

    def _recompute_one(self, device: int, position: int) -> RecomputedReply | None:
        """Recompute the reply of a device without state; None if the round has none from it."""
        return next(self._recompute({device: {}}, position, end=position + 1), None)

    def recent_checks(self, rounds: int) -> Iterator[tuple[int, Callable[[], int | None]]]:
        """Yield the unaudited replies of the rounds before the closed one, the newest first.

        Each item is a device id, and a function that returns the reply's round if it is wrong.
        Only exact bytes can be compared, which rules out devices with a state or a tolerance.
        """
        if self._closed_position is None or self._method.state.on_devices:
            return
        bans = standing_bans(self._auditor.sanctions.findings)
        exempt = self._auditor.heterogeneous_ids | {ban.device for ban in bans}
        start = max(self._closed_position - rounds, self._first_comparable)
        for position in reversed(range(start, self._closed_position)):
            for device in self._log[position]["replies"][:, 0].tolist():
                if device not in exempt and not self._settled.is_correct(device, position):
                    yield device, partial(self._round_if_wrong, device, position)

    def _round_if_wrong(self, device: int, position: int) -> int | None:
        """Check a stored reply. The ban is final at once, so a mismatch is confirmed here."""
        confirmation = self._auditor.confirmation
        for attempt in range(1 + confirmation.repetitions):
            reply = self._recompute_one(device, position)
            assert reply is not None
            if not reply.is_wrong:
                if attempt > 0:
                    confirmation.note_miscomputation()
                self._settled.add_correct(device, position)
                return None
            confirmation.check_server(reply.subsets)

        self._settled.add_wrong(device, position)
        return int(self._log[position]["round"][0])

    def search_new_replies(self, devices: Collection[int]) -> Generator[None, None, HistorySearch]:
        """Continue the earlier searches of these devices, and yield after each recomputation.

        The devices are not banned, so they may have fetched a new state after a crash.

        Returns:
            The result for the whole history, including the replies that earlier calls verified.

        Raises:
            RoundError: The server is faulty.
        """
        correct_count = 0
        for device in devices:
            is_correct = yield from self._extend_prefix(device)
            if not is_correct:
                return (yield from self._confirm_mismatch(devices))
            correct_count += len(self._prefixes[device].positions)
        return HistorySearch(correct_count, wrong=None, subsets=())

    def _extend_prefix(self, device: int) -> Generator[None, None, bool]:
        """Verify the replies after a device's prefix. A mismatch drops it, and returns False."""
        prefix = self._prefixes.pop(device, VerifiedPrefix())
        positions = list(prefix.positions)
        states = {device: prefix.states}  # `_recompute` advances these states in place
        for reply in self._recompute(states, prefix.length, allows_recovery=True):
            if reply.is_wrong:
                return False
            positions.append(reply.position)
            yield

        self._prefixes[device] = VerifiedPrefix(len(self), tuple(positions), states[device])
        return True

    def _confirm_mismatch(self, devices: Collection[int]) -> Generator[None, None, HistorySearch]:
        """Repeat a search without the states of a prefix, which may be miscomputed."""
        search = yield from self._confirmed_search(devices, allows_recovery=True)
        if search.wrong is None:
            self._auditor.confirmation.note_miscomputation()
        return search

    def _confirmed_search(
        self, devices: Collection[int], *, allows_recovery: bool
    ) -> Generator[None, None, HistorySearch]:
        """Search the history, and yield after each recomputation; a wrong reply is sought twice.

        The second search starts at the first round too, because a miscomputed state may cause a
        mismatch only many rounds later.

        Raises:
            RoundError: The server is faulty.
        """
        first = yield from self._search_once(devices, allows_recovery)
        if first.wrong is None:
            return first
        if any(self._settled.is_wrong(device, first.wrong.position) for device in devices):
            return first  # `reproduces` has found the same reply

        confirmation = self._auditor.confirmation
        confirmation.check_server(first.subsets)
        second = yield from self._search_once(devices, allows_recovery)
        if second.correct_count != first.correct_count:
            confirmation.note_miscomputation()
            confirmation.check_server(second.subsets)
        return max(first, second, key=lambda search: search.correct_count)

    def _search_once(
        self, devices: Collection[int], allows_recovery: bool
    ) -> Generator[None, None, HistorySearch]:
        states: dict[int, HonestStates] = {device: {} for device in devices}
        subsets: set[int] = set()
        correct_count = 0
        for reply in self._recompute(states, allows_recovery=allows_recovery):
            subsets.update(reply.subsets)
            if reply.is_wrong:
                return HistorySearch(correct_count, reply, subsets)
            correct_count += 1
            yield
        return HistorySearch(correct_count, None, subsets)

    def reproduces(self, case: Case) -> bool:
        """Return True if the history has this reply, and an honest device would have sent it.

        A device with a private state must also have committed to the honest states. A reply that
        the server has rejected is not in the history. For a device without state, the result is
        False, because the history has only the inputs that the audit has already used.
        """
        if not self._method.state.on_devices:
            return False

        round = case.assignment.round
        states: dict[int, HonestStates] = {case.device: {}}
        for reply in self._recompute(states):
            if reply.is_wrong:
                self._settled.add_wrong(case.device, reply.position)
            if reply.is_wrong or reply.round > round:
                return False
            if reply.round == round:
                is_same_reply = reply.digest == _digest(case.sent.values, case.sent.indices)
                return is_same_reply and self._has_honest_states(case, states[case.device])
        return False

    def _has_honest_states(self, case: Case, honest: HonestStates) -> bool:
        """Return True unless a reply commits to different states than `_recompute` has reached."""
        if not self._auditor.known_states.has_commitments:
            return True
        estimator = self._method.estimator
        digests = [
            state_digest(private_state(estimator, state)) if state else EMPTY_DIGEST
            for (state,) in honest.values()  # the states before and after the reply
        ]
        return case.has_committed_states() and digests == [case.sent.before, case.sent.after]

    def _entry(self, before: ServerState) -> Arrays:
        """The state before the closing round, its plan, and the digests of its accepted replies."""
        replies = self._auditor.replies
        plan = replies.plan
        cohort = replies.cohort
        sent = replies.sent

        rows = []
        digests = b""
        for device in sorted(cohort.accepted):
            state_round = 0  # the key of its state in `HonestStates`
            if plan.last_accepted:
                state_round = plan.last_accepted[device].next_round
            rows.append((device, plan.round, state_round, cohort.steps.get(device, 0)))
            digests += _digest(sent[device].values, sent[device].indices)

        arrays = {
            "round": np.array([plan.round, plan.full_round]),
            "model": before.model,
            "scale": np.array([self._auditor.scale]),
            "sent": None if plan.model is before.model else plan.model,
            "permutation": plan.permutation,
            "replies": np.array(rows, np.uint32).reshape(-1, 4),
            "recovered": np.array(sorted(replies.recovered_devices()), np.uint32),
            "digests": np.frombuffer(digests, np.uint8).reshape(-1, DIGEST_BYTES),
        }
        for name, array in before.step_state.items():
            arrays[_STEP_PREFIX + name] = array
        return {name: array for name, array in arrays.items() if array is not None}

    def _recompute(
        self,
        states: dict[int, HonestStates],
        start: int = 0,
        *,
        allows_recovery: bool = False,
        end: int | None = None,
    ) -> Iterator[RecomputedReply]:
        """Run devices honestly through the history, and compare each result with their reply.

        Args:
            states: The devices to run, each with its states at `start`. Updated in place.
            start: The history position at which to begin.
            allows_recovery: Whether a device that fetched a state from the server may use it.
            end: The history position before which to stop (default: the end of the history).
        """
        for position in range(start, end or len(self)):
            entry = self._log[position]
            if allows_recovery:
                for device in states.keys() & entry["recovered"].tolist():
                    self._add_recovered_states(states[device], _sent_model(entry))

            rows = zip(entry["replies"].tolist(), entry["digests"], strict=True)
            for (device, round, state_round, steps), digest in rows:
                if device not in states:
                    continue
                assignment = self._assignment(
                    entry, position, device, state_round=state_round, steps=steps
                )
                before = states[device].get(state_round, [{}])
                after = self._states_after(device, assignment, before, digest=digest.tobytes())
                states[device] = {state_round: before, round + 1: after}
                yield RecomputedReply(
                    position,
                    round,
                    is_wrong=not after,
                    subsets=assignment.task_subsets(self._method.coding)[0].tolist(),
                    digest=digest.tobytes(),
                )

    def _add_recovered_states(self, states: HonestStates, model: Vector) -> None:
        """Add the state that the device gets from the server if it has lost its own."""
        estimator = self._method.estimator
        for state_round, candidates in states.items():
            if state_round == 0:  # the device had no state to lose
                continue
            replicated = {name: candidates[0][name] for name in estimator.replicated}
            recovered = estimator.recover(replicated, model)
            states[state_round] = _distinct([*candidates, recovered])

    def _states_after(
        self, device: int, assignment: Assignment, candidates: list[StateVectors], digest: bytes
    ) -> list[StateVectors]:
        """The next state of each candidate state from which an honest reply has this digest."""
        key = device_key(self._method.seed, device)
        group = DeviceGroup.simulated(self._method, device, key)
        next_states = []
        for state in candidates:
            self._auditor.verifier.workload.gradients += gradient_count(self._method, assignment)
            run = run_devices(group, assignment, [state])
            payload = run.payloads[0]
            if payload is not None and _digest(payload.value_bytes, payload.index_bytes) == digest:
                next_states.append(run.state_after(0, payload))
        return _distinct(next_states)

    def _assignment(
        self, entry: Arrays, position: int, device: int, state_round: int, steps: int
    ) -> Assignment:
        """A device's part of the plan in an entry. The rest of the plan follows from the seed."""
        method = self._method
        model = _sent_model(entry)
        round = int(entry["round"][0])
        full_round = bool(entry["round"][1])
        sent = method.downlink.start(model, {})
        state = ServerState(round, model, sent=sent, discarded=round - position)
        plan = plan_round(method, state)

        assignment = plan.assignment_for([device])
        if assignment.last_accepted:
            assignment = replace(assignment, last_accepted=(LastAccepted(state_round),))
        assignment = assignment.with_steps([steps], method.local.settings.steps)
        return replace(assignment, permutation=entry.get("permutation"), full_round=full_round)


def _distinct(states: list[StateVectors]) -> list[StateVectors]:
    """Drop duplicates, each of which would cost a recomputation of every later reply."""
    if len(states) < 2:
        return states
    by_digest = {state_digest(state): state for state in states}
    return list(by_digest.values())


def _sent_model(entry: Arrays) -> Vector:
    """The model that the devices received, which differs if the downlink is compressed."""
    return entry.get("sent", entry["model"])


def _digest(values: Buffer, indices: bytes) -> bytes:
    """Unlike `SentReply.digest`, this omits the commitments, and fixes where the values end."""
    return sha256(sha256(values).digest() + indices).digest()
