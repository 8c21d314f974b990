"""Convert between a typed `Summary` and the JSON form on which most tests assert."""

from collections.abc import Mapping
from typing import Any

from comlad_server.ledger.accounts import Bytes
from comlad_server.monitoring.advice.after import after_run
from comlad_server.records.json_values import to_json_values
from comlad_server.records.summary import EngineSummary, StorageSummary, Summary, Versions
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.session import Session

__all__ = ["VERSIONS", "purpose_bytes", "session_summary", "summary_with", "total_bytes"]

VERSIONS = Versions(comlad="0", python="3", grpcio="1", protobuf="6", build="any", numpy="2")
_NO_BYTES = {"payload": 0, "message": 0}
_REQUIRED_KEYS: dict[str, Any] = {
    "verdict": {"kind": "trained", "reason": "", "exit_status": 0},
    "experiment": {},
    "rounds": 0,
    "initial": {},
    "model_sha256": "00",
    "accepted": 0,
    "faults": {"missing": 0, "rejected": 0, "stray": 0},
    "bytes": {"up": _NO_BYTES, "down": _NO_BYTES},
    "devices": {},
    "streams": [],
    "engine": "inprocess",
    "versions": to_json_values(VERSIONS),
    "wall_seconds": 0.0,
}


def session_summary(session: Session) -> dict[str, Any]:
    """The contents of summary.json for a `Session` that has run in process."""
    prepared = session._job
    assert isinstance(prepared, PreparedRun)
    result = session.result(EngineSummary("inprocess", 0.0), StorageSummary(VERSIONS))
    return result.summary.with_advice(after_run(prepared, result)).to_json()


def summary_with(**keys: Any) -> Summary:
    """A summary with these keys of summary.json, and placeholders for the other required keys.

    By default, `traffic` has only the bytes of the rounds.
    """
    table = _REQUIRED_KEYS | keys
    if keys.get("stopped") and "verdict" not in keys:
        table["verdict"] = {"kind": "stopped", "reason": keys["stopped"], "exit_status": 1}
    rounds = {key: table[key] for key in ("bytes", "devices", "streams")}
    table.setdefault("traffic", {"total": rounds, "purposes": {"rounds": rounds}})
    return Summary.from_json(table)


def total_bytes(summary: Mapping[str, Any]) -> Bytes:
    """All bytes of a run by direction and layer, including those outside of rounds."""
    total: Bytes = summary["traffic"]["total"]["bytes"]
    return total


def purpose_bytes(summary: Mapping[str, Any], purpose: str) -> Bytes:
    """The bytes of one purpose by direction and layer; raises KeyError if it has none."""
    total: Bytes = summary["traffic"]["purposes"][purpose]["bytes"]
    return total
