"""The results of a run: per-round records, running totals, the live status and the final summary.

`comlad_server` writes the files in a run directory, and `RunReader` reads them.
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
    alike_streams,
    overhead,
    readable_bytes,
)
from comlad.runs._device_table import device_table
from comlad.runs._evaluation import Evaluation
from comlad.runs._findings import (
    AuditRecord,
    Finding,
    RollbackRecord,
    describe_audits,
    model_sha256,
)
from comlad.runs._metrics import (
    SITE_PREFIX,
    Estimates,
    Metrics,
    SiteEvaluation,
    SiteReport,
    describe_metrics,
    finite,
    metrics_from_json,
    metrics_to_json,
    site_metrics,
)
from comlad.runs._reader import RunReader, check_steps, made_no_step, read_summary, reading
from comlad.runs._records import (
    Participation,
    ReplyMeasures,
    RoundRecord,
    measure_replies,
    read_participation,
)
from comlad.runs._staleness import device_staleness, staleness_advice, staleness_warnings
from comlad.runs._status import DeviceStatus, RunState, RunStatus, printable
from comlad.runs._totals import FAULTS, REPLY_KINDS, Totals, summarize_audits

__all__ = [
    "BYTE_UNITS",
    "FAULTS",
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
    "alike_streams",
    "check_steps",
    "describe_audits",
    "describe_metrics",
    "device_staleness",
    "device_table",
    "finite",
    "made_no_step",
    "measure_replies",
    "metrics_from_json",
    "metrics_to_json",
    "model_sha256",
    "overhead",
    "printable",
    "read_participation",
    "read_summary",
    "readable_bytes",
    "reading",
    "site_metrics",
    "staleness_advice",
    "staleness_warnings",
    "summarize_audits",
]
