"""The replies of an audited run, and the commitments of devices to their estimator states.

Only a device has its momenta or errors, its private state. So each reply ends with the SHA-256 of
that state before and after it, and an audited device sends the state. The first digest must be the
second one of its last accepted reply: a device could else make up a state that explains any reply.
"""

from collections import defaultdict, deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from hashlib import sha256
from typing import NamedTuple

from comlad.compression import Buffer, Payload
from comlad.engine import (
    NO_STATE,
    DeviceGroup,
    DeviceStates,
    Replies,
    RoundPlan,
    ServerState,
    array_digest,
)
from comlad.errors import MessageError, Status
from comlad.estimators import Estimator, StateVectors
from comlad.experiment import COMMITMENT_BYTES, Prepared

EMPTY_DIGEST = sha256().digest()
# Those before and after two replies: the audit of a round ends before the next round closes.
_KEPT_STATES = 4


class SentReply(NamedTuple):
    """The bytes of a reply, and the digests of the private state, if the estimator has one."""

    values: Buffer
    indices: bytes
    before: bytes = b""
    after: bytes = b""

    def digest(self) -> str:
        """The SHA-256 of all bytes, in hexadecimal digits."""
        digest = sha256(self.values)
        digest.update(self.indices + self.before + self.after)
        return digest.hexdigest()


class AuditedReplies(Replies):
    """The replies to a round, with their bytes.

    Args:
        prepared: The experiment.
        plan: The round's.
        state: The server's state before the round.
        committed: By device id, the digests of the states from which it may continue.
        recovered: The devices that fetched a lost state in this round; may still grow.
    """

    def __init__(
        self,
        prepared: Prepared,
        plan: RoundPlan,
        state: ServerState,
        committed: Mapping[int, Sequence[bytes]],
        recovered: Collection[int],
    ) -> None:
        super().__init__(prepared, plan)
        self.sent: dict[int, SentReply] = {}  # also the rejected ones
        self.recovered = recovered
        self._states, self._committed = state.estimator_states, committed

    def accept(self, device: int, value_bytes: Buffer, index_bytes: bytes) -> None:
        if device in self._missing:
            digests: tuple[bytes, ...] = ()
            if self.prepared.commitment_bytes:
                digests = self._read_commitment(device, index_bytes[-COMMITMENT_BYTES:])
                index_bytes = index_bytes[:-COMMITMENT_BYTES]
            self.sent[device] = SentReply(value_bytes, index_bytes, *digests)
        super().accept(device, value_bytes, index_bytes)

    def exclude(self, device: int, reason: str) -> None:
        self.sent.pop(device, None)
        super().exclude(device, reason)

    def has_state(self, device: int) -> bool:
        """Check that a device continues from the state after an earlier reply."""
        accepted = self.plan.last_accepted
        return accepted is not None and accepted[device].next_round > 0

    def replicated_state(self, device: int) -> StateVectors:
        """The part of a device's state before the round of which the server has a copy."""
        names = self.prepared.experiment.estimator.replicated if self.has_state(device) else ()
        return {name: self._states[device][name] for name in names}

    def recovered_state(self, device: int) -> StateVectors:
        """The private state that replaces a lost one in this round."""
        estimator = self.prepared.experiment.estimator
        state = estimator.recover(self._states.get(device, {}), self.plan.model)
        return private_state(estimator, state)

    def _read_commitment(self, device: int, data: bytes) -> tuple[bytes, bytes]:
        if len(data) < COMMITMENT_BYTES:
            raise MessageError(f"a commitment of {len(data)} bytes: must be {COMMITMENT_BYTES}")
        before, after = data[: len(EMPTY_DIGEST)], data[len(EMPTY_DIGEST) :]
        if not self.has_state(device):
            is_known = before == EMPTY_DIGEST
        else:
            is_known = before in self._committed.get(device, ()) or (
                device in self.recovered and before == state_digest(self.recovered_state(device))
            )
        if not is_known:  # no proof of an attack: restarts of both ends can cause it
            reason = "a reply from an unknown estimator state: must be the committed one"
            raise MessageError(reason, Status.ABORTED)
        return before, after


class CommittedStates:
    """The private states to which the devices of a process have committed in their last replies."""

    def __init__(self) -> None:
        self._kept = defaultdict[int, deque[tuple[bytes, StateVectors]]](
            lambda: deque(maxlen=_KEPT_STATES)
        )

    def commit(
        self,
        group: DeviceGroup,
        payloads: Sequence[Payload | None],
        before: DeviceStates,
        after: DeviceStates,
    ) -> list[Payload | None]:
        """Append the commitments to the payloads of `device_messages`, and keep the states."""
        committed = list(payloads)
        for slot, (device, payload) in enumerate(zip(group.devices, payloads, strict=True)):
            if payload is not None:
                old, new = (self._keep(group.estimator, device, each) for each in (before, after))
                committed[slot] = replace(payload, index_bytes=payload.index_bytes + old + new)
        return committed

    def find(self, device: int, digest: bytes) -> StateVectors | None:
        """The private state with a digest; None if it is not kept."""
        return dict(self._kept.get(device, ())).get(digest)

    def _keep(self, estimator: Estimator, device: int, states: DeviceStates) -> bytes:
        state = private_state(estimator, states.get(device, NO_STATE).estimator)
        kept = self._kept[device]
        digest, last = kept[-1] if kept else (EMPTY_DIGEST, {})
        if state.keys() != last.keys() or any(state[name] is not last[name] for name in state):
            digest = state_digest(state)
        kept.append((digest, state))
        return digest


def private_state(estimator: Estimator, state: StateVectors) -> StateVectors:
    """The vectors of a device's state of which the server has no copy."""
    return {name: vector for name, vector in state.items() if name not in estimator.replicated}


def state_digest(state: StateVectors) -> bytes:
    """The SHA-256 of the SHA-256 of each name and of its vector, in the order of the names."""
    parts = (sha256(name.encode()).digest() + array_digest(state[name]) for name in sorted(state))
    return sha256(b"".join(parts)).digest()
