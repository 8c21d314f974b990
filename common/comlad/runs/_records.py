"""The record of a round, and its line in rounds.jsonl."""

import json
import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from comlad.errors import ConfigError
from comlad.runs._bytes import Bytes, DeviceBytes
from comlad.runs._findings import AuditRecord, RollbackRecord
from comlad.runs._metrics import Metrics, finite, metrics_from_json, metrics_to_json
from comlad.runs._sites import SiteReport

# For each measurement, one number per device; None if the reply was not accepted or the number is
# not finite. "distance" is ‖v_i − g_t‖, between the device's update and the aggregate. "seconds" is
# the time from the broadcast to the reply. Measurements that were not taken are absent.
ReplyMeasures = Mapping[str, list[float | None]]


@dataclass(frozen=True, slots=True)
class Participation:
    """The devices that participated in a round, and the outcome for each.

    Args:
        missing: The devices that had not replied when the round closed, unless they are `pending`.
        rejected: The reason for each rejected reply, by device id.
        recovered: The devices that had lost their estimator state and fetched it from the server.
        samples: The number of training samples that each device claims; used for weighting.
        held_out: The number of held-out local samples that each device claims.
        reports: The latest report of each device that has arrived since the previous round.
        participants: The devices that were asked to reply; None means all.
        excluded: The devices that are excluded from the run after a failed audit or a revoked
            certificate. If they participated, they also appear in `rejected`.
        audit: The audits of the round's replies; None if audits are off.
        rollback: The search for the wrong updates of newly excluded devices, if there are any.
        steps: The number of local steps that a reply claimed, if a time budget cut them short.
        max_staleness: The setting in this round. If it is 0, the next three fields are empty.
        sent: The devices that were sent this round's model.
        arrived: The round that each device replied to, for all replies that arrived in this round.
        pending: The devices that were still busy when the round closed, and whose reply may count.
        too_late: The round that each device replied to, for replies that had expired when they
            arrived; empty without a grace period.
        attack_sees_cache: True if omniscient attackers saw the cached updates. Over a network they
            cannot, and compute the honest updates of the round that they were sent instead.
        was_networked: True if a record that was read from a file was written by a networked run.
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
    was_networked: bool = field(default=False, compare=False)

    def accepted(self, count: int) -> set[int]:
        """The devices whose reply was accepted, in a run with `count` devices."""
        asked = range(count) if self.participants is None else self.participants
        return set(self.arrived if self.max_staleness else asked).difference(
            self.missing, self.pending, self.rejected
        )


@dataclass(frozen=True, slots=True)
class RoundRecord:
    """The record of a round: its result, participation and bytes.

    Args:
        round: The round number t.
        update_norm: ‖x_{t+1} − x_t‖; None if it is not finite.
        participation: The participants, and the replies that were missing or rejected.
        bytes: The total bytes of the round.
        device_bytes: The bytes of each device, for layers at which no devices share a connection.
        metrics: The metrics of x_{t+1}; empty if the model was not evaluated after this round.
        stream_bytes: The bytes that the devices of a stream share.
        framing: The number of messages, frames and packets by direction; empty without TCP counts.
        replies: Measurements of each device's reply.
        skipped: The reason why the model was not updated; None if it was.
        decode_failed: True if the gradient code could not be decoded.
        suspects: The devices that the gradient code identified as Byzantine.
        stray: The device and reason for each message other than a first reply to this round.
        seconds: The time from the broadcast to the new model.
        phases: The seconds that the server spent waiting ("replies"), aggregating ("close"), and
            evaluating and recording ("record"); empty for in-process runs.
        sites: The combined metrics of the devices' reports on x_t, the model before this round.
        stops_early: True if the run ends after this round because of [evaluation] patience.
        unlike: The reported build of each newly joined device whose floating-point results differ
            from the server's.
        staleness: The age in rounds of each cached update that the aggregator received, by device
            id; empty if the round is synchronous or was skipped.
        simulated_seconds: The simulated time at which the round closed; None without a clock.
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
    skipped: str | None = None
    decode_failed: bool = False
    suspects: tuple[int, ...] = ()
    stray: tuple[tuple[int, str], ...] = ()
    seconds: float = 0.0
    phases: Mapping[str, float] = field(default_factory=dict)
    sites: Mapping[str, float] = field(default_factory=dict)
    stops_early: bool = False
    unlike: Mapping[int, str] = field(default_factory=dict)
    staleness: Mapping[int, int] = field(default_factory=dict)
    simulated_seconds: float | None = None

    def replies_by_kind(self, count: int) -> dict[str, Collection[int]]:
        """The device ids of the accepted, missing, rejected and stray replies."""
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
        if self.decode_failed:
            line["decode_failed"] = True
        if self.suspects:
            line["suspects"] = list(self.suspects)
        if self.participation.participants is not None:
            line["participants"] = list(self.participation.participants)
        line["missing"] = sorted(self.participation.missing)
        line["rejected"] = _with_string_keys(self.participation.rejected)
        if self.participation.audit is not None:
            line |= self.participation.audit.to_json()
        if self.participation.rollback is not None:
            line["rollback"] = self.participation.rollback._asdict()
        line["bytes"], line["devices"] = self.bytes, self.device_bytes
        optional = {
            "excluded": sorted(self.participation.excluded),
            "max_staleness": self.participation.max_staleness,
            "sent": sorted(self.participation.sent),
            "arrived": _with_string_keys(self.participation.arrived),
            "pending": sorted(self.participation.pending),
            "too_late": _with_string_keys(self.participation.too_late),
            "staleness": _with_string_keys(self.staleness),
            "attack_sees_cache": self.participation.attack_sees_cache,
            "stray": [list(message) for message in self.stray],
            "recovered": sorted(self.participation.recovered),
            "unlike": _with_string_keys(self.unlike),
            "claimed": self._claims_to_json(),
            "stops_early": self.stops_early,
            "streams": self.stream_bytes,
            "framing": self.framing,
            "replies": self.replies,
            "phases": self.phases,
        }
        line |= {key: value for key, value in optional.items() if value}
        if self.simulated_seconds is not None:
            line["simulated_seconds"] = self.simulated_seconds
        return {**line, "seconds": self.seconds}

    def _claims_to_json(self) -> dict[str, Any]:
        reports = self.participation.reports
        claims = {
            "samples": _with_string_keys(self.participation.samples),
            "held_out": _with_string_keys(self.participation.held_out),
            "steps": _with_string_keys(self.participation.steps),
            "reports": {str(i): reports[i]._asdict() for i in sorted(reports)},
        }
        return {key: claim for key, claim in claims.items() if claim}

    @classmethod
    def from_json(cls, line: Mapping[str, Any]) -> "RoundRecord":
        """Read a record from a line of rounds.jsonl; raises KeyError if a key is missing."""
        claimed = line.get("claimed", {})
        return cls(
            round=line["round"],
            metrics=metrics_from_json(line),
            update_norm=line.get("update_norm"),
            participation=Participation(
                missing=frozenset(line["missing"]),
                rejected={int(device): str(why) for device, why in line["rejected"].items()},
                recovered=frozenset(line.get("recovered", ())),
                samples={int(i): count for i, count in claimed.get("samples", {}).items()},
                held_out={int(i): count for i, count in claimed.get("held_out", {}).items()},
                steps={int(i): count for i, count in claimed.get("steps", {}).items()},
                participants=tuple(line["participants"]) if "participants" in line else None,
                excluded=frozenset(line.get("excluded", ())),
                audit=AuditRecord.from_json(line),
                rollback=RollbackRecord(**line["rollback"]) if "rollback" in line else None,
                max_staleness=line.get("max_staleness", 0),
                sent=frozenset(line.get("sent", ())),
                arrived={int(i): round for i, round in line.get("arrived", {}).items()},
                pending=frozenset(line.get("pending", ())),
                too_late={int(i): round for i, round in line.get("too_late", {}).items()},
                attack_sees_cache=line.get("attack_sees_cache", False),
                reports={int(i): SiteReport(**x) for i, x in claimed.get("reports", {}).items()},
                was_networked="phases" in line,
            ),
            bytes=line.get("bytes", {}),
            device_bytes=line.get("devices", {}),
            stream_bytes=line.get("streams", []),
            framing=line.get("framing", {}),
            phases=line.get("phases", {}),
            replies=line.get("replies", {}),
            skipped=line.get("skipped"),
            decode_failed=line.get("decode_failed", False),
            suspects=tuple(line.get("suspects", ())),
            stray=tuple((device, why) for device, why in line.get("stray", ())),
            seconds=line.get("seconds", 0.0),
            sites=line.get("sites", {}),
            stops_early=line.get("stops_early", False),
            unlike={int(device): str(build) for device, build in line.get("unlike", {}).items()},
            staleness={int(i): rounds for i, rounds in line.get("staleness", {}).items()},
            simulated_seconds=line.get("simulated_seconds"),
        )


def _with_string_keys(by_device: Mapping[int, Any]) -> dict[str, Any]:
    return {str(device): by_device[device] for device in sorted(by_device)}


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
    that stopped early may have fewer.

    Raises:
        ConfigError: A line is invalid, or rounds are missing.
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
    samples, held_out = participation.samples, participation.held_out
    ids = (*participation.missing, *participation.rejected, *participation.recovered)
    for device in (
        *ids,
        *samples,
        *held_out,
        *participation.reports,
        *participation.steps,
        *participation.excluded,
        *participation.sent,
        *participation.arrived,
        *participation.pending,
        *participation.too_late,
        *(participation.participants or ()),
    ):
        if not (type(device) is int and 0 <= device < devices):
            raise ValueError(f"device ids must be from 0 to {devices - 1}, but one is {device!r}")
    if type(staleness := participation.max_staleness) is not int or staleness < 0:
        raise ValueError(f"max_staleness must be at least 0, but is {staleness!r}")
    for count in (*samples.values(), *held_out.values(), *participation.steps.values()):
        if type(count) is not int or count < 1:
            raise ValueError(f"a count of samples or steps must be at least 1, but is {count!r}")
