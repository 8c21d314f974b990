"""Audits: the server recomputes random replies, and bans devices whose replies are wrong.

The `Auditor` is a round hook (see `comlad.rounds.RoundHook`). After each round, it has the engine
fetch the private states of the sampled devices, and recomputes their replies. A device whose state
does not arrive is suspended until it delivers (`_debts.py`). `Audit` holds the settings, and
`RoundAudit` the audits of one round.

Three more hooks limit the damage. `Rollback` removes a banned device's wrong updates from the
model, `Lookback` recomputes all replies of a suspicious device, and `Reassignment` gives the
subsets of silent and banned devices to the others.

Read `_auditor.py` first, then `_verifier.py`. The idea of audits is due to Gupta and Vaidya,
arXiv 1912.09528. See docs/guides/audits.md.
"""

from comlad.audit._auditor import Auditor, RoundAudit
from comlad.audit._commitments import Case, CommittedStates, SentReply
from comlad.audit._comparison import (
    has_negligible_tolerance,
    has_same_arithmetic,
    why_honest_hosts_may_fail,
    why_tolerance_is_unsafe,
)
from comlad.audit._debts import Debt
from comlad.audit._kept_replies import KeptReplies
from comlad.audit._lookback import Lookback
from comlad.audit._reassignment import Reassignment
from comlad.audit._rollback import Rollback
from comlad.audit._settings import COMMITMENT_BYTES, Audit, needs_commitments, with_audit_defaults
from comlad.audit._verifier import Verdict, Verifier

__all__ = [
    "COMMITMENT_BYTES",
    "Audit",
    "Auditor",
    "Case",
    "CommittedStates",
    "Debt",
    "KeptReplies",
    "Lookback",
    "Reassignment",
    "Rollback",
    "RoundAudit",
    "SentReply",
    "Verdict",
    "Verifier",
    "has_negligible_tolerance",
    "has_same_arithmetic",
    "needs_commitments",
    "why_honest_hosts_may_fail",
    "why_tolerance_is_unsafe",
    "with_audit_defaults",
]
