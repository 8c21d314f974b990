"""The devices' half of audits: commitments to their private states.

A device's private state is the part that the server has no copy of, such as momenta or errors. Each
reply contains the SHA-256 of that state before and after the round, and an audited device uploads
the state. The first digest must equal the second digest of the device's last accepted reply.
Otherwise a device could invent a state that explains any reply.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from hashlib import sha256

from comlad.algorithms.estimators import Estimator, StateVectors
from comlad.rounds._arithmetic import array_digest
from comlad.rounds._device import Payloads
from comlad.rounds._states import NO_STATE, DeviceStates

EMPTY_DIGEST = sha256().digest()  # the digest of a state without vectors
DIGEST_BYTES = len(EMPTY_DIGEST)

_ByDigest = dict[bytes, StateVectors]  # usually the states before and after one reply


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
