"""Convert between a typed `Summary` and the JSON form on which most tests assert."""

from typing import Any

from comlad_server.records import EngineFacts, RecorderFacts, Summary, Versions, to_json_values
from comlad_server.session import Session

__all__ = ["VERSIONS", "session_summary", "summary_with"]

VERSIONS = Versions(comlad="0", python="3", grpcio="1", protobuf="6", build="any", numpy="2")
_NO_BYTES = {"payload": 0, "message": 0}
_REQUIRED_KEYS: dict[str, Any] = {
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
    return session.summary(EngineFacts("inprocess", 0.0), RecorderFacts(VERSIONS)).to_json()


def summary_with(**keys: Any) -> Summary:
    """A summary with these keys of summary.json, and placeholders for the other required keys."""
    return Summary.from_json(_REQUIRED_KEYS | keys)
