"""The results of a run: per-round records, running totals, the live status and the final summary.

`comlad_server` writes the files in a run directory, and `RunReader` reads them. Read _records.py
first, which defines the record of one round, and then _totals.py, which sums these records.
"""

from comlad.runs._assignment import AssignmentRecord
from comlad.runs._bytes import (
    BYTE_UNITS,
    ByteCount,
    Bytes,
    Direction,
    Layer,
    MessageCounter,
    MessagePart,
    Traffic,
    group_by_message_size,
    readable_bytes,
    total_setup_bytes,
)
from comlad.runs._coverage import Coverage, describe_covered, reporters_of
from comlad.runs._device_table import device_table
from comlad.runs._metrics import (
    LOCAL_PREFIX,
    SITE_PREFIX,
    Estimates,
    Evaluation,
    Metrics,
    SiteEvaluation,
    SiteReport,
    describe_metrics,
    finite,
    is_local_metric,
    metrics_from_json,
    metrics_to_json,
    site_metrics,
)
from comlad.runs._printable import printable
from comlad.runs._reader import (
    RunReader,
    check_skipped_rounds,
    read_summary,
    skipped_too_many,
    translate_read_errors,
)
from comlad.runs._records import (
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
from comlad.runs._saving import float32_round_bytes, two_way_saving
from comlad.runs._site_totals import SiteTotals
from comlad.runs._sites import SiteRow, SiteTable, describe_versions, name_sites
from comlad.runs._status import DeviceStatus, RunState, RunStatus
from comlad.runs._totals import (
    REPLY_KINDS,
    Totals,
    describe_audits,
    describe_membership_change,
    describe_skipped,
    staleness_advice,
)
from comlad.runs._utilization import Utilization

__all__ = [
    "BYTE_UNITS",
    "LOCAL_PREFIX",
    "REPLY_KINDS",
    "SITE_PREFIX",
    "AssignmentRecord",
    "AuditRecord",
    "ByteCount",
    "Bytes",
    "Coverage",
    "DeviceStatus",
    "Direction",
    "Estimates",
    "Evaluation",
    "Finding",
    "Layer",
    "MessageCounter",
    "MessagePart",
    "Metrics",
    "Participation",
    "ReplyMeasures",
    "RollbackRecord",
    "RoundRecord",
    "RunReader",
    "RunState",
    "RunStatus",
    "SiteEvaluation",
    "SiteReport",
    "SiteRow",
    "SiteTable",
    "SiteTotals",
    "Totals",
    "Traffic",
    "Utilization",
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
    "group_by_message_size",
    "is_local_metric",
    "measure_replies",
    "metrics_from_json",
    "metrics_to_json",
    "model_sha256",
    "name_sites",
    "printable",
    "read_participation",
    "read_summary",
    "readable_bytes",
    "reporters_of",
    "site_metrics",
    "skipped_too_many",
    "staleness_advice",
    "total_setup_bytes",
    "translate_read_errors",
    "two_way_saving",
]
