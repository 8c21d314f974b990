"""Audits: the server computes random replies again, and excludes devices that sent others.

    replies = auditor.replies(plan, state, recovered)    # keeps the bytes of each reply
    draw = auditor.draw(plan.round, rng)                 # after the last reply
    audit = auditor.begin(replies, draw.devices(replies.sent, distances), new_state)
    while not audit.is_complete:
        audit.compute(states)                            # those of `audit.wanted()`
    auditor.conclude(audit)

The idea is that of Gupta and Vaidya, arXiv 1912.09528. See docs/audits.md.
"""

from comlad.audit._auditor import Auditor, Ledger, RoundAudit, StateRequest
from comlad.audit._commitments import AuditedReplies, CommittedStates, SentReply
from comlad.audit._comparison import could_give
from comlad.audit._draw import Draw, expected_rounds
from comlad.audit._kept_replies import KeptReplies
from comlad.audit._verifier import Case, Verdict, Verifier, unlike_host_risk

__all__ = [
    "AuditedReplies",
    "Auditor",
    "Case",
    "CommittedStates",
    "Draw",
    "KeptReplies",
    "Ledger",
    "RoundAudit",
    "SentReply",
    "StateRequest",
    "Verdict",
    "Verifier",
    "could_give",
    "expected_rounds",
    "unlike_host_risk",
]
