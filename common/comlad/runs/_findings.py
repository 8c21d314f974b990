"""The record of a round's audits: the sampled devices, the failures, and the digests."""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from comlad.config import write_ids
from comlad.runs._bytes import readable_bytes
from comlad.steps import blocks


class Finding(NamedTuple):
    """A failed audit of a device's reply in a round.

    Args:
        kind: "wrong" if the reply differs from the recomputed one, "earlier" if a lookback found a
            wrong reply, "unanswered" if the device did not send its estimator state, "key" if it
            shares its key with an excluded device.
    """

    device: int
    round: int
    kind: Literal["wrong", "earlier", "unanswered", "key"]
    reason: str
    out: bool = True  # the device is excluded from the run as a result

    @property
    def description(self) -> str:
        """The consequence, round and reason: "caught in round 7: its reply …"."""
        if not self.out:
            return f"warned in round {self.round}: {self.reason}"
        verb = "caught" if self.kind in ("wrong", "earlier") else "excluded"
        return f"{verb} in round {self.round}: {self.reason}"

    @property
    def sentence(self) -> str:
        """The description with the device: "device 3 was caught in round 7: its reply …"."""
        return f"device {self.device} was {self.description}"


@dataclass(frozen=True, slots=True)
class AuditRecord:
    """The audits of a round."""

    audited: tuple[int, ...]  # the devices whose replies were recomputed
    findings: tuple[Finding, ...]  # after a restart, this includes those of repeated rounds
    state_bytes: int  # the size of the estimator states that devices sent for the audits
    model_sha256: str  # of x_t as it was sent
    replies_sha256: tuple[str, ...]  # by device; empty for a device that sent no reply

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


class RollbackRecord(NamedTuple):
    """The search for the wrong updates of newly excluded devices, and the resulting rollback."""

    round: int  # the round that ends with the restored model
    devices: list[int]
    recomputed: int  # the number of their updates that the server recomputed
    found: bool  # a recomputed update differs from the one that was sent
    restored: int | None = None  # the round whose starting model was restored, if any
    discarded: int = 0  # the number of rounds that were removed from the model, and are repeated

    @property
    def sentence(self) -> str:
        """The outcome for logs and reports."""
        devices = f"device{'s' * (len(self.devices) > 1)} {write_ids(self.devices)}"
        if self.restored is None:
            outcome = f"the model has no wrong update from {devices}"
            return f"no rollback in round {self.round}: {outcome}"
        cause = f"which has the first wrong update from {devices}"
        if not self.found:
            cause = f"where [audit] history_mb ends; later updates from {devices} cannot be checked"
        action = f"rolled back {self.discarded:,} rounds in round {self.round}"
        return f"{action}, to before round {self.restored}, {cause}"


def describe_audits(summary: Mapping[str, Any]) -> list[str]:
    """Two lines with the audit totals of a run's summary, then one per finding and rollback."""
    audit, planned = summary["audit"], summary["experiment"]["rounds"]
    text = f"{audit['replies']:,} updates recomputed"
    if audit["state_bytes"]:
        text += f", using {readable_bytes(audit['state_bytes'])} of state sent by devices"
    rollbacks = [RollbackRecord(**each) for each in audit["rollbacks"]]
    if repeated := sum(each.discarded for each in rollbacks):
        text += f"; {repeated:,} rounds discarded"
    if (added := summary["rounds"] - planned - repeated) > 0:
        text += f"; {added} extra rounds after a failed audit near the end"
    gradients = audit["subset_gradients"]
    cost = (
        f"{sum(gradients.values()):,} subset gradients in total: {gradients['devices']:,} on "
        f"devices, {gradients['audits']:,} for audits, {gradients['rollbacks']:,} for rollbacks"
    )
    findings = [Finding(**each) for each in audit["caught"]]
    events: list[Finding | RollbackRecord] = [*rollbacks, *findings]
    sentences = [each.sentence for each in sorted(events, key=lambda each: each.round)]
    searched = {device for each in rollbacks for device in each.devices}
    if left := sorted({each.device for each in findings if each.out} - searched):
        sentences.append(f"the model may contain wrong updates from devices {write_ids(left)}")
    return [text if findings else f"{text}; all were correct", cost, *sentences]


def model_sha256(model: NDArray[np.float64], buffers: ArrayLike = ()) -> str:
    """The SHA-256 of a model and then its buffers as little-endian float64, to compare runs."""
    digest = hashlib.sha256()
    for block in blocks(len(model)):
        digest.update(model[block].astype("<f8", copy=False).data)
    digest.update(np.asarray(buffers, "<f8").tobytes())
    return digest.hexdigest()
