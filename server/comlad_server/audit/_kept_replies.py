"""Audit the saved replies of a finished run, without its devices.

No device can be asked for its private state, so each state is recomputed from the first round on.
This also exposes a false state that a device committed to in an unaudited round.
"""

from collections import defaultdict
from dataclasses import replace

from comlad.algorithms.estimators import StateVectors
from comlad.rounds import state_digest
from comlad_server.audit._auditor import Auditor
from comlad_server.audit._evidence import Case, SentReply


class KeptReplies:
    """Verifies every accepted reply in chosen rounds of a replayed run."""

    def __init__(self, auditor: Auditor) -> None:
        self._auditor = auditor
        self._verifier = auditor.verifier
        self._scale = auditor.scale
        self._has_commitments = auditor.known_states.has_commitments
        # For each device id, maps each committed digest to the correct state.
        self._states: dict[int, dict[bytes, StateVectors]] = defaultdict(dict)

    def verify(self, *, is_drawn: bool) -> dict[int, str]:
        """Process the open round. Call this in every round, once its replies have arrived.

        Args:
            is_drawn: Whether to verify the replies. Otherwise only the private states are updated.

        Returns:
            A mapping from device id to the fault in its reply, which is empty if the reply passed.
        """
        if not (is_drawn or self._has_commitments):
            return {}

        replies = self._auditor.replies
        sent = replies.sent
        if self._has_commitments:
            for device in replies.recovered_devices():
                state = replies.recovered_state(device)
                self._states[device][state_digest(state)] = state

        reasons = {}
        for device in sorted(replies.cohort.accepted):
            case = self._auditor.known_states.case_of(replies, device, sent[device])
            if self._has_commitments:
                case = self._advance_state(case)
            if not is_drawn:
                continue

            verdict = self._verifier.verify(case, self._scale)
            self._scale = verdict.scale
            reasons[device] = verdict.reason
            committed_to_wrong_state = case.sent.before != sent[device].before
            if verdict.reason and committed_to_wrong_state:
                reasons[device] += "; its earlier state was forged, or its host rounds differently"
        return reasons

    def _advance_state(self, case: Case) -> Case:
        """Store the true state after a reply; return the case with the true state before it."""
        replies = self._auditor.replies
        device = case.device
        states = self._states[device]
        before = states[case.sent.before] if replies.has_state(device) else {}

        if device not in replies.cohort.recovered:
            for outdated in states.keys() - self._auditor.known_states.committed.get(device, ()):
                del states[outdated]
        states[case.sent.after] = self._verifier.state_after(replace(case, before=before))

        corrected = SentReply(case.sent.values, case.sent.indices, before=state_digest(before))
        return replace(case, sent=corrected, before=before)
