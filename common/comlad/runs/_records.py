"""The record of a round, and its line in rounds.jsonl."""

import json
import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from comlad.errors import ConfigError
from comlad.runs._bytes import Bytes, DeviceBytes
from comlad.runs._findings import AuditRecord
from comlad.runs._metrics import Metrics, finite, metrics_from_json, metrics_to_json

# By name, a number for each device, or None if its reply was not accepted. "distance": how far its
# vector lay from the aggregate, ‖v_i − g_t‖; None also on overflow. "seconds": from the broadcast
# until the reply was received. A name is absent if nothing was measured.
ReplyMeasures = Mapping[str, list[float | None]]


class ClaimedMetrics(NamedTuple):
    """Metrics that a device claims to have measured on samples that it holds out of its own.

    Args:
        device: The id of the device.
        round: t, if they are those of x_t.
        loss: None if it is not finite.
        accuracy: None if the labels are numbers.
    """

    device: int
    round: int
    loss: float | None
    accuracy: float | None = None

    def to_json(self) -> dict[str, Any]:
        """A JSON object; the accuracy only if there is one."""
        claimed = self._asdict()
        if self.accuracy is None:
            del claimed["accuracy"]
        return claimed


@dataclass(frozen=True, slots=True)
class Participation:
    """The devices whose reply was not accepted in a round, or whose state was lost.

    Args:
        missing: Ids of devices that had not replied when the round closed.
        rejected: By device id, why its reply was rejected.
        recovered: Ids of devices that had lost their estimator state and got it from the server.
        samples: By device id, the claimed number of samples that the device trains on; vectors may
            be weighted by it.
        held_out: By device id, the claimed number of its own samples that the device held out of
            training.
        participants: Ids of the devices that took part; None: all.
        excluded: Ids of devices that are out of the run, after an audit or since their key was
            revoked. Those that took part are `rejected`.
        audit: The audits of the round's replies; None in a run without [audit].
    """

    missing: frozenset[int] = frozenset()
    rejected: Mapping[int, str] = field(default_factory=dict)
    recovered: frozenset[int] = frozenset()
    samples: Mapping[int, int] = field(default_factory=dict)
    held_out: Mapping[int, int] = field(default_factory=dict)
    participants: tuple[int, ...] | None = None
    excluded: frozenset[int] = frozenset()
    audit: AuditRecord | None = None

    def accepted(self, count: int) -> set[int]:
        """The ids of the devices, of `count`, whose reply was accepted."""
        asked = range(count) if self.participants is None else self.participants
        return set(asked).difference(self.missing, self.rejected)


@dataclass(frozen=True, slots=True)
class RoundRecord:
    """The record of a round: its result, participation and bytes.

    Args:
        round: t.
        update_norm: ‖x_{t+1} − x_t‖; None if it is not finite.
        participation: The devices whose reply was missing or rejected.
        bytes: The total bytes of the round.
        device_bytes: The bytes of each device, for layers where no devices share a connection.
        metrics: The metrics of x_{t+1} by name, such as "loss" and "accuracy", or None for one that
            is not finite; empty if the model was not evaluated after this round.
        stream_bytes: The bytes that devices of one stream share.
        framing: The number of messages, frames and packets by direction; empty without tcp bytes.
        replies: Measurements of each device's reply; empty if they were not measured.
        skipped: Why the model did not change; None if it did.
        decode_failed: Whether the gradient code could not be decoded.
        suspects: Ids of devices that the gradient code found to be Byzantine.
        stray: Device id and reason of each message that was no first reply to this round.
        seconds: The duration, from the broadcast to the new model.
        phases: A server's seconds of waiting for "replies", to "close" the round, and to "record"
            it, which includes the evaluation; empty in process.
        claimed: Metrics that devices claimed since the record before.
        unlike: By device id, the claimed build of devices that joined since then, and compute other
            last bits than the server.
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
    claimed: tuple[ClaimedMetrics, ...] = ()
    unlike: Mapping[int, str] = field(default_factory=dict)

    def replies_by_kind(self, count: int) -> dict[str, Collection[int]]:
        """The id of the device, of `count`, for each accepted, missing, rejected or stray reply."""
        return {
            "accepted": self.participation.accepted(count),
            "missing": self.participation.missing,
            "rejected": self.participation.rejected,
            "stray": [device for device, _ in self.stray],
        }

    def progress(self) -> dict[str, Any]:
        """The number and metrics of the round, to show the progress of a run."""
        return {"round": self.round, **metrics_to_json(self.metrics)}

    def to_json(self) -> dict[str, Any]:
        """The line of rounds.jsonl; empty optional keys are left out."""
        rejected = self.participation.rejected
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
        line["rejected"] = {str(device): rejected[device] for device in sorted(rejected)}
        if self.participation.excluded:
            line["excluded"] = sorted(self.participation.excluded)
        if self.participation.audit is not None:
            line |= self.participation.audit.to_json()
        if self.stray:
            line["stray"] = [list(message) for message in self.stray]
        if self.participation.recovered:
            line["recovered"] = sorted(self.participation.recovered)
        if self.unlike:
            line["unlike"] = {str(device): self.unlike[device] for device in sorted(self.unlike)}
        if claimed := self._claims_to_json():
            line["claimed"] = claimed
        line["bytes"], line["devices"] = self.bytes, self.device_bytes
        optional = {
            "streams": self.stream_bytes,
            "framing": self.framing,
            "replies": self.replies,
            "phases": self.phases,
        }
        line |= {key: value for key, value in optional.items() if value}
        return {**line, "seconds": self.seconds}

    def _claims_to_json(self) -> dict[str, Any]:
        samples, held_out = self.participation.samples, self.participation.held_out
        claims = {
            "samples": {str(device): samples[device] for device in sorted(samples)},
            "held_out": {str(device): held_out[device] for device in sorted(held_out)},
            "metrics": [metrics.to_json() for metrics in self.claimed],
        }
        return {key: claim for key, claim in claims.items() if claim}

    @classmethod
    def from_json(cls, line: Mapping[str, Any]) -> "RoundRecord":
        """The record from a line of rounds.jsonl.

        Raises:
            ConfigError: It has the format of an earlier version.
            KeyError: A required key is missing.
        """
        if "refused" in line:
            raise ConfigError("written by an earlier version of comlad: the run must be repeated")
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
                participants=tuple(line["participants"]) if "participants" in line else None,
                excluded=frozenset(line.get("excluded", ())),
                audit=AuditRecord.from_json(line) if "audited" in line else None,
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
            claimed=tuple([ClaimedMetrics(**metrics) for metrics in claimed.get("metrics", ())]),
            unlike={int(device): str(build) for device, build in line.get("unlike", {}).items()},
        )


def measure_replies(
    devices: int,
    accepted: Collection[int],
    distances: Mapping[int, float],
    stream_seconds: Mapping[tuple[int, ...], float],
) -> ReplyMeasures:
    """The measurements of the accepted replies of a round.

    Args:
        devices: N, the number of devices.
        accepted: The ids of those with an accepted reply.
        distances: By device id; empty if they were not measured.
        stream_seconds: By the ids of a stream's devices; empty in process.
    """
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

    Of an audited run all rounds are read, since a late catch adds some.

    Raises:
        ConfigError: A line is not the record of such a round, or rounds are missing.
    """
    participation: list[Participation] = []
    for number, line in enumerate(lines):
        if number >= rounds and not (participation and participation[-1].audit):
            break
        try:
            record = RoundRecord.from_json(json.loads(line))
            _check(record, number, devices)
        except (ValueError, TypeError, AttributeError, KeyError, RecursionError) as error:
            raise ConfigError(f"line {number + 1}: {_reason(error)}") from error
        participation.append(record.participation)
    if len(participation) < rounds:
        hint = f"; --set rounds={len(participation)} repeats these" if participation else ""
        raise ConfigError(
            f"{len(participation)} rounds: must be all {rounds} of the experiment{hint}"
        )
    return tuple(participation)


def _check(record: RoundRecord, number: int, devices: int) -> None:
    if record.round != number:
        raise ValueError(f"round {record.round!r}: must be {number}")
    participation = record.participation
    samples, held_out = participation.samples, participation.held_out
    ids = (
        *participation.missing,
        *participation.rejected,
        *participation.recovered,
        *samples,
        *held_out,
    )
    for device in (*ids, *participation.excluded, *(participation.participants or ())):
        if not (type(device) is int and 0 <= device < devices):
            raise ValueError(f"device {device!r}: must be one of 0 to {devices - 1}")
    for count in (*samples.values(), *held_out.values()):
        if type(count) is not int or count < 1:
            raise ValueError(f"{count!r} samples of a device: must be 1 or more")


def _reason(error: Exception) -> str:
    if isinstance(error, KeyError):
        return f"no key {error}: must be a line of rounds.jsonl"
    return (
        f"{error}"
        if type(error) in (ValueError, ConfigError)
        else f"not a line of rounds.jsonl ({error})"
    )
