"""Audit the saved replies of a finished run, without its devices.

No device can be asked for its private state, so each state is recomputed from the first round on.
This also exposes a false state that a device committed to in an unaudited round.
"""

from comlad_server.audit._auditor import Auditor


class KeptReplies:
    """Verifies every accepted reply in chosen rounds of a replayed run."""

    def __init__(self, auditor: Auditor) -> None:
        self._auditor = auditor
        self._verifier = auditor.verifier
        self._scale = auditor.scale

    def verify(self, *, is_drawn: bool) -> dict[int, str]:
        """Process the open round. Call this in every round, once its replies have arrived.

        Args:
            is_drawn: Whether to verify the replies. Otherwise only the private states are updated.

        Returns:
            A mapping from device id to the fault in its reply, which is empty if the reply passed.
        """
        if not is_drawn:
            return {}

        replies = self._auditor.replies
        sent = replies.sent

        reasons = {}
        for device in sorted(replies.cohort.accepted):
            case = replies.case_of(device, sent[device])

            verdict = self._verifier.verify(case, self._scale)
            self._scale = verdict.scale
            reasons[device] = verdict.reason
        return reasons
