"""Audit the kept replies of a finished run, without its devices.

No device can be asked for its private state. So each state is computed from the first round on.
That also finds a false state to which a device committed in a round without an audit.
"""

from collections import defaultdict
from dataclasses import replace

from comlad.audit._auditor import Auditor
from comlad.audit._commitments import AuditedReplies, SentReply, state_digest
from comlad.audit._verifier import Verifier
from comlad.estimators import StateVectors
from comlad.experiment import Prepared


class KeptReplies:
    """Verifies all accepted replies of some rounds of a run that is repeated.

    Args:
        prepared: The experiment.
        auditor: That of the repeated run.
    """

    def __init__(self, prepared: Prepared, auditor: Auditor) -> None:
        self._verifier, self._auditor = Verifier(prepared), auditor
        self._scale = auditor.ledger.scale
        self._has_commitments = bool(prepared.commitment_bytes)
        # By device id and the digest to which it has committed, the state that it should have.
        self._states = defaultdict[int, dict[bytes, StateVectors]](dict)

    def verify(self, replies: AuditedReplies, *, is_drawn: bool) -> dict[int, str]:
        """Follow the next round, before it closes.

        Returns:
            If the round is drawn, by device id what is wrong with its reply, or an empty text.
        """
        if self._has_commitments:
            for device in filter(replies.has_state, replies.recovered):
                state = replies.recovered_state(device)
                self._states[device][state_digest(state)] = state
        reasons = {}
        for device in replies.accepted if is_drawn or self._has_commitments else ():
            case, note = self._auditor.case(replies, device), ""
            if self._has_commitments:
                before = self._states[device][case.sent.before] if replies.has_state(device) else {}
                if device not in replies.recovered:
                    self._forget(device)
                after = self._verifier.state_after(replace(case, before=before))
                self._states[device][case.sent.after] = after
                if is_drawn and (state_digest(before) != case.sent.before):
                    note = "; its state was false before, or its host is unlike this one"
                sent = SentReply(case.sent.values, case.sent.indices, state_digest(before))
                case = replace(case, sent=sent, before=before)
            if is_drawn:
                self._scale, reason, *_ = self._verifier.verify(case, self._scale)
                reasons[device] = reason and reason + note
        return reasons

    def _forget(self, device: int) -> None:
        """Drop the states from which a device can no longer continue."""
        states = self._states[device]
        for digest in states.keys() - self._auditor.ledger.committed.get(device, ()):
            del states[digest]
