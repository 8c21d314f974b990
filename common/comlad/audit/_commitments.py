"""The evidence for an audit: raw replies, and the devices' commitments to their private states.

A device's private state is the part that the server has no copy of, such as momenta or errors. Each
reply contains the SHA-256 of that state before and after the round, and an audited device uploads
the state. The first digest must equal the second digest of the device's last accepted reply.
Otherwise a device could invent a state that explains any reply.
"""

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from hashlib import sha256
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.audit._settings import COMMITMENT_BYTES
from comlad.coding import Coding
from comlad.compression import Buffer
from comlad.coordinator import Cohort, ReplyStatus
from comlad.errors import MessageError, Status
from comlad.estimators import Estimator, StateVectors
from comlad.problems import Arrays
from comlad.rounds import (
    NO_STATE,
    Assignment,
    DeviceStates,
    LastAccepted,
    Payloads,
    Plans,
    RoundPlan,
    StateRequest,
    array_digest,
)

EMPTY_DIGEST = sha256().digest()  # the digest of a state without vectors
DIGEST_BYTES = len(EMPTY_DIGEST)

_ByDigest = dict[bytes, StateVectors]  # usually the states before and after one reply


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
        """The bytes as uint8 arrays named `prefix`/FIELD. Only `values` is included if empty."""
        arrays = {}
        for name, data in self._asdict().items():
            if data or name == "values":
                arrays[f"{prefix}/{name}"] = np.frombuffer(data, np.uint8)
        return arrays

    @classmethod
    def from_arrays(cls, arrays: Arrays, prefix: str) -> "SentReply":
        """The inverse of `to_arrays`."""
        fields = {name: bytes(arrays.get(f"{prefix}/{name}", b"")) for name in cls._fields}
        return cls(**fields)


@dataclass(eq=False)
class RawReplies:
    """The bytes of a round's replies, including the rejected ones."""

    estimator: Estimator
    plan: RoundPlan
    cohort: Cohort
    earlier_plans: Plans
    states: Mapping[int, StateVectors]  # the server's estimator states before the round
    committed: Mapping[int, Sequence[bytes]] | None  # as in `Auditor`; None without commitments
    _sent: dict[int, SentReply] = field(default_factory=dict)

    @property
    def sent(self) -> dict[int, SentReply]:
        """The replies of all devices that are neither excluded nor suspended."""
        ignored = self.cohort.excluded | self.cohort.with_status(ReplyStatus.SUSPENDED)
        return {device: reply for device, reply in self._sent.items() if device not in ignored}

    def add(self, device: int, values: Buffer, indices: bytes, commitment: bytes) -> None:
        """Keep a reply.

        Raises:
            MessageError: The commitment has the wrong size, or does not start from a known state.
        """
        if self.committed is None:
            self._sent[device] = SentReply(values, indices)
            return

        if len(commitment) != COMMITMENT_BYTES:
            reason = (
                f"the state commitment has {len(commitment)} bytes instead of {COMMITMENT_BYTES}"
            )
            raise MessageError(reason, key="commitment", code="wrong-size")
        before = commitment[:DIGEST_BYTES]
        after = commitment[DIGEST_BYTES:]

        allowed_digests = self.committed.get(device, ())
        if not self.has_state(device):
            is_known = before == EMPTY_DIGEST
        elif device in self.cohort.recovered and before not in allowed_digests:
            is_known = before == state_digest(self.recovered_state(device))
        else:
            is_known = before in allowed_digests
        if not is_known:  # not proof of an attack: a restart of both ends can cause it
            reason = "the reply does not start from the state that the device committed to"
            raise MessageError(reason, Status.ABORTED, key="commitment", code="mismatch")

        self._sent[device] = SentReply(values, indices, before=before, after=after)

    def plan_of(self, device: int) -> RoundPlan:
        """The plan that a device replied to; in asynchronous rounds it may be an earlier one."""
        return self.earlier_plans.get(self.cohort.round_of(device), self.plan)

    def has_state(self, device: int) -> bool:
        """Return True if a device continues from the state after an earlier reply."""
        accepted = self.plan.last_accepted
        return accepted is not None and accepted[device].next_round > 0

    def recovered_devices(self) -> list[int]:
        """The devices that replace a lost state in this round."""
        return [device for device in self.cohort.recovered if self.has_state(device)]

    def recovered_state(self, device: int) -> StateVectors:
        """The private state that replaces a lost one in this round."""
        state = self.estimator.recover(self.states.get(device, {}), self.plan.model)
        return private_state(self.estimator, state)


@dataclass(eq=False)
class _KeptStates:
    """The private states of one device that an audit may ask for."""

    # The audit of a round ends before the next round closes, unless it suspends the device.
    recent: deque[_ByDigest] = field(default_factory=lambda: deque(maxlen=2))
    # A suspended device that shares a process keeps replying. None of those replies is accepted,
    # so these two stay until the device is reinstated.
    last_accepted: _ByDigest = field(default_factory=dict)
    requested: _ByDigest = field(default_factory=dict)

    last_digest: bytes = EMPTY_DIGEST  # of the state after the last reply
    last_state: StateVectors = field(default_factory=dict)

    def add_reply(self, before: StateVectors, after: StateVectors) -> bytes:
        """Keep the states before and after a reply, and return their concatenated digests."""
        # A reply usually starts from the state after the previous one, which is already hashed.
        is_hashed = _is_same_state(before, self.last_state)
        digest_before = self.last_digest if is_hashed else state_digest(before)
        digest_after = state_digest(after)

        was_accepted = digest_before == self.last_digest
        if self.recent and was_accepted:
            self.last_accepted = self.recent[-1]
            self.requested = {}
        self.recent.append({digest_before: before, digest_after: after})
        self.last_digest = digest_after
        self.last_state = after
        return digest_before + digest_after


class CommittedStates:
    """The device's half of audits: adds commitments to payloads, and keeps the states."""

    def __init__(self, estimator: Estimator) -> None:
        self._estimator = estimator
        self._kept: dict[int, _KeptStates] = {}  # by device id

    def __call__(
        self, devices: Sequence[int], payloads: Payloads, before: DeviceStates, after: DeviceStates
    ) -> Payloads:
        """Add the digests of each device's private states to its payload."""
        committed = list(payloads)
        for slot, (device, payload) in enumerate(zip(devices, payloads, strict=True)):
            if payload is None:
                continue
            kept = self._kept.setdefault(device, _KeptStates())
            commitment = kept.add_reply(
                before=private_state(self._estimator, before.get(device, NO_STATE).estimator),
                after=private_state(self._estimator, after.get(device, NO_STATE).estimator),
            )
            committed[slot] = replace(payload, commitment=commitment)
        return committed

    def find(self, device: int, digest: bytes) -> StateVectors | None:
        """The private state with this digest; None if it is no longer kept.

        Both states of the audited reply are then kept until another reply has been accepted.
        """
        kept = self._kept.get(device)
        if kept is None:
            return None
        # Newest first: an audit begins with the state before a reply, which also ends the last one.
        for states in (kept.requested, *reversed(kept.recent), kept.last_accepted):
            if digest in states:
                kept.requested = states
                return states[digest]
        return None

    def restore(self, device: int, states: Iterable[StateVectors]) -> None:
        """Let `find` return these whole estimator states, which an earlier process has saved."""
        restored = {}
        for state in states:
            private = private_state(self._estimator, state)
            restored[state_digest(private)] = private
        if restored:
            self._kept.setdefault(device, _KeptStates()).requested = restored


def _is_same_state(state: StateVectors, other: StateVectors) -> bool:
    """Return True if two states consist of the same array objects."""
    return state.keys() == other.keys() and all(state[name] is other[name] for name in state)


def private_state(estimator: Estimator, state: StateVectors) -> StateVectors:
    """The vectors of a device's state that the server has no copy of."""
    return {name: vector for name, vector in state.items() if name not in estimator.replicated}


def state_digest(state: StateVectors) -> bytes:
    """The SHA-256 over the SHA-256 of each name and of its vector, in order of name."""
    digest = sha256()
    for name in sorted(state):
        digest.update(sha256(name.encode()).digest())
        digest.update(array_digest(state[name]))
    return digest.digest()


@dataclass(frozen=True, slots=True, eq=False)
class Case:
    """A reply to audit. Evidence and snapshots store it as JSON values and arrays."""

    device: int
    assignment: Assignment
    sent: SentReply
    known: StateVectors  # the server's copy of a part of the device's state before the round
    before: StateVectors | None = None  # the private state before the round, once it is uploaded
    after: StateVectors | None = None  # the private state after it, if that was needed

    def next_request(self) -> StateRequest | None:
        """The upload that the audit needs next: the state before the reply, then the one after it.

        Returns None if the method has no private state, or if that state has no vectors.
        """
        digest = self._next_digest()
        if not digest or digest == EMPTY_DIGEST:
            return None
        return StateRequest(self.device, digest)

    def with_next_state(self, uploaded: StateVectors) -> "Case":
        """Add the state from `next_request`; pass an empty state if there was no request."""
        has_commitment = bool(self._next_digest())
        if not has_commitment:
            return self
        if self.before is None:
            return replace(self, before=uploaded)
        return replace(self, after=uploaded)

    def _next_digest(self) -> bytes:
        return self.sent.before if self.before is None else self.sent.after

    def has_committed_states(self) -> bool:
        """Return True if the uploaded states match the digests in the reply."""
        if self.before is not None and state_digest(self.before) != self.sent.before:
            return False
        return self.after is None or state_digest(self.after) == self.sent.after

    def split(self, coding: Coding) -> tuple[dict[str, Any], dict[str, NDArray[Any]]]:
        """Serialize the case, except for `device`, as JSON values and named arrays."""
        assignment = self.assignment
        arrays = {"model": assignment.model, **self.sent.to_arrays("sent")}

        states = {"known": self.known, "before": self.before, "after": self.after}
        vector_names = {}
        for state_name, state in states.items():
            if state is None:
                continue
            vector_names[state_name] = list(state)
            # Stored by index: the device chose the names, which may be invalid in a zip file.
            for index, vector in enumerate(state.values()):
                arrays[f"{state_name}/{index}"] = vector

        values = {
            "model_round": assignment.round,
            "plan_id": assignment.plan_id,
            "task": int(assignment.tasks[0]),
            "subsets": assignment.task_subsets(coding)[0].tolist(),
            "mask_key": assignment.mask_key(0).hex(),
            "full_round": assignment.full_round,
            "max_staleness": assignment.max_staleness,
            "last_accepted": assignment.last_accepted,
            "steps": len(assignment.steps[0]) if assignment.steps else assignment.steps,
            "states": vector_names,
        }
        return values, arrays

    @classmethod
    def join(cls, device: int, values: Mapping[str, Any], arrays: Arrays) -> "Case":
        """The inverse of `split`."""
        last_accepted = values["last_accepted"]
        if last_accepted:
            last_accepted = (LastAccepted(*last_accepted[0]),)
        assignment = Assignment(
            round=values["model_round"],
            plan_id=values["plan_id"],
            model=arrays["model"],
            permutation=None,
            tasks=np.array([values["task"]]),
            subsets=np.array([values["subsets"]]),
            common_mask_key=bytes.fromhex(values["mask_key"]),
            full_round=values["full_round"],
            max_staleness=values["max_staleness"],
            last_accepted=last_accepted,
            steps=[range(values["steps"])] if values.get("steps") else None,
        )

        states = {}
        for state_name, vector_names in values["states"].items():
            states[state_name] = {
                name: arrays[f"{state_name}/{index}"] for index, name in enumerate(vector_names)
            }
        return cls(device, assignment, SentReply.from_arrays(arrays, "sent"), **states)
