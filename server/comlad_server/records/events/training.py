"""Events of the rounds: their progress, replies, checkpoints and warnings."""

import logging
from collections.abc import Hashable, Mapping
from dataclasses import replace
from typing import Any, Final, Self

from msgspec import field

from comlad.errors import Notice
from comlad_server.ledger.accounts import Accounts
from comlad_server.records.coverage import describe_covered, reporters_of
from comlad_server.records.device_table import device_table
from comlad_server.records.events.base import Event
from comlad_server.records.events.text import NAT_ADVICE, format_devices
from comlad_server.records.json_values import from_json_values, to_json_values
from comlad_server.records.metrics import Metrics, ModelMetrics, describe_metrics, site_metrics
from comlad_server.records.round_record import RoundRecord
from comlad_server.records.status import RunStatus

# The precision of the metrics in a round's log line.
_METRIC_DIGITS = 6


class RoundRecorded(Event, frozen=True, tag="round"):
    """A round has closed, and its record is written."""

    record: RoundRecord

    def describe(self, device_count: int) -> str:
        """The line in the log of a run with this many devices."""
        record = self.record
        metrics = {**record.metrics, **site_metrics(record.sites)}
        texts = describe_metrics(metrics, _METRIC_DIGITS)
        if not texts:
            return f"round {record.round} closed"
        coverage = self._describe_partial_coverage(device_count)
        return f"round {record.round}: {', '.join(texts)}{coverage}"

    def to_json(self) -> dict[str, Any]:
        record = self.record
        return {
            **RoundProgress.of(record).to_json(),
            "update_norm": record.update_norm,
            "missing": sorted(record.participation.missing),
            "seconds": record.seconds,
            "phases": record.phases,
        }

    def _describe_partial_coverage(self, device_count: int) -> str:
        """Say how many devices a round's site metrics cover; empty if they cover all devices."""
        record = self.record
        participation = record.participation
        reporters = reporters_of(
            record.sites, participation.reports, record.round, participation.excluded
        )
        fewest = min(map(len, reporters.values()), default=device_count)
        if fewest >= device_count:
            return ""
        most = max(map(len, reporters.values()))
        count = str(most) if most == fewest else f"{fewest} to {most}"
        return f" ({count} of {device_count} devices)"


class RoundProgress(Event, frozen=True, tag="round"):
    """The short form of `RoundRecorded`, for --json and progress displays."""

    round: int
    metrics: Metrics = field(default_factory=dict)  # the server's; possibly from an earlier round
    sites: Mapping[str, float] = field(default_factory=dict)  # the combined metrics of the devices

    in_json_output = True

    @classmethod
    def of(cls, record: RoundRecord) -> Self:
        return cls(round=record.round, metrics=record.metrics, sites=record.sites)

    def to_json(self) -> dict[str, Any]:
        fields: dict[str, Any] = dict(event=self.name(), round=self.round)
        fields |= to_json_values(ModelMetrics.of(self.metrics))
        if self.sites:
            fields["sites"] = self.sites
        return fields

    @classmethod
    def from_json(cls, fields: Mapping[str, Any]) -> Self:
        metrics = from_json_values(fields, ModelMetrics).by_name()
        return cls(round=fields["round"], metrics=metrics, sites=fields.get("sites", {}))


class RoundSkipped(Event, frozen=True, tag="skipped"):
    """A round has closed without a step.

    Warns:
        round-skipped: A round left the model unchanged, for example because it had too few valid
            replies.
            Fix: See the reason in the message. If replies are often missing, restart those devices,
            or raise `devices.deadline_s`.
    """

    round: int
    reason: str

    def message(self) -> Notice:
        text = f"round {self.round} skipped: {self.reason}"
        return Notice("round-skipped", text)


class RoundStillOpen(Event, frozen=True, tag="long_round"):
    """A round has been waiting for these devices for a long time."""

    round: int
    seconds: float
    devices: list[int]

    in_json_output = True

    def message(self) -> str:
        return (
            f"round {self.round}: still waiting for {format_devices(self.devices)} after "
            f"{self.seconds:.0f} s"
        )


class DeadlineMissed(Event, frozen=True, tag="late"):
    """Devices have not replied by a round's deadline.

    Warns:
        deadline-missed: Devices did not reply in time. The round continues without them if it has
            enough replies.
            Fix: To wait longer, raise any `devices.deadline_s`, or list the devices in
            `devices.always_await`. If a NAT drops idle connections, lower `--keepalive`.
    """

    round: int
    devices: list[int]
    waited_s: float | None = None  # only if the experiment sets no deadline

    in_json_output = True

    def message(self) -> Notice:
        devices = format_devices(self.devices)
        if self.waited_s is None:
            text = f"round {self.round}: {devices} missed the deadline"
        else:
            text = (
                f"round {self.round}: no reply from {devices} after {self.waited_s:.0f} s. If "
                "enough others reply, training continues without a device that is disconnected or "
                "shows no sign of life for a minute; to wait longer, set [devices] always_await; "
                f"{NAT_ADVICE}"
            )
        return Notice("deadline-missed", text, tuple(self.devices))


class RoundExtended(Event, frozen=True, tag="repeated"):
    """A round cannot be completed with its replies, and gets another deadline."""

    round: int
    devices: list[int]
    reason: str
    extensions_left: int = field(name="left")
    may_be_skipped: bool = False  # otherwise the run stops after the last extension

    in_json_output = True

    def message(self) -> Notice:
        text = f"{self.reason}; the round stays open for {format_devices(self.devices)}"
        return _paused_notice(text, self.devices)


class RoundPaused(Event, frozen=True, tag="paused"):
    """A round has too few replies, and waits without a limit."""

    round: int
    devices: list[int]
    reason: str
    seconds: float

    in_json_output = True

    def message(self) -> Notice:
        text = (
            f"round {self.round} is paused, and has waited {self.seconds:,.0f} s for "
            f"{format_devices(self.devices)}: {self.reason}"
        )
        return _paused_notice(text, self.devices)


class TrainingStalled(Event, frozen=True, tag="stalled"):
    """The run needs at least `needed` of these disconnected or silent devices for its next step.

    This holds until the next such event, or until `TrainingContinued`.
    """

    devices: list[int]
    needed: int
    reason: str

    in_json_output = True

    @property
    def awaited(self) -> str:
        """A phrase such as "device 2" or "at least 1 of devices 2, 5"."""
        share = f"at least {self.needed} of " if self.needed < len(self.devices) else ""
        return share + format_devices(self.devices)

    def message(self) -> Notice:
        text = f"training cannot continue without {self.awaited}: {self.reason}"
        return _paused_notice(text, self.devices)

    def rate_limit_key(self) -> Hashable:
        return self.devices[0]


class TrainingContinued(Event, frozen=True, tag="continued"):
    """A stalled run has enough devices again."""

    in_json_output = True

    def message(self) -> str:
        return "training continues"


def _paused_notice(text: str, devices: list[int]) -> Notice:
    """The warning about a run that needs these devices.

    Warns:
        round-paused: A round has too few replies, so it stays open for more devices.
            Fix: Restart the missing devices. The run then continues by itself.
    """
    return Notice("round-paused", text, tuple(devices))


class CheckpointWritten(Event, frozen=True, tag="checkpoint"):
    """A checkpoint is complete."""

    round: int
    file: str
    seconds: float

    def message(self) -> str:
        return f"wrote the checkpoint after {self.round} rounds in {self.seconds:.3f} s"


class CheckpointFailed(Event, frozen=True, tag="no_checkpoint"):
    """A checkpoint could not be written. The run continues."""

    round: int
    reason: str

    level = logging.ERROR

    def message(self) -> str:
        return f"could not write the checkpoint after {self.round} rounds: {self.reason}"


class TrafficCounted(Event, frozen=True, tag="traffic"):
    """The bytes that are in no round record have been counted again."""

    unrecorded: Accounts


class WarningIssued(Event, frozen=True, tag="warning"):
    """A warning that has no event of its own, such as advice on a setting."""

    notice: Notice

    in_json_output = True

    def message(self) -> Notice:
        return replace(self.notice, devices=tuple(map(int, self.notice.devices)))  # not numpy's

    def to_json(self) -> dict[str, Any]:
        notice = self.message()
        fields: dict[str, Any] = dict(event=self.name(), code=notice.code, reason=notice.text)
        if notice.devices:
            fields["devices"] = list(notice.devices)
        return fields

    @classmethod
    def from_json(cls, fields: Mapping[str, Any]) -> Self:
        return cls(from_json_values({**fields, "text": fields["reason"]}, Notice))


class StatusTabulated(Event, frozen=True, tag="table"):
    """The device table is due; see --table."""

    status: RunStatus

    def message(self) -> str:
        status = self.status
        parts = [f"{status.closed_rounds} of {status.rounds} rounds"]
        parts += describe_covered(status.metrics, status.coverage)
        if status.rounds_per_second is not None:
            parts.append(f"{status.rounds_per_second:.1f} rounds/s")
        parts.append(f"{status.connected} of {len(status.devices)} connected")

        columns: Final = (
            "state",
            "contribution",
            "updates",
            "replies",
            "layers",
            "reported",
            "failure",
        )
        table = "\n".join(device_table(status, columns))
        return f"{', '.join(parts)}:\n{table}"

    def to_json(self) -> dict[str, Any]:
        return dict(event=self.name())
