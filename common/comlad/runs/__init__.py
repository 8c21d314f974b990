"""The results of a run: per-round records, running totals, the live status and the final summary.

`comlad_server` writes the files in a run directory, and `RunReader` reads them. Read _records.py
first, which defines the record of one round, and then _totals.py, which sums these records.
"""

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
)
from comlad.runs._metrics import (
    SITE_PREFIX,
    Estimates,
    Evaluation,
    Metrics,
    SiteEvaluation,
    SiteReport,
    describe_metrics,
    finite,
    metrics_from_json,
    metrics_to_json,
    site_metrics,
)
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
from comlad.runs._status import DeviceStatus, RunState, RunStatus, device_table, printable
from comlad.runs._totals import REPLY_KINDS, Totals, describe_audits, staleness_advice

__all__ = [
    "BYTE_UNITS",
    "REPLY_KINDS",
    "SITE_PREFIX",
    "AuditRecord",
    "ByteCount",
    "Bytes",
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
    "Totals",
    "Traffic",
    "check_skipped_rounds",
    "describe_audits",
    "describe_metrics",
    "device_table",
    "finite",
    "group_by_message_size",
    "measure_replies",
    "metrics_from_json",
    "metrics_to_json",
    "model_sha256",
    "printable",
    "read_participation",
    "read_summary",
    "readable_bytes",
    "site_metrics",
    "skipped_too_many",
    "staleness_advice",
    "translate_read_errors",
]
