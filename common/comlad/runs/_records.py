"""The record of a round, and its line in rounds.jsonl; see docs/reference/result-files.md."""

import hashlib
import json
import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from comlad.config import write_ids
from comlad.errors import ConfigError
from comlad.runs._bytes import Bytes, DeviceBytes
from comlad.runs._metrics import Metrics, SiteReport, finite, metrics_from_json, metrics_to_json
from comlad.steps import blocks

# For each measurement, one number per device; None if the reply was not accepted or the number is
# not finite. "distance" is ‖v_i − g_t‖, between the device's update and the aggregate. "seconds" is
# the time from the broadcast to the reply. Measurements that were not taken are absent.
ReplyMeasures = Mapping[str, list[float | None]]

# The fields of `Participation` that a line has under their own names, by their form: sets of device
# ids, a round number by device id, and a count by device id under the key "claimed".
_SETS = "missing", "excluded", "sent", "pending", "recovered"
_ROUNDS = "arrived", "too_late"
_CLAIMS = "samples", "held_out", "steps"
# The fields of `RoundRecord` that are JSON values. A line omits them if they are empty.
_OPTIONAL = "decode_failed", "stops_early", "sites", "framing", "replies", "phases"


class Finding(NamedTuple):
    """A failed audit of a device's reply in a round."""

    device: int
    round: int
    # The reply differs from the recomputed one; a lookback found a wrong reply; the device did not
    # send its estimator state; it shares its key with an excluded device.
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
        return f"device {self.device} was {self.description}"


@dataclass(frozen=True, slots=True)
class AuditRecord:
    audited: tuple[int, ...]  # the devices whose replies were recomputed
    findings: tuple[Finding, ...]  # after a restart, this includes those of repeated rounds
    state_bytes: int  # the size of the estimator states that devices sent for the audits
    model_sha256: str  # of x_t as it was sent
    replies_sha256: tuple[str, ...]  # by device; empty for a device that sent no reply

    def to_json(self) -> dict[str, Any]:
        caught = [finding._asdict() for finding in self.findings]
        optional = _non_empty({"caught": caught, "state_bytes": self.state_bytes})
        digests = {"model": self.model_sha256, "replies": list(self.replies_sha256)}
        return {"audited": list(self.audited), **optional, "sha256": digests}

    @classmethod
    def from_json(cls, line: Mapping[str, Any]) -> "AuditRecord | None":
        """Read the record from a line in rounds.jsonl; None if the run has no audits."""
        if "audited" not in line:
            return None
        findings = tuple(Finding(**finding) for finding in line.get("caught", ()))
        digests = line["sha256"]["model"], tuple(line["sha256"]["replies"])
        return cls(tuple(line["audited"]), findings, line.get("state_bytes", 0), *digests)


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
        devices = f"device{'s' * (len(self.devices) > 1)} {write_ids(self.devices)}"
        if self.restored is None:
            outcome = f"the model has no wrong update from {devices}"
            return f"no rollback in round {self.round}: {outcome}"
        cause = f"which has the first wrong update from {devices}"
        if not self.found:
            cause = f"where [audit] history_mb ends; later updates from {devices} cannot be checked"
        action = f"rolled back {self.discarded:,} rounds in round {self.round}"
        return f"{action}, to before round {self.restored}, {cause}"


@dataclass(frozen=True, slots=True)
class Participation:
    """The devices that participated in a round, and the outcome for each, by device id.

    `arrived` and `too_late` hold the round that each reply answers. `sent`, `arrived` and `pending`
    are empty if `max_staleness` is 0, and `too_late` is empty without a grace period.
    """

    missing: frozenset[int] = frozenset()  # no reply when the round closed, and not `pending`
    rejected: Mapping[int, str] = field(default_factory=dict)  # with the reason
    recovered: frozenset[int] = frozenset()  # fetched a lost estimator state from the server
    samples: Mapping[int, int] = field(default_factory=dict)  # as claimed; used for weighting
    held_out: Mapping[int, int] = field(default_factory=dict)  # the claimed number of test samples
    participants: tuple[int, ...] | None = None  # were asked to reply; None means all
    excluded: frozenset[int] = frozenset()  # banned; also `rejected` if they participated
    audit: AuditRecord | None = None  # None if audits are off
    rollback: RollbackRecord | None = None  # None unless devices were newly excluded
    steps: Mapping[int, int] = field(default_factory=dict)  # if a time budget cut them short
    max_staleness: int = 0  # the setting in this round
    sent: frozenset[int] = frozenset()  # were sent this round's model
    arrived: Mapping[int, int] = field(default_factory=dict)
    pending: frozenset[int] = frozenset()  # still busy, and their reply may count later
    too_late: Mapping[int, int] = field(default_factory=dict)  # had expired when they arrived
    attack_sees_cache: bool = False  # over a network, omniscient attackers cannot see it
    reports: Mapping[int, SiteReport] = field(default_factory=dict)  # new since the last round
    was_networked: bool = field(default=False, compare=False)  # set only when read from a file

    def accepted(self, count: int) -> set[int]:
        """The devices whose reply was accepted, in a run with `count` devices."""
        asked = range(count) if self.participants is None else self.participants
        answered = set(self.arrived if self.max_staleness else asked)
        return answered.difference(self.missing, self.pending, self.rejected)

    def to_json(self) -> dict[str, Any]:
        line = {"missing": sorted(self.missing), "rejected": _with_string_keys(self.rejected)}
        claims = {key: _with_string_keys(getattr(self, key)) for key in _CLAIMS}
        claims["reports"] = {str(i): self.reports[i]._asdict() for i in sorted(self.reports)}
        optional = {
            **{key: sorted(getattr(self, key)) for key in _SETS},
            **{key: _with_string_keys(getattr(self, key)) for key in _ROUNDS},
            "max_staleness": self.max_staleness,
            "attack_sees_cache": self.attack_sees_cache,
            "claimed": _non_empty(claims),
            "rollback": self.rollback and self.rollback._asdict(),
        }
        asked = {} if self.participants is None else {"participants": list(self.participants)}
        return asked | line | _non_empty(optional) | (self.audit.to_json() if self.audit else {})

    @classmethod
    def from_json(cls, line: Mapping[str, Any]) -> "Participation":
        claimed = line.get("claimed", {})
        values: dict[str, Any] = {key: frozenset(line[key]) for key in _SETS if key in line}
        values |= {key: _with_int_keys(line[key]) for key in _ROUNDS if key in line}
        values |= {key: _with_int_keys(claimed[key]) for key in _CLAIMS if key in claimed}
        return cls(
            missing=values.pop("missing"),  # required
            rejected={int(device): str(why) for device, why in line["rejected"].items()},
            participants=tuple(line["participants"]) if "participants" in line else None,
            audit=AuditRecord.from_json(line),
            rollback=RollbackRecord(**line["rollback"]) if "rollback" in line else None,
            max_staleness=line.get("max_staleness", 0),
            attack_sees_cache=line.get("attack_sees_cache", False),
            reports={int(i): SiteReport(**x) for i, x in claimed.get("reports", {}).items()},
            was_networked="phases" in line,
            **values,
        )


@dataclass(frozen=True, slots=True)
class RoundRecord:
    round: int  # t
    update_norm: float | None  # ‖x_{t+1} − x_t‖; None if it is not finite
    participation: Participation
    bytes: Bytes
    device_bytes: DeviceBytes  # for the layers at which no devices share a connection
    metrics: Metrics = field(default_factory=dict)  # of x_{t+1}; empty if it was not evaluated
    stream_bytes: list[dict[str, Any]] = field(default_factory=list)  # shared within a stream
    framing: Mapping[str, Mapping[str, int]] = field(default_factory=dict)  # only with TCP counts
    replies: ReplyMeasures = field(default_factory=dict)
    skipped: str | None = None  # the reason why the model was not updated
    decode_failed: bool = False
    suspects: tuple[int, ...] = ()  # the devices that the gradient code identified as Byzantine
    stray: tuple[tuple[int, str], ...] = ()  # the device and the reason of each stray message
    seconds: float = 0.0  # from the broadcast to the new model
    phases: Mapping[str, float] = field(default_factory=dict)  # in seconds; empty if in-process
    sites: Mapping[str, float] = field(default_factory=dict)  # the combined site metrics of x_t
    stops_early: bool = False  # [evaluation] patience ends the run after this round
    mismatched_builds: Mapping[int, str] = field(
        default_factory=dict
    )  # new builds that round differently
    staleness: Mapping[int, int] = field(default_factory=dict)  # of each aggregated cached update
    simulated_seconds: float | None = None  # the simulated time at which the round closed

    def replies_by_kind(self, count: int) -> dict[str, Collection[int]]:
        return {
            "accepted": self.participation.accepted(count),
            "missing": self.participation.missing,
            "rejected": self.participation.rejected,
            "stray": [device for device, _ in self.stray],
        }

    def progress(self) -> dict[str, Any]:
        """The round number and metrics, for progress output."""
        sites = {"sites": self.sites} if self.sites else {}
        return {"round": self.round, **metrics_to_json(self.metrics), **sites}

    def to_json(self) -> dict[str, Any]:
        """The line of rounds.jsonl; empty optional keys are omitted."""
        line = {**self.progress(), "update_norm": self.update_norm}
        if self.skipped is not None:
            line["skipped"] = self.skipped
        line |= self.participation.to_json() | {"bytes": self.bytes, "devices": self.device_bytes}
        optional = {
            "suspects": list(self.suspects),
            "staleness": _with_string_keys(self.staleness),
            "stray": [list(message) for message in self.stray],
            "mismatched_builds": _with_string_keys(self.mismatched_builds),
            "streams": self.stream_bytes,
        }
        line |= _non_empty(optional | {key: getattr(self, key) for key in _OPTIONAL})
        if self.simulated_seconds is not None:
            line["simulated_seconds"] = self.simulated_seconds
        return {**line, "seconds": self.seconds}

    @classmethod
    def from_json(cls, line: Mapping[str, Any]) -> "RoundRecord":
        """Read a record from a line of rounds.jsonl; raises KeyError if a key is missing."""
        plain = *_OPTIONAL, "skipped", "seconds", "simulated_seconds"
        return cls(
            round=line["round"],
            metrics=metrics_from_json(line),
            update_norm=line.get("update_norm"),
            participation=Participation.from_json(line),
            bytes=line.get("bytes", {}),
            device_bytes=line.get("devices", {}),
            stream_bytes=line.get("streams", []),
            suspects=tuple(line.get("suspects", ())),
            stray=tuple((device, why) for device, why in line.get("stray", ())),
            mismatched_builds={
                int(device): str(build)
                for device, build in line.get("mismatched_builds", {}).items()
            },
            staleness=_with_int_keys(line.get("staleness", {})),
            **{key: line[key] for key in plain if key in line},
        )


def _with_string_keys(by_device: Mapping[int, Any]) -> dict[str, Any]:
    return {str(device): by_device[device] for device in sorted(by_device)}


def _with_int_keys(by_device: Mapping[str, Any]) -> dict[int, Any]:
    return {int(device): value for device, value in by_device.items()}


def _non_empty(values: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in values.items() if value}


def measure_replies(
    devices: int,
    accepted: Collection[int],
    distances: Mapping[int, float],
    stream_seconds: Mapping[tuple[int, ...], float],
) -> ReplyMeasures:
    """Measure the accepted replies of N = `devices`; empty inputs mean not measured."""
    seconds = {device: time for stream, time in stream_seconds.items() for device in stream}
    return {
        name: [finite(numbers.get(i, math.nan)) if i in accepted else None for i in range(devices)]
        for name, numbers in (("distance", distances), ("seconds", seconds))
        if numbers
    }


def read_participation(
    lines: Iterable[str], devices: int, rounds: int
) -> tuple[Participation, ...]:
    """Read the participation of the first `rounds` rounds of a rounds.jsonl file.

    For an audited run, all rounds are read, because catching an attacker late adds rounds. A run
    that stopped early may have fewer. Raises ConfigError if a line is invalid or missing.
    """
    participation: list[Participation] = []
    stops_early = False
    for number, line in enumerate(lines):
        if number >= rounds and not (participation and participation[-1].audit):
            break
        try:
            record = RoundRecord.from_json(json.loads(line))
            _check(record, number, devices)
        except (ValueError, TypeError, AttributeError, KeyError, RecursionError) as error:
            reason = f"the key {error} is missing" if isinstance(error, KeyError) else error
            message = f"line {number + 1} is not a valid rounds.jsonl record: {reason}"
            raise ConfigError(message, code="unreadable") from error
        participation.append(record.participation)
        stops_early = record.stops_early
    if (found := len(participation)) < rounds and not stops_early:
        hint = f"; add --set rounds={found} to replay only those" if found else ""
        message = f"has only {found} of the experiment's {rounds} rounds{hint}"
        raise ConfigError(message, code="mismatch")
    return tuple(participation)


def _check(record: RoundRecord, number: int, devices: int) -> None:
    if record.round != number:
        raise ValueError(f"expected round {number}, but found {record.round!r}")
    participation = record.participation
    keys = *_SETS, *_ROUNDS, *_CLAIMS, "rejected", "reports", "participants"
    for device in (device for key in keys for device in getattr(participation, key) or ()):
        if not (type(device) is int and 0 <= device < devices):
            raise ValueError(f"device ids must be from 0 to {devices - 1}, but one is {device!r}")
    if type(staleness := participation.max_staleness) is not int or staleness < 0:
        raise ValueError(f"max_staleness must be at least 0, but is {staleness!r}")
    for count in (count for key in _CLAIMS for count in getattr(participation, key).values()):
        if type(count) is not int or count < 1:
            raise ValueError(f"a count of samples or steps must be at least 1, but is {count!r}")


def model_sha256(model: NDArray[np.float64], buffers: ArrayLike = ()) -> str:
    """The SHA-256 of a model and then its buffers as little-endian float64, to compare runs."""
    digest = hashlib.sha256()
    for block in blocks(len(model)):
        digest.update(model[block].astype("<f8", copy=False).data)
    digest.update(np.asarray(buffers, "<f8").tobytes())
    return digest.hexdigest()
