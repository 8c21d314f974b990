"""The results of a run: per-round records, running totals, the live status and the summary.

`comlad_server.storage` writes the files in a run directory, and `RunReader` reads them. Read
_records.py first, which defines the record of one round, and then _totals.py, which sums these
records.
"""

from comlad_server.records._assignment import AssignmentRecord
from comlad_server.records._coverage import Coverage, describe_covered, reporters_of
from comlad_server.records._device_table import device_table
from comlad_server.records._metrics import (
    Metrics,
    SiteEvaluation,
    describe_metrics,
    finite,
    metrics_from_json,
    metrics_to_json,
    site_metrics,
)
from comlad_server.records._reader import (
    RunReader,
    check_skipped_rounds,
    read_summary,
    skipped_too_many,
    translate_read_errors,
)
from comlad_server.records._records import (
    AuditRecord,
    Finding,
    Participation,
    ReplyMeasures,
    RollbackRecord,
    RoundRecord,
    measure_replies,
    model_sha256,
    read_participation,
)
from comlad_server.records._saving import float32_round_bytes, two_way_saving
from comlad_server.records._site_totals import SiteTotals
from comlad_server.records._sites import SiteTable, describe_versions, name_sites
from comlad_server.records._status import DeviceStatus, RunState, RunStatus
from comlad_server.records._totals import (
    REPLY_KINDS,
    Totals,
    describe_audits,
    describe_membership_change,
    describe_skipped,
    staleness_advice,
)

__all__ = [
    "REPLY_KINDS",
    "AssignmentRecord",
    "AuditRecord",
    "Coverage",
    "DeviceStatus",
    "Finding",
    "Metrics",
    "Participation",
    "ReplyMeasures",
    "RollbackRecord",
    "RoundRecord",
    "RunReader",
    "RunState",
    "RunStatus",
    "SiteEvaluation",
    "SiteTable",
    "SiteTotals",
    "Totals",
    "check_skipped_rounds",
    "describe_audits",
    "describe_covered",
    "describe_membership_change",
    "describe_metrics",
    "describe_skipped",
    "describe_versions",
    "device_table",
    "finite",
    "float32_round_bytes",
    "measure_replies",
    "metrics_from_json",
    "metrics_to_json",
    "model_sha256",
    "name_sites",
    "read_participation",
    "read_summary",
    "reporters_of",
    "site_metrics",
    "skipped_too_many",
    "staleness_advice",
    "translate_read_errors",
    "two_way_saving",
]
