"""The server's knowledge of the devices' private states, from which an audit starts."""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace

from comlad.algorithms.estimators import LAST_MODEL, Vector
from comlad.errors import MessageError
from comlad.rounds import EMPTY_DIGEST, ServerState, needs_commitments, state_digest
from comlad_server.audit._evidence import Case, RawReplies, SentReply
from comlad_server.audit._verifier import Verifier
from comlad_server.rounds import HookState
from comlad_server.stages import Method


@dataclass(frozen=True, slots=True, eq=False)
class KnownStates:
    """The commitments of the devices between two rounds, and their previous model.

    Attributes:
        method: The method whose replies are audited.
        verifier: Decodes the replies.
        has_commitments: True if each reply has the digests of the device's private state.
        committed: Maps a device id to the digests of the private states from which it may continue.
            The first follows its last accepted reply. A second one is the replacement that the
            server sent after the device had lost that state.
        last_model: The previous model, if that is the estimator's only state.
    """

    method: Method
    verifier: Verifier
    has_commitments: bool
    committed: Mapping[int, tuple[bytes, ...]]
    last_model: Vector | None

    @classmethod
    def restored(cls, method: Method, verifier: Verifier, saved: HookState) -> "KnownStates":
        """The inverse of `state`. In a new run, `saved` has none of its entries."""
        committed = {}
        for device, digests in saved.values.get("committed", {}).items():
            committed[int(device)] = tuple(bytes.fromhex(digest) for digest in digests)
        return cls(
            method=method,
            verifier=verifier,
            has_commitments=needs_commitments(method.state),
            committed=committed,
            last_model=saved.arrays.get("last_model"),
        )

    def state(self) -> HookState:
        """The entries for the auditor's state in a checkpoint."""
        committed = {}
        for device, digests in self.committed.items():
            committed[str(device)] = [digest.hex() for digest in digests]

        arrays = {}
        if self.last_model is not None:
            arrays["last_model"] = self.last_model
        return HookState({"committed": committed}, arrays)

    def case_of(self, replies: RawReplies, device: int, sent: SentReply) -> Case:
        """A reply in the round that starts from these states, with the state of its device."""
        plan = replace(replies.plan, participants=replies.cohort.participants)
        assignment = plan.assignment_for([device])
        steps = replies.cohort.steps.get(device, 0)
        assignment = assignment.with_steps([steps], self.method.local.settings.steps)
        stateless = Case(device, assignment, sent, known={})
        if not replies.has_state(device):
            return stateless

        replicated = self.method.estimator.replicated
        case = replace(stateless, known={name: replies.states[device][name] for name in replicated})
        if self.last_model is None:
            return case

        # With Byz-VR-MARINA, a device that has lost the previous model compresses zeros. Such a
        # reply is audited without that model.
        was_recovered = device in replies.cohort.recovered
        may_lack_model = was_recovered or EMPTY_DIGEST in self.committed.get(device, ())
        if may_lack_model:
            with suppress(MessageError):
                payload = self.verifier.read(case)
                if not payload.values.any():
                    return case
        return replace(case, known={LAST_MODEL: self.last_model})

    def after_round(self, replies: RawReplies, state: ServerState) -> "KnownStates":
        """The states from which the devices may continue after the round that led to `state`."""
        sent = replies.sent
        committed = dict(self.committed)
        for device in replies.recovered_devices():
            after_last_reply = committed.get(device, ())[:1]  # drops an earlier replacement
            replacement = state_digest(replies.recovered_state(device))
            committed[device] = (*after_last_reply, replacement)

        just_accepted = [
            device
            for device, accepted in state.last_accepted.items()
            if accepted.next_round == state.round
        ]
        for device in just_accepted:
            committed[device] = (sent[device].after,)

        # Devices adopt a model as their previous one only if the round made a step.
        last_model = self.last_model
        if just_accepted and self.method.estimator.uses_last_model and not self.has_commitments:
            last_model = replies.plan.model
        return replace(self, committed=committed, last_model=last_model)

    def after_restart(self) -> "KnownStates":
        """Assume that any device may have lost the previous model, since no file records that."""
        if self.last_model is None:
            return self
        return replace(self, committed=dict.fromkeys(self.committed, (EMPTY_DIGEST,)))
