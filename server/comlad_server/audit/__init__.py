"""Audits: the server recomputes random replies, and bans devices whose replies are wrong.

The `Auditor` is a round hook (see `comlad_server.hooks.RoundHook`). After each round, it
recomputes the replies of some devices. These are stateless, so a reply follows from the round's
plan alone. `comlad.rounds.Audit` holds the settings, and `RoundAudit` the audits of one round. A
ban is provisional until `_confirmation.py` has checked that the server has not made the mistake.

Three more hooks limit the damage. `LossAlarm` has a whole round audited if its step has raised the
loss. `Rollback` removes a banned device's wrong updates from the model, and `Reassignment` gives
the subsets of silent and banned devices to the others.

Read `_auditor.py` first, then `_verifier.py` and `_sanctions.py`. The idea of audits is due to
Gupta and Vaidya, arXiv 1912.09528. See docs/guides/audits.md.
"""

from comlad_server.audit._auditor import Auditor
from comlad_server.audit._comparison import (
    has_negligible_tolerance,
    has_same_arithmetic,
    why_tolerance_is_unsafe,
)
from comlad_server.audit._confirmation import describe_miscomputations
from comlad_server.audit._evidence import Case, SentReply
from comlad_server.audit._loss_alarm import LossAlarm, SampleLoss
from comlad_server.audit._reassignment import Reassignment
from comlad_server.audit._rollback import Rollback
from comlad_server.audit._verifier import AuditVerdict, Verifier

__all__ = [
    "AuditVerdict",
    "Auditor",
    "Case",
    "LossAlarm",
    "Reassignment",
    "Rollback",
    "SampleLoss",
    "SentReply",
    "Verifier",
    "describe_miscomputations",
    "has_negligible_tolerance",
    "has_same_arithmetic",
    "why_tolerance_is_unsafe",
]
