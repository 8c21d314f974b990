"""The history of an audited run, and the searches for wrong replies in it.

The history has one entry for each round that is part of the model, up to [audit] history_mb. It
keeps the first rounds, because a later model is clean only if all earlier updates are. A *position*
is the index of an entry.

An entry holds the state before its round, and a digest of each accepted reply. A search recomputes
a device's replies from the first round on, and stops at the first one whose bytes differ. It skips
the replies that audits have settled. A mismatch is recomputed again, because the server may have
made the mistake (see `confirmation.py`).
"""

from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Set
from dataclasses import replace
from functools import partial
from hashlib import sha256
from typing import Any, NamedTuple

import numpy as np

from comlad.algorithms.compression import Buffer
from comlad.algorithms.estimators import Vector
from comlad.rng import device_key
from comlad.rounds.device import DeviceGroup, run_devices
from comlad.rounds.plan import Assignment, ServerState
from comlad_server.audit.array_log import ArrayLog, Arrays
from comlad_server.audit.auditor import Auditor
from comlad_server.audit.verifier import gradient_count
from comlad_server.records.findings import standing_bans
from comlad_server.training.hooks import HookState
from comlad_server.training.round import plan_round

_STEP_PREFIX = "step/"  # marks the server optimizer's arrays in a history entry


class RestorePoint(NamedTuple):
    """The server's state before a round, as far as a rollback restores it."""

    round: int
    model: Vector  # shape (Q,)
    step_state: Arrays  # of the server optimizer
    scale: float  # see `Auditor.scale`


class SearchResult(NamedTuple):
    """The outcome of a search for the first wrong reply of some devices."""

    position: int | None  # of that reply; None if there is none
    recomputed: int  # the number of replies that the server has recomputed


class _SettledReplies:
    """The replies in the history that need no recomputation; `saved` includes `state`."""

    def __init__(self, saved: Mapping[str, Any]) -> None:
        # Bit i of a device's mask stands for position i. Every round copies the masks into its
        # snapshot, so they must stay small.
        self._correct = {device: int(mask, 16) for device, mask in saved.get("correct", ())}
        self._wrong = {(device, position) for device, position in saved.get("wrong", ())}

    def add_correct(self, device: int, position: int) -> None:
        self._correct[device] = self._correct.get(device, 0) | (1 << position)

    def add_wrong(self, device: int, position: int) -> None:
        self._wrong.add((device, position))

    def is_correct(self, device: int, position: int) -> bool:
        return bool(self._correct.get(device, 0) & (1 << position))

    def is_wrong(self, device: int, position: int) -> bool:
        return (device, position) in self._wrong

    def truncate(self, count: int) -> None:
        """Keep only the first `count` positions. New rounds will take the later ones."""
        kept = (1 << count) - 1
        self._correct = {device: mask & kept for device, mask in self._correct.items()}
        self._wrong = {(device, position) for device, position in self._wrong if position < count}

    def state(self, banned: Set[int]) -> dict[str, Any]:
        """The values for a snapshot. It omits any mismatch that has not led to a ban."""
        correct = [(device, f"{mask:x}") for device, mask in sorted(self._correct.items())]
        wrong = [(device, position) for device, position in sorted(self._wrong) if device in banned]
        return {"correct": correct, "wrong": wrong}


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
        self._settled = _SettledReplies(saved.values)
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
        if position is None:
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
            scale=float(entry["scale"][0]),
        )

    def discard_from(self, position: int) -> None:
        """Forget the rounds from this position on, including those that did not fit."""
        self._log.truncate(position)
        self._settled.truncate(position)
        self._first_comparable = min(self._first_comparable, position)
        self._closed_position = None
        self._unchecked = set()

    def state(self) -> HookState:
        banned = {ban.device for ban in standing_bans(self._auditor.sanctions.findings)}
        values = {
            "unchecked": sorted(self._unchecked),
            **self._settled.state(banned),
            "fingerprint": self._fingerprint,
            "first_comparable": self._first_comparable,
        }
        return HookState(values, {"history": self._log.data})

    def find_wrong_reply(self, devices: list[int]) -> Generator[None, None, SearchResult]:
        """Find the first wrong reply of these devices, and yield after each recomputation.

        Raises:
            RoundError: The server is faulty.
        """
        # If a device's ban was ever lifted, its mismatches may be the server's own mistakes.
        lifted = {each.device for each in self._auditor.sanctions.findings if each.lifts_ban}
        undisputed = set(devices) - lifted

        recomputed = 0
        for position in range(len(self)):
            if any(self._settled.is_wrong(device, position) for device in undisputed):
                return SearchResult(position, recomputed)
            for device in devices:
                if self._settled.is_correct(device, position):
                    continue
                if self._has_reply(device, position):
                    recomputed += 1
                    if self._fails_twice(device, position):
                        return SearchResult(position, recomputed)
                yield
        return SearchResult(None, recomputed)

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

    def _fails_twice(self, device: int, position: int) -> bool:
        """Return True if a stored reply is wrong, and a second recomputation confirms that."""
        if self._reproduces(device, position):
            return False
        self._check_server(device, position)
        if self._reproduces(device, position):
            self._auditor.confirmation.note_miscomputation()
            return False
        return True

    def _reproduces(self, device: int, position: int) -> bool:
        """Recompute a stored reply, and return True if the bytes are the same."""
        method = self._method
        entry = self._log[position]
        assignment = self._assignment(entry, position, device)
        group = DeviceGroup.simulated(method, device, device_key(method.seed, device))
        self._auditor.verifier.workload.gradients += gradient_count(method, assignment)
        payload = run_devices(group, assignment, [{}]).payloads[0]

        sent: bytes = entry["digests"][_row_of(device, entry)].tobytes()
        return payload is not None and _digest(payload.value_bytes, payload.index_bytes) == sent

    def _check_server(self, device: int, position: int) -> None:
        """Raise RoundError if the server miscomputes the data subsets of a stored reply."""
        assignment = self._assignment(self._log[position], position, device)
        subsets = assignment.task_subsets(self._method.coding)[0]
        self._auditor.confirmation.check_server(subsets.tolist())

    def recent_checks(self, rounds: int) -> Iterator[tuple[int, Callable[[], int | None]]]:
        """Yield the unaudited replies of the rounds before the closed one, the newest first.

        Each item is a device id, and a function that returns the reply's round if it is wrong.
        Only exact bytes can be compared, which rules out devices with a tolerance.
        """
        if self._closed_position is None:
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
            if self._reproduces(device, position):
                if attempt > 0:
                    confirmation.note_miscomputation()
                self._settled.add_correct(device, position)
                return None
            self._check_server(device, position)

        self._settled.add_wrong(device, position)
        return int(self._log[position]["round"][0])

    def _entry(self, before: ServerState) -> Arrays:
        """The state before the closing round, its plan, and the digests of its accepted replies."""
        replies = self._auditor.replies
        plan = replies.plan
        cohort = replies.cohort
        sent = replies.sent

        rows = []
        digests = b""
        for device in sorted(cohort.accepted):
            rows.append((device, cohort.steps.get(device, 0)))
            digests += _digest(sent[device].values, sent[device].indices)

        arrays = {
            "round": np.array([plan.round, plan.full_round]),
            "model": before.model,
            "scale": np.array([self._auditor.scale]),
            "sent": None if plan.model is before.model else plan.model,
            "permutation": plan.permutation,
            "replies": np.array(rows, np.uint32).reshape(-1, 2),
            "digests": np.frombuffer(digests, np.uint8).reshape(-1, sha256().digest_size),
        }
        for name, array in before.step_state.items():
            arrays[_STEP_PREFIX + name] = array
        return {name: array for name, array in arrays.items() if array is not None}

    def _assignment(self, entry: Arrays, position: int, device: int) -> Assignment:
        """A device's part of the plan in an entry. The rest of the plan follows from the seed."""
        method = self._method
        model = _sent_model(entry)
        round = int(entry["round"][0])
        full_round = bool(entry["round"][1])
        sent = method.downlink.start(model, {})
        state = ServerState(round, model, sent=sent, discarded=round - position)
        plan = plan_round(method, state)

        # The steps are in the last column.
        steps = int(entry["replies"][_row_of(device, entry), -1])
        assignment = plan.assignment_for([device])
        assignment = assignment.with_steps([steps], method.local.settings.steps)
        return replace(assignment, permutation=entry.get("permutation"), full_round=full_round)


def _row_of(device: int, entry: Arrays) -> int:
    """The index of a device in an entry's replies and digests."""
    senders: list[int] = entry["replies"][:, 0].tolist()
    return senders.index(device)


def _sent_model(entry: Arrays) -> Vector:
    """The model that the devices received, which differs if the downlink is compressed."""
    return entry.get("sent", entry["model"])


def _digest(values: Buffer, indices: bytes) -> bytes:
    """The SHA-256 of a reply. The inner digest fixes where the values end."""
    return sha256(sha256(values).digest() + indices).digest()
