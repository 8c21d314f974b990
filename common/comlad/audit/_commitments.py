"""The raw replies of an audited round, and the devices' commitments to their private states.

A device's private state is the part that the server has no copy of, such as momenta or errors. Each
reply ends with the SHA-256 of that state before and after the round, and an audited device uploads
the state. The first digest must equal the second digest of the device's last accepted reply.
Otherwise a device could invent a state that explains any reply.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from hashlib import sha256
from typing import NamedTuple

import numpy as np

from comlad.audit._settings import COMMITMENT_BYTES
from comlad.compression import Buffer
from comlad.engine import NO_STATE, Cohort, DeviceStates, Payloads, RoundPlan, array_digest
from comlad.errors import MessageError, Status
from comlad.estimators import Estimator, StateVectors
from comlad.problems import Arrays

EMPTY_DIGEST = sha256().digest()
# The states before and after two replies. The audit of a round ends before the next round closes.
_KEPT_STATES = 4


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
        before, after = data[: len(EMPTY_DIGEST)], data[len(EMPTY_DIGEST) :]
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
