"""Audit the saved replies of a finished run, without its devices.

No device can be asked for its private state, so each state is recomputed from the first round on.
This also exposes a false state that a device committed to in an unaudited round.
"""

from collections import defaultdict
from dataclasses import replace

from comlad.audit._auditor import Auditor
from comlad.audit._commitments import SentReply, state_digest
from comlad.estimators import StateVectors


class KeptReplies:
    """Verifies every accepted reply in chosen rounds of a replayed run."""

    def __init__(self, auditor: Auditor) -> None:
        self._auditor = auditor
        self._verifier = auditor.verifier
        self._scale = auditor.scale
        self._has_commitments = auditor.has_commitments
        # The correct state, by device id and by the digest that the device committed to.
        self._states = defaultdict[int, dict[bytes, StateVectors]](dict)

    def verify(self, *, is_drawn: bool) -> dict[int, str]:
        """Follow the open round once its replies have arrived.

        If the round is drawn, return the fault in each device's reply, or an empty string if none.
        """
        replies = self._auditor.replies
        sent = self._auditor.replies.sent
        if self._has_commitments:
            for device in filter(replies.has_state, replies.cohort.recovered):
                state = replies.recovered_state(device)
                self._states[device][state_digest(state)] = state
        reasons = {}
        for device in sorted(replies.cohort.accepted) if is_drawn or self._has_commitments else ():
            case = self._auditor.case(device, sent[device])
            note = ""
            if self._has_commitments:
                states = self._states[device]
                before = states[case.sent.before] if replies.has_state(device) else {}
                if device not in replies.cohort.recovered:
                    for outdated in states.keys() - self._auditor.committed.get(device, ()):
                        del states[outdated]
                states[case.sent.after] = self._verifier.state_after(replace(case, before=before))
                if is_drawn and (state_digest(before) != case.sent.before):
                    note = "; its earlier state was forged, or its host rounds differently"
                corrected = SentReply(case.sent.values, case.sent.indices, state_digest(before))
                case = replace(case, sent=corrected, before=before)
            if is_drawn:
                self._scale, reason, *_ = self._verifier.verify(case, self._scale)
                reasons[device] = reason and reason + note
        return reasons
