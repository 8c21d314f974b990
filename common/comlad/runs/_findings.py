"""The record of a round's audits: the sampled devices, the failures, and message digests."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

from comlad.runs._bytes import readable_bytes


class Finding(NamedTuple):
    """A failed audit.

    Args:
        device: The audited device.
        round: The round of the audited reply.
        kind: "wrong" if the reply differs from the recomputed one, "unanswered" if the device did
            not send its estimator state, "key" if it shares its key with an excluded device.
        reason: A human-readable explanation.
        out: True if the device is excluded from the run as a result.
    """

    device: int
    round: int
    kind: Literal["wrong", "unanswered", "key"]
    reason: str
    out: bool = True

    @property
    def description(self) -> str:
        """The consequence, round and reason: "caught in round 7: its reply …"."""
        if not self.out:
            return f"warned in round {self.round}: {self.reason}"
        verb = "caught" if self.kind == "wrong" else "excluded"
        return f"{verb} in round {self.round}: {self.reason}"

    @property
    def sentence(self) -> str:
        """The description with the device: "device 3 was caught in round 7: its reply …"."""
        return f"device {self.device} was {self.description}"


@dataclass(frozen=True, slots=True)
class AuditRecord:
    """The audits of a round.

    Args:
        audited: The ids of the devices whose replies were recomputed.
        findings: The failed audits. After a restart, this includes failures from repeated rounds.
        state_bytes: The size of the estimator states that devices sent for the audits.
        model_sha256: The digest of x_t as it was sent.
        replies_sha256: The digest of each device's reply; empty for a device that sent none.
    """

    audited: tuple[int, ...]
    findings: tuple[Finding, ...]
    state_bytes: int
    model_sha256: str
    replies_sha256: tuple[str, ...]

    def to_json(self) -> dict[str, Any]:
        """The audit keys of a line in rounds.jsonl."""
        line: dict[str, Any] = {"audited": list(self.audited)}
        if self.findings:
            line["caught"] = [finding._asdict() for finding in self.findings]
        if self.state_bytes:
            line["state_bytes"] = self.state_bytes
        line["sha256"] = {"model": self.model_sha256, "replies": list(self.replies_sha256)}
        return line

    @classmethod
    def from_json(cls, line: Mapping[str, Any]) -> "AuditRecord | None":
        """Read the record from a line in rounds.jsonl; None if the run has no audits."""
        if "audited" not in line:
            return None
        return cls(
            tuple(line["audited"]),
            tuple([Finding(**finding) for finding in line.get("caught", ())]),
            line.get("state_bytes", 0),
            line["sha256"]["model"],
            tuple(line["sha256"]["replies"]),
        )


def describe_audits(summary: Mapping[str, Any]) -> list[str]:
    """One line with the audit totals of a run's summary, followed by one line per finding."""
    audit = summary["audit"]
    text = f"{audit['replies']:,} updates recomputed"
    if audit["state_bytes"]:
        text += f", using {readable_bytes(audit['state_bytes'])} of state sent by devices"
    if (added := summary["rounds"] - summary["experiment"]["rounds"]) > 0:
        text += f"; {added} extra rounds after a failed audit near the end"
    findings = [Finding(**each).sentence for each in audit["caught"]]
    return [text if findings else f"{text}; all were correct", *findings]
