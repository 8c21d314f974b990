"""The record of a round, and its line in rounds.jsonl; see docs/reference/result-files.md."""

import hashlib
import json
import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from comlad.arrays.blocks import blocks
from comlad.config import format_ids
from comlad.errors import ConfigError
from comlad.rounds import SiteReport
from comlad.rounds.stages import Failure, FailureReason
from comlad.wire import Bytes, DeviceBytes, Utilization
from comlad_server.coordinator import Membership
from comlad_server.records._assignment import AssignmentRecord
from comlad_server.records._metrics import Metrics, finite, metrics_from_json, metrics_to_json
from comlad_server.rounds import Outcome

# For each measurement, one number per device; None if the device has no update or the number is not
# finite. "distance" is ‖v_i − g_t‖, between the device's update and the aggregate. `Measures` also
# defines "norm", "influence", "alignment" and "agreement". "seconds" is the time from the broadcast
# to the reply. Measurements that were not taken are absent.
ReplyMeasures = Mapping[str, list[float | None]]

# The fields of `Participation` that hold a count that each device reports about itself. A line of
# rounds.jsonl has them under the key "claimed".
_CLAIMED_COUNT_FIELDS = ("samples", "held_out", "steps")
# All fields of `Participation` that contain device IDs, as elements or as keys.
_DEVICE_FIELDS = (
    "missing",
    "excluded",
    "sent",
    "pending",
    "recovered",
    "arrived",
    "too_late",
    *_CLAIMED_COUNT_FIELDS,
    "rejected",
    "reports",
    "participants",
)
# The fields of `RoundRecord` that are JSON values. A line omits them if they are empty.
_OPTIONAL_FIELDS = ("decode_failed", "stops_early", "sites", "framing", "replies", "phases")


class Finding(NamedTuple):
    """A failed audit of a device's reply in a round, or an audit that could not be completed."""

    device: int
    round: int
    # "wrong": the reply differs from the recomputed one.
    # "earlier": a reply in an earlier round differs from the recomputed one.
    # "unanswered": the device did not send its estimator state, and was suspended.
    # "overdue": the device still owed that state after the last round.
    # "key": the device shares its TLS certificate with an excluded device.
    kind: Literal["wrong", "earlier", "unanswered", "overdue", "key"]
    reason: str
    out: bool = True  # the key of `is_ban` in result files

    @property
    def is_ban(self) -> bool:
        """True if this finding bans the device from the run."""
        return self.out

    @property
    def description(self) -> str:
        """The consequence, round and reason: "caught in round 7: its reply …"."""
        if self.is_ban:
            verb = "caught" if self.kind in ("wrong", "earlier") else "excluded"
        else:
            verb = "still suspended" if self.kind == "overdue" else "suspended"
        return f"{verb} in round {self.round}: {self.reason}"

    @property
    def sentence(self) -> str:
        return f"device {self.device} was {self.description}"


@dataclass(frozen=True, slots=True)
class AuditRecord:
    """The audits of one round, and the digests with which the round can be verified later."""

    audited: tuple[int, ...]  # the devices whose replies were recomputed
    findings: tuple[Finding, ...]  # after a restart, this includes those of repeated rounds
    state_bytes: int  # the size of the estimator states that devices sent for the audits
    model_sha256: str  # of the round's model, as it was sent to the devices
    replies_sha256: tuple[str, ...]  # by device; empty for a device that sent no reply
    suspended: tuple[int, ...] = ()  # the devices that owe a state after these audits

    def to_json(self) -> dict[str, Any]:
        line: dict[str, Any] = {"audited": list(self.audited)}
        if self.findings:
            line["caught"] = [finding._asdict() for finding in self.findings]
        if self.suspended:
            line["suspended"] = list(self.suspended)
        if self.state_bytes:
            line["state_bytes"] = self.state_bytes
        line["sha256"] = {"model": self.model_sha256, "replies": list(self.replies_sha256)}
        return line

    @classmethod
    def from_json(cls, line: Mapping[str, Any]) -> "AuditRecord | None":
        """Read the record from a line in rounds.jsonl; None if the run has no audits."""
        if "audited" not in line:
            return None
        findings = tuple(Finding(**finding) for finding in line.get("caught", ()))
        digests = line["sha256"]
        return cls(
            audited=tuple(line["audited"]),
            findings=findings,
            state_bytes=line.get("state_bytes", 0),
            model_sha256=digests["model"],
            replies_sha256=tuple(digests["replies"]),
            suspended=tuple(line.get("suspended", ())),
        )


class RollbackRecord(NamedTuple):
    """The search for the wrong updates of newly excluded devices, and the resulting rollback."""

    round: int  # the round that ends with the restored model
    devices: list[int]  # the ids of the devices whose updates were searched
    recomputed: int  # the number of updates that the server recomputed
    found: bool  # a recomputed update differs from the one that was sent
    restored: int | None = None  # the round whose starting model was restored, if any
    discarded: int = 0  # the number of rounds that were removed from the model, and are repeated

    @property
    def sentence(self) -> str:
        noun = "devices" if len(self.devices) > 1 else "device"
        devices = f"{noun} {format_ids(self.devices)}"
        if self.restored is None:
            outcome = f"the model has no wrong update from {devices}"
            return f"no rollback in round {self.round}: {outcome}"

        if self.found:
            cause = f"which has the first wrong update from {devices}"
        else:
            cause = f"where [audit] history_mb ends; later updates from {devices} cannot be checked"
        action = f"rolled back {self.discarded:,} rounds in round {self.round}"
        return f"{action}, to before round {self.restored}, {cause}"


@dataclass(frozen=True, slots=True)
class Participation:
    """The devices that participated in a round, and the outcome for each, by device id.

    `sent`, `arrived` and `pending` are empty if `max_staleness` is 0. `too_late` is empty without
    a grace period.

    Attributes:
        missing: The devices that had not replied when the round closed, except those in `pending`.
        rejected: The reason for each rejected reply.
        recovered: The devices that fetched a lost estimator state from the server.
        samples: The number of training samples that each device claims, which sets its weight.
        held_out: The number of test samples that each device claims.
        participants: The devices that were asked to reply; None means all devices.
        excluded: The banned devices. Those that participated are also in `rejected`.
        audit: The round's audits; None if audits are off.
        rollback: The search for wrong updates; None unless devices were newly excluded.
        steps: The number of local steps of each device that a time budget cut short.
        max_staleness: The value of [devices] max_staleness in this round.
        sent: The devices that were sent this round's model.
        arrived: For each reply that arrived in this round, the round that it answers.
        pending: The devices that are still computing a reply that may count in a later round.
        too_late: For each reply that had expired when it arrived, the round that it answers.
        attack_sees_cache: Whether omniscient attackers could see the server's cached updates. They
            cannot in a networked run.
        reports: The metrics that devices have reported since the previous round.
        membership: The devices that belonged to the run; None if they cannot change.
        was_networked: Whether the round ran over a network. Only `from_json` sets this.
    """

    missing: frozenset[int] = frozenset()
    rejected: Mapping[int, str] = field(default_factory=dict)
    recovered: frozenset[int] = frozenset()
    samples: Mapping[int, int] = field(default_factory=dict)
    held_out: Mapping[int, int] = field(default_factory=dict)
    participants: tuple[int, ...] | None = None
    excluded: frozenset[int] = frozenset()
    audit: AuditRecord | None = None
    rollback: RollbackRecord | None = None
    steps: Mapping[int, int] = field(default_factory=dict)
    max_staleness: int = 0
    sent: frozenset[int] = frozenset()
    arrived: Mapping[int, int] = field(default_factory=dict)
    pending: frozenset[int] = frozenset()
    too_late: Mapping[int, int] = field(default_factory=dict)
    attack_sees_cache: bool = False
    reports: Mapping[int, SiteReport] = field(default_factory=dict)
    membership: Membership | None = None
    was_networked: bool = field(default=False, compare=False)

    def accepted(self, device_count: int) -> set[int]:
        """The ids of the devices whose reply was accepted."""
        if self.membership is not None:  # devices may have been added after this round
            device_count = self.membership.count
        asked = range(device_count) if self.participants is None else self.participants
        answered = set(self.arrived if self.max_staleness else asked)
        return answered.difference(self.missing, self.pending, self.rejected)

    def to_json(self) -> dict[str, Any]:
        """The keys about participation in a line of rounds.jsonl."""
        line: dict[str, Any] = {}
        if self.participants is not None:
            line["participants"] = list(self.participants)
        line["missing"] = sorted(self.missing)
        line["rejected"] = _with_string_keys(self.rejected)

        claims = {key: _with_string_keys(getattr(self, key)) for key in _CLAIMED_COUNT_FIELDS}
        reports = {device: report._asdict() for device, report in self.reports.items()}
        claims["reports"] = _with_string_keys(reports)
        optional = {
            "excluded": sorted(self.excluded),
            "sent": sorted(self.sent),
            "pending": sorted(self.pending),
            "recovered": sorted(self.recovered),
            "arrived": _with_string_keys(self.arrived),
            "too_late": _with_string_keys(self.too_late),
            "max_staleness": self.max_staleness,
            "attack_sees_cache": self.attack_sees_cache,
            "claimed": _drop_empty(claims),
        }
        line.update(_drop_empty(optional))

        if self.membership is not None:
            line["membership"] = self.membership.to_json()
        if self.rollback is not None:
            line["rollback"] = self.rollback._asdict()
        if self.audit is not None:
            line.update(self.audit.to_json())
        return line

    @classmethod
    def from_json(cls, line: Mapping[str, Any]) -> "Participation":
        """Read a line of rounds.jsonl; raises KeyError if a required key is missing."""
        claimed = line.get("claimed", {})
        reports = claimed.get("reports", {})
        return cls(
            missing=frozenset(line["missing"]),
            rejected={int(device): str(reason) for device, reason in line["rejected"].items()},
            recovered=frozenset(line.get("recovered", ())),
            samples=_with_int_keys(claimed.get("samples", {})),
            held_out=_with_int_keys(claimed.get("held_out", {})),
            participants=tuple(line["participants"]) if "participants" in line else None,
            excluded=frozenset(line.get("excluded", ())),
            audit=AuditRecord.from_json(line),
            rollback=RollbackRecord(**line["rollback"]) if "rollback" in line else None,
            steps=_with_int_keys(claimed.get("steps", {})),
            max_staleness=line.get("max_staleness", 0),
            sent=frozenset(line.get("sent", ())),
            arrived=_with_int_keys(line.get("arrived", {})),
            pending=frozenset(line.get("pending", ())),
            too_late=_with_int_keys(line.get("too_late", {})),
            attack_sees_cache=line.get("attack_sees_cache", False),
            reports={int(device): SiteReport(**report) for device, report in reports.items()},
            membership=Membership.from_json(line["membership"]) if "membership" in line else None,
            was_networked="phases" in line,
        )


@dataclass(frozen=True, slots=True)
class RoundRecord:
    """The outcome of round t, which turns the model x_t into x_{t+1}.

    Attributes:
        round: t, counted from 0.
        update_norm: ‖x_{t+1} − x_t‖; None if it is not finite.
        participation: The devices that took part, and the outcome for each.
        bytes: The total traffic, by direction and protocol layer.
        device_bytes: The traffic of each device. It omits the layers at which devices share a
            connection.
        metrics: The server's metrics of x_{t+1}; empty if that model was not evaluated.
        stream_bytes: The traffic that the devices of one process share.
        framing: The numbers of messages, frames and packets; empty unless TCP bytes were counted.
        replies: The measurements of each update and its latency, if they were taken.
        assignment: The tasks and the permutation of a measured round; None without coding.
        skipped: The reason why the model was not updated; None if it was.
        decode_failed: Whether the gradient code could not be decoded.
        suspects: The devices that the gradient code identified as Byzantine.
        stray: The device id and the reason for each stray message.
        seconds: The time from the broadcast to the new model.
        phases: The seconds spent in each phase of the round; empty for an in-process run.
        sites: The metrics of x_t that the devices reported, combined by a trimmed mean.
        stops_early: Whether [evaluation] patience ends the run after this round.
        mismatched_builds: The software version of each device whose floating-point results were
            newly found to differ from the server's.
        staleness: The age in rounds of each cached update that was aggregated, by device id.
        simulated_seconds: The simulated time at which the round closed.
        failures: Why devices did not contribute, by id. Late, rejected and suspended devices are
            only in `participation`.
        versions: The script version of each device whose version is new or has changed.
        weights: The aggregation weight of each device; empty unless any weight has changed.
        utilization: The computing time that each device has reported in this round.
    """

    round: int
    update_norm: float | None
    participation: Participation
    bytes: Bytes
    device_bytes: DeviceBytes
    metrics: Metrics = field(default_factory=dict)
    stream_bytes: list[dict[str, Any]] = field(default_factory=list)
    framing: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    replies: ReplyMeasures = field(default_factory=dict)
    assignment: AssignmentRecord | None = None
    skipped: str | None = None
    decode_failed: bool = False
    suspects: tuple[int, ...] = ()
    stray: tuple[tuple[int, str], ...] = ()
    seconds: float = 0.0
    phases: Mapping[str, float] = field(default_factory=dict)
    sites: Mapping[str, float] = field(default_factory=dict)
    stops_early: bool = False
    mismatched_builds: Mapping[int, str] = field(default_factory=dict)
    staleness: Mapping[int, int] = field(default_factory=dict)
    simulated_seconds: float | None = None
    failures: Mapping[int, Failure] = field(default_factory=dict)
    versions: Mapping[int, str] = field(default_factory=dict)
    weights: Mapping[int, int] = field(default_factory=dict)
    utilization: Mapping[int, Utilization] = field(default_factory=dict)

    def replies_by_kind(self, device_count: int) -> dict[str, Collection[int]]:
        """The device ids for each kind of reply. Only "stray" may contain an id more than once."""
        return {
            "accepted": self.participation.accepted(device_count),
            "missing": self.participation.missing,
            "rejected": self.participation.rejected,
            "stray": [device for device, _ in self.stray],
        }

    def progress(self) -> dict[str, Any]:
        """The round number and metrics, for progress output."""
        progress = {"round": self.round, **metrics_to_json(self.metrics)}
        if self.sites:
            progress["sites"] = self.sites
        return progress

    def to_json(self) -> dict[str, Any]:
        """The line of rounds.jsonl; empty optional keys are omitted."""
        line = {**self.progress(), "update_norm": self.update_norm}
        if self.skipped is not None:
            line["skipped"] = self.skipped
        line.update(self.participation.to_json())
        line["bytes"] = self.bytes
        line["devices"] = self.device_bytes

        failures = {
            device: _drop_empty(failure._asdict()) for device, failure in self.failures.items()
        }
        optional = {
            "failures": _with_string_keys(failures),
            "script_versions": _with_string_keys(self.versions),
            "weights": _with_string_keys(self.weights),
            "utilization": _with_string_keys(self.utilization),
            "suspects": list(self.suspects),
            "staleness": _with_string_keys(self.staleness),
            "stray": [list(message) for message in self.stray],
            "mismatched_builds": _with_string_keys(self.mismatched_builds),
            "streams": self.stream_bytes,
        }
        for key in _OPTIONAL_FIELDS:
            optional[key] = getattr(self, key)
        line.update(_drop_empty(optional))

        if self.assignment is not None:
            line["assignment"] = self.assignment.to_json()
        if self.simulated_seconds is not None:
            line["simulated_seconds"] = self.simulated_seconds
        line["seconds"] = self.seconds
        return line

    @classmethod
    def from_json(cls, line: Mapping[str, Any]) -> "RoundRecord":
        """Read a record from a line of rounds.jsonl.

        Raises:
            KeyError: A required key is missing.
        """
        verbatim_keys = (*_OPTIONAL_FIELDS, "skipped", "seconds", "simulated_seconds")
        verbatim = {key: line[key] for key in verbatim_keys if key in line}
        builds = line.get("mismatched_builds", {})
        failures = {
            int(device): Failure(FailureReason(failure["reason"]), failure.get("text", ""))
            for device, failure in line.get("failures", {}).items()
        }
        return cls(
            round=line["round"],
            metrics=metrics_from_json(line),
            update_norm=line.get("update_norm"),
            participation=Participation.from_json(line),
            bytes=line.get("bytes", {}),
            device_bytes=line.get("devices", {}),
            stream_bytes=line.get("streams", []),
            assignment=AssignmentRecord(**line["assignment"]) if "assignment" in line else None,
            suspects=tuple(line.get("suspects", ())),
            stray=tuple((device, reason) for device, reason in line.get("stray", ())),
            mismatched_builds={int(device): str(build) for device, build in builds.items()},
            staleness=_with_int_keys(line.get("staleness", {})),
            failures=failures,
            versions=_with_int_keys(line.get("script_versions", {})),
            weights=_with_int_keys(line.get("weights", {})),
            utilization={
                int(device): Utilization(*seconds)
                for device, seconds in line.get("utilization", {}).items()
            },
            **verbatim,
        )


def _with_string_keys(by_device: Mapping[int, Any]) -> dict[str, Any]:
    return {str(device): by_device[device] for device in sorted(by_device)}


def _with_int_keys(by_device: Mapping[str, Any]) -> dict[int, Any]:
    return {int(device): value for device, value in by_device.items()}


def _drop_empty(values: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in values.items() if value}


def measure_replies(
    devices: int,
    accepted: Collection[int],
    outcome: Outcome,
    stream_seconds: Mapping[tuple[int, ...], float],
) -> ReplyMeasures:
    """Arrange the measurements of a round's updates by device.

    Args:
        devices: The number of devices in the run.
        accepted: The devices whose reply was accepted.
        outcome: Has the measurements of the aggregated updates, including the cached ones.
        stream_seconds: The reply time of each stream, keyed by its device ids; may be empty.
    """
    seconds: dict[int, float] = {}
    for stream, reply_seconds in stream_seconds.items():
        for device in stream:
            seconds[device] = reply_seconds if device in accepted else math.nan

    by_name = {
        "distance": outcome.distances,
        "norm": outcome.norms,
        "influence": outcome.influences,
        "alignment": outcome.alignments,
        "agreement": outcome.agreements,
        "seconds": seconds,
    }
    return {
        name: [finite(numbers.get(device, math.nan)) for device in range(devices)]
        for name, numbers in by_name.items()
        if numbers
    }


def read_participation(
    lines: Iterable[str], devices: int, rounds: int
) -> tuple[Participation, ...]:
    """Read the participation of the first `rounds` rounds of a rounds.jsonl file.

    For an audited run, all rounds are read, because a failed audit can add rounds. A run that
    stopped early may have fewer. Raises ConfigError if a line is invalid or missing.
    """
    participation: list[Participation] = []
    stops_early = False
    for number, line in enumerate(lines):
        is_audited = bool(participation) and participation[-1].audit is not None
        if number >= rounds and not is_audited:
            break
        try:
            record = RoundRecord.from_json(json.loads(line))
            _check_record(record, expected_round=number, devices=devices)
        except (ValueError, TypeError, AttributeError, KeyError, RecursionError) as error:
            reason = f"the key {error} is missing" if isinstance(error, KeyError) else error
            message = f"line {number + 1} is not a valid rounds.jsonl record: {reason}"
            raise ConfigError(message, code="unreadable") from error
        participation.append(record.participation)
        stops_early = record.stops_early

    recorded = len(participation)
    if recorded < rounds and not stops_early:
        message = f"has only {recorded} of the experiment's {rounds} rounds"
        if recorded:
            message += f"; add --set rounds={recorded} to replay only those"
        raise ConfigError(message, code="mismatch")
    return tuple(participation)


def _check_record(record: RoundRecord, expected_round: int, devices: int) -> None:
    """Raise ValueError if a record has the wrong round, or an invalid device id or count."""
    if record.round != expected_round:
        raise ValueError(f"expected round {expected_round}, but found {record.round!r}")

    participation = record.participation
    for key in _DEVICE_FIELDS:
        ids = getattr(participation, key) or ()
        for device in ids:
            if type(device) is not int or not 0 <= device < devices:
                message = f"device ids must be from 0 to {devices - 1}, but one is {device!r}"
                raise ValueError(message)

    membership = participation.membership
    if membership is not None and not 1 <= membership.count <= devices:
        raise ValueError(f"it has {membership.count} devices, but the experiment has {devices}")

    staleness = participation.max_staleness
    if type(staleness) is not int or staleness < 0:
        raise ValueError(f"max_staleness must be at least 0, but is {staleness!r}")

    for key in _CLAIMED_COUNT_FIELDS:
        for count in getattr(participation, key).values():
            if type(count) is not int or count < 1:
                message = f"a count of samples or steps must be at least 1, but is {count!r}"
                raise ValueError(message)


def model_sha256(model: NDArray[np.float64], buffers: ArrayLike = ()) -> str:
    """Return the hex digest by which the models of two runs are compared.

    It covers the parameters and then the buffers, both encoded as little-endian float64.
    """
    digest = hashlib.sha256()
    for block in blocks(len(model)):
        digest.update(model[block].astype("<f8", copy=False).data)
    digest.update(np.asarray(buffers, "<f8").tobytes())
    return digest.hexdigest()
