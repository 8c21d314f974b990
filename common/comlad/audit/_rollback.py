"""Rollback: remove every wrong update of an excluded device from the model.

When an audit excludes a device, the server recomputes that device's accepted replies from the first
round on, and restores the model from before the first one whose bytes differ. A reply that it
cannot check counts as wrong, so a short history or different rounding costs rounds, but never
leaves a wrong update in the model. Each device is searched once, and forces at most one rollback.

Round numbers never go back. The round after the audit ends with the restored model instead of a
step, and the run is extended by the discarded rounds. Repeated rounds thus have new tasks and new
audits, the record stays append-only, and devices need no new message. The server optimizer gets
its earlier state and learning rate back. All other state starts empty, as in round 0.
"""

import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from hashlib import sha256
from math import prod
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.audit._auditor import Auditor
from comlad.compression import Buffer
from comlad.estimators import StateVectors, Vector
from comlad.rng import device_key
from comlad.rounds import (
    Assignment,
    Cohort,
    DeviceGroup,
    HookState,
    LastAccepted,
    RoundHook,
    RoundPlan,
    ServerState,
    plan_round,
    run_devices,
)
from comlad.runs import RollbackRecord

_STEP = "step/"
_LENGTH_BYTES = 4
Arrays = Mapping[str, NDArray[Any]]

# The states from which an honest device may continue. They are keyed by `LastAccepted.next_round`,
# because a skipped round discards the new state.
HonestStates = dict[int, list[StateVectors]]


class Rollback(RoundHook):
    """Keeps the history of an audited run, and rolls the model back after an exclusion.

    The history has one entry for each round that is part of the model, up to [audit] history_mb.
    It keeps the first rounds, because a later model is clean only if all earlier updates are.
    """

    name = "rollback"

    def __init__(self, auditor: Auditor, saved: HookState | None = None) -> None:
        self._auditor = auditor
        self._method = auditor.method
        values, arrays = saved or ({"searched": (), "unchecked": ()}, {})
        self.history = History(int(auditor.settings.history_mb * 1e6), arrays.get("history"))
        self._searched = set[int](values["searched"])
        # The devices with an accepted reply in a round that did not fit into the history.
        self._unchecked = set[int](values["unchecked"])
        self._found: tuple[RollbackRecord, int | None] | None = None  # with the entry to restore
        self.last: RollbackRecord | None = None  # of the last closed round, if it had a search
        auditor.rounds = max(auditor.rounds, auditor.planned_rounds + auditor.discarded)

    def opened(self, plan: RoundPlan, state: ServerState, cohort: Cohort) -> RoundPlan:
        self._before = state
        return plan

    @property
    def suspects(self) -> list[int]:
        """The devices that were excluded before the open round, and have not been searched yet."""
        round = self._before.round
        findings = self._auditor.findings
        return sorted({f.device for f in findings if f.out and f.round < round} - self._searched)

    def search(self) -> Iterator[bool]:
        """Find the first wrong reply of the `suspects`, and yield True after each recomputation.

        A server calls this before it closes a round, so that it can run the steps in a thread.
        """
        if not (devices := self.suspects):
            return
        recomputed = 0
        first = None
        is_wrong = False
        for position, _, is_wrong in self.recompute({device: {} for device in devices}):
            recomputed += 1
            if is_wrong:
                first = position
                break
            yield True
        if first is None and not self._unchecked.isdisjoint(devices):
            first = max(len(self.history) - 1, 0)
        self._searched.update(devices)
        self._found = RollbackRecord(self._before.round, devices, recomputed, is_wrong), first

    def revised(self, state: ServerState, initial_model: Callable[[], Vector]) -> ServerState:
        for _ in self.search():
            pass
        (self.last, position) = self._found or (None, None)
        self._found = None
        before = self._before
        del self._before  # it holds the old optimizer state
        if self.last is None or position is None:
            is_complete = len(self.history) == before.round - before.discarded
            if not (is_complete and self.history.append(self._entry(before))):
                self._unchecked |= self._auditor.replies.cohort.accepted
            return state
        entry = self.history[position] if len(self.history) else {"model": initial_model()}
        self.history.truncate(position)
        self._auditor.restored_scale = float(entry["scale"][0]) if "scale" in entry else 0.0
        self._unchecked = set()
        self._auditor.roster.busy = {}
        discarded = state.round - position
        model = entry["model"]
        self._auditor.rounds = max(self._auditor.rounds, self._auditor.planned_rounds + discarded)
        restored = int(entry["round"][0]) if "round" in entry else state.discarded
        self.last = self.last._replace(restored=restored, discarded=discarded - state.discarded)
        step = {key.removeprefix(_STEP): entry[key] for key in entry if key.startswith(_STEP)}
        sent = self._method.downlink.start(model, {})
        return ServerState(state.round, model, step_state=step, sent=sent, discarded=discarded)

    def record(self) -> Mapping[str, Any]:
        return {"rollback": self.last}

    def state(self) -> HookState:
        values = {"searched": sorted(self._searched), "unchecked": sorted(self._unchecked)}
        return HookState(values, {"history": self.history.data})

    def _entry(self, before: ServerState) -> Arrays:
        """The state before the closing round, its plan, and the digests of its accepted replies."""
        replies = self._auditor.replies
        plan = replies.plan
        cohort = replies.cohort
        sent = replies.sent
        rows = []
        digests = b""
        for device in sorted(cohort.accepted):
            own = replies.plan_of(device)
            last = own.last_accepted[device].next_round if own.last_accepted else 0
            rows.append((device, own.round, last, cohort.steps.get(device, 0)))
            digests += _digest(sent[device].values, sent[device].indices)
        arrays = {
            "round": np.array([plan.round, plan.full_round, plan.max_staleness]),
            "model": before.model,
            "scale": np.array([self._auditor.scale]),
            "sent": None if plan.model is before.model else plan.model,
            "permutation": plan.permutation,
            "replies": np.array(rows, np.uint32).reshape(-1, 4),
            "recovered": np.array(sorted(filter(replies.has_state, cohort.recovered)), np.uint32),
            "digests": np.frombuffer(digests, np.uint8).reshape(-1, sha256().digest_size),
            **{_STEP + name: array for name, array in before.step_state.items()},
        }
        return {name: array for name, array in arrays.items() if array is not None}

    def recompute(
        self, states: dict[int, HonestStates], start: int = 0, *, allows_recovery: bool = False
    ) -> Iterator[tuple[int, int, bool]]:
        """Run devices honestly, and yield each reply's position, round, and whether it differs.

        `states` has each device's states at position `start` of the history, and is updated in
        place. With `allows_recovery`, a device that fetched a state from the server may use it.
        """
        method, positions = self._method, dict[int, int]()  # by round
        for position in range(start, len(self.history)):
            entry = self.history[position]
            positions[int(entry["round"][0])] = position
            for device in states.keys() & entry["recovered"].tolist() if allows_recovery else ():
                for each in (each for last, each in states[device].items() if last):
                    known = {name: each[0][name] for name in method.estimator.replicated}
                    each.append(method.estimator.recover(known, entry.get("sent", entry["model"])))
            rows = zip(entry["replies"].tolist(), entry["digests"], strict=True)
            for (device, round, last, steps), digest in rows:
                if device not in states:
                    continue
                planned = entry if positions[round] == position else self.history[positions[round]]
                assignment = self._assignment(planned, device, last, steps)
                group = DeviceGroup(method, (device,), (device_key(method.seed, device),))
                before = states[device].get(last, [{}])
                after = [
                    run.state_after(0, own)
                    for run in (run_devices(group, assignment, [each]) for each in before)
                    if (own := run.payloads[0]) is not None
                    and _digest(own.value_bytes, own.index_bytes) == digest.tobytes()
                ]
                states[device] = {last: before, round + 1: after}
                yield position, round, not after

    def _assignment(self, entry: Arrays, device: int, last: int, steps: int) -> Assignment:
        """A device's part of the plan in an entry. The rest of the plan follows from the seed."""
        method = self._method
        model = entry.get("sent", entry["model"])
        round, full_round, max_staleness = entry["round"].tolist()
        state = ServerState(round, model, sent=method.downlink.start(model, {}))
        planned = plan_round(method, state, None, max_staleness).assignment_for([device])
        return replace(
            planned.with_steps([steps], method.local.settings.steps),
            permutation=entry.get("permutation"),
            full_round=bool(full_round),
            last_accepted=planned.last_accepted and (LastAccepted(last),),
        )


class History:
    """A log of named arrays of at most `max_bytes` in total; `saved` is an earlier `data`.

    The log is one buffer, so a snapshot takes a view of it instead of a copy. An entry is the
    length of its JSON header, the header, and the arrays' bytes.
    """

    def __init__(self, max_bytes: int, saved: NDArray[np.uint8] | None = None) -> None:
        self._max_bytes = max_bytes
        self._buffer = np.empty(0, np.uint8) if saved is None else saved
        self._starts = [0]  # the offset of each entry, and of the end
        while self._starts[-1] < len(self._buffer):
            self._starts.append(self._read(self._starts[-1])[1])

    def __len__(self) -> int:
        return len(self._starts) - 1

    def __getitem__(self, index: int) -> Arrays:
        """A copy of an entry."""
        return self._read(self._starts[index])[0]

    @property
    def data(self) -> NDArray[np.uint8]:
        """The bytes of all entries. Later calls do not modify them."""
        return self._buffer[: self._starts[-1]]

    def append(self, arrays: Arrays) -> bool:
        """Add an entry; return False if it does not fit."""
        header = json.dumps([(name, a.dtype.str, a.shape) for name, a in arrays.items()]).encode()
        head = np.frombuffer(len(header).to_bytes(_LENGTH_BYTES) + header, np.uint8)
        parts = [head, *arrays.values()]
        end = self._starts[-1]
        if (size := end + sum(part.nbytes for part in parts)) > self._max_bytes:
            return False
        if size > len(self._buffer):
            old = self.data
            self._buffer = np.empty(min(2 * size, self._max_bytes), np.uint8)
            self._buffer[:end] = old
        for part in parts:
            self._buffer[end : end + part.nbytes] = part.ravel().view(np.uint8)
            end += part.nbytes
        self._starts.append(end)
        return True

    def truncate(self, count: int) -> None:
        """Keep only the first entries."""
        del self._starts[count + 1 :]
        self._buffer = self.data  # now full, so `append` cannot overwrite a checkpoint's view

    def _read(self, start: int) -> tuple[Arrays, int]:
        """The entry at an offset, and the offset of the next one."""
        header = start + _LENGTH_BYTES
        end = header + int.from_bytes(self._buffer[start:header].tobytes())
        arrays = {}
        for name, dtype, shape in json.loads(self._buffer[header:end].tobytes()):
            start = end
            end = end + np.dtype(dtype).itemsize * prod(shape)
            arrays[name] = self._buffer[start:end].copy().view(dtype).reshape(shape)
        return arrays, end


def _digest(values: Buffer, indices: bytes) -> bytes:
    """Unlike `SentReply.digest`, this omits the commitments, and fixes where the values end."""
    return sha256(sha256(values).digest() + indices).digest()
