"""The evidence for an audit: raw replies, and the devices' commitments to their private states.

A device's private state is the part that the server has no copy of, such as momenta or errors. Each
reply ends with the SHA-256 of that state before and after the round, and an audited device uploads
the state. The first digest must equal the second digest of the device's last accepted reply.
Otherwise a device could invent a state that explains any reply.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from hashlib import sha256
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.audit._settings import COMMITMENT_BYTES
from comlad.coding import Coding
from comlad.compression import Buffer
from comlad.errors import MessageError, Status
from comlad.estimators import Estimator, StateVectors
from comlad.problems import Arrays
from comlad.rounds import (
    NO_STATE,
    Assignment,
    Cohort,
    DeviceStates,
    LastAccepted,
    Payloads,
    RoundPlan,
    array_digest,
)

EMPTY_DIGEST = sha256().digest()
# The states before and after two replies. The audit of a round ends before the next round closes.
_KEPT_STATES = 4

_STATES = ("known", "before", "after")


class SentReply(NamedTuple):
    """The bytes of a reply, and the digests of the device's private state if it has one."""

    values: Buffer
    indices: bytes
    before: bytes = b""
    after: bytes = b""

    def digest(self) -> str:
        """The hexadecimal SHA-256 of all bytes."""
        digest = sha256(self.values)
        digest.update(self.indices + self.before + self.after)
        return digest.hexdigest()

    def to_arrays(self, prefix: str) -> Arrays:
        """The bytes as arrays, whose names start with `prefix`."""
        parts = {name: data for name, data in self._asdict().items() if data or name == "values"}
        return {f"{prefix}/{name}": np.frombuffer(data, np.uint8) for name, data in parts.items()}

    @classmethod
    def from_arrays(cls, arrays: Arrays, prefix: str) -> "SentReply":
        return cls(*(bytes(arrays.get(f"{prefix}/{name}", b"")) for name in cls._fields))


@dataclass(eq=False)
class RawReplies:
    """The bytes of a round's replies, including the rejected ones."""

    estimator: Estimator
    plan: RoundPlan
    cohort: Cohort
    states: Mapping[int, StateVectors]  # the server's estimator states before the round
    committed: Mapping[int, Sequence[bytes]] | None  # as in `Auditor`; None without commitments
    _sent: dict[int, SentReply] = field(default_factory=dict)

    @property
    def sent(self) -> dict[int, SentReply]:
        """The replies of all devices that are not excluded."""
        return {i: reply for i, reply in self._sent.items() if i not in self.cohort.excluded}

    def add(self, device: int, values: Buffer, indices: bytes) -> bytes:
        """Keep a reply, as `RoundHook.received`; its commitment must continue a known state."""
        if self.committed is None:
            self._sent[device] = SentReply(values, indices)
            return indices
        indices, data = indices[:-COMMITMENT_BYTES], indices[-COMMITMENT_BYTES:]
        if len(data) < COMMITMENT_BYTES:
            reason = f"the state commitment has {len(data)} bytes instead of {COMMITMENT_BYTES}"
            raise MessageError(reason, key="indices", code="wrong-size")
        before = data[: len(EMPTY_DIGEST)]
        after = data[len(EMPTY_DIGEST) :]
        if not self.has_state(device):
            is_known = before == EMPTY_DIGEST
        elif device in self.cohort.recovered and before not in self.committed.get(device, ()):
            is_known = before == state_digest(self.recovered_state(device))
        else:
            is_known = before in self.committed.get(device, ())
        if not is_known:  # no proof of an attack: a restart of both ends can cause it
            reason = "the reply does not start from the state that the device committed to"
            raise MessageError(reason, Status.ABORTED, key="indices", code="mismatch")
        self._sent[device] = SentReply(values, indices, before, after)
        return indices

    def plan_of(self, device: int) -> RoundPlan:
        return self.cohort.plans.get(self.cohort.round_of(device), self.plan)

    def has_state(self, device: int) -> bool:
        """Return True if a device continues from the state after an earlier reply."""
        accepted = self.plan.last_accepted
        return accepted is not None and accepted[device].next_round > 0

    def recovered_state(self, device: int) -> StateVectors:
        """The private state that replaces a lost one in this round."""
        state = self.estimator.recover(self.states.get(device, {}), self.plan.model)
        return private_state(self.estimator, state)


class CommittedStates:
    """The device's half of audits: appends commitments to payloads, and keeps the states."""

    def __init__(self, estimator: Estimator) -> None:
        self._estimator = estimator
        self._kept: dict[int, deque[tuple[bytes, StateVectors]]] = {}

    def __call__(
        self, devices: Sequence[int], payloads: Payloads, before: DeviceStates, after: DeviceStates
    ) -> Payloads:
        committed = list(payloads)
        for slot, (device, payload) in enumerate(zip(devices, payloads, strict=True)):
            if payload is not None:
                old, new = (self._keep(device, states) for states in (before, after))
                committed[slot] = replace(payload, index_bytes=payload.index_bytes + old + new)
        return committed

    def find(self, device: int, digest: bytes) -> StateVectors | None:
        """The private state with this digest; None if it is no longer kept."""
        return dict(self._kept.get(device, ())).get(digest)

    def _keep(self, device: int, states: DeviceStates) -> bytes:
        state = private_state(self._estimator, states.get(device, NO_STATE).estimator)
        kept = self._kept.setdefault(device, deque(maxlen=_KEPT_STATES))
        digest, last = kept[-1] if kept else (EMPTY_DIGEST, {})
        if state.keys() != last.keys() or any(state[name] is not last[name] for name in state):
            digest = state_digest(state)
        kept.append((digest, state))
        return digest


def private_state(estimator: Estimator, state: StateVectors) -> StateVectors:
    """The vectors of a device's state that the server has no copy of."""
    return {name: vector for name, vector in state.items() if name not in estimator.replicated}


def state_digest(state: StateVectors) -> bytes:
    """The SHA-256 over the SHA-256 of each name and of its vector, in order of name."""
    parts = (sha256(name.encode()).digest() + array_digest(state[name]) for name in sorted(state))
    return sha256(b"".join(parts)).digest()


@dataclass(frozen=True, slots=True, eq=False)
class Case:
    """A reply to audit. Evidence and snapshots store it as JSON values and arrays."""

    device: int
    assignment: Assignment
    sent: SentReply
    known: StateVectors  # the server's copy of a part of the device's state before the round
    before: StateVectors | None = None  # the private state before the round, once it is uploaded
    after: StateVectors | None = None  # the private state after it, if that was needed

    def has_committed_states(self) -> bool:
        """Return True if the uploaded states match the digests in the reply."""
        pairs = (self.before, self.sent.before), (self.after, self.sent.after)
        return all(state is None or state_digest(state) == digest for state, digest in pairs)

    def split(self, coding: Coding) -> tuple[dict[str, Any], dict[str, NDArray[Any]]]:
        plan = self.assignment
        arrays = {"model": plan.model, **self.sent.to_arrays("sent")}
        states = {name: state for name in _STATES if (state := getattr(self, name)) is not None}
        for name, state in states.items():
            # Stored by index: the device chose the names, which may be invalid in a zip file.
            arrays |= {f"{name}/{i}": vector for i, vector in enumerate(state.values())}
        values = {
            "model_round": plan.round,
            "plan_id": plan.plan_id,
            "task": int(plan.tasks[0]),
            "subsets": plan.task_subsets(coding)[0].tolist(),
            "mask_key": plan.mask_key(0).hex(),
            "full_round": plan.full_round,
            "last_accepted": plan.last_accepted,
            "steps": plan.steps and len(plan.steps[0]),
            "states": {name: list(state) for name, state in states.items()},
        }
        return values, arrays

    @classmethod
    def join(cls, device: int, values: Mapping[str, Any], arrays: Arrays) -> "Case":
        """The inverse of `split`."""
        accepted = values["last_accepted"]
        assignment = Assignment(
            round=values["model_round"],
            plan_id=values["plan_id"],
            model=arrays["model"],
            permutation=None,
            tasks=np.array([values["task"]]),
            subsets=np.array([values["subsets"]]),
            common_mask_key=bytes.fromhex(values["mask_key"]),
            full_round=values["full_round"],
            last_accepted=accepted and (LastAccepted(*accepted[0]),),
            steps=[range(values["steps"])] if values.get("steps") else None,
        )
        states = {
            name: {key: arrays[f"{name}/{i}"] for i, key in enumerate(keys)}
            for name, keys in values["states"].items()
        }
        return cls(device, assignment, SentReply.from_arrays(arrays, "sent"), **states)
