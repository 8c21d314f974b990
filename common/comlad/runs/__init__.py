"""The bytes of a run by device and layer, the record of each round, and the summary."""

from comlad.runs._bytes import (
    ByteCount,
    Bytes,
    DeviceBytes,
    Direction,
    Layer,
    MessagePart,
    Traffic,
    alike_streams,
)
from comlad.runs._claims import ClaimedMetrics, LatestClaims
from comlad.runs._metrics import Estimates, Metrics, evaluate_model, metrics_from_json
from comlad.runs._records import (
    Attendance,
    RoundRecord,
    accepted_devices,
    read_attendance,
    read_records,
    record_round,
    reporting_devices,
)
from comlad.runs._replies import ReplyMeasures, measure_replies
from comlad.runs._summary import RunSummary, model_sha256

__all__ = [
    "Attendance",
    "ByteCount",
    "Bytes",
    "ClaimedMetrics",
    "DeviceBytes",
    "Direction",
    "Estimates",
    "LatestClaims",
    "Layer",
    "MessagePart",
    "Metrics",
    "ReplyMeasures",
    "RoundRecord",
    "RunSummary",
    "Traffic",
    "accepted_devices",
    "alike_streams",
    "evaluate_model",
    "measure_replies",
    "metrics_from_json",
    "model_sha256",
    "read_attendance",
    "read_records",
    "record_round",
    "reporting_devices",
]
