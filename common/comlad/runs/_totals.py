"""Running totals of a run: the single source for all result files, tables and metrics."""

import json
import math
from collections.abc import Collection, Mapping
from operator import add
from typing import Any

from comlad.config import write_ids
from comlad.runs._bytes import ByteCount, Bytes, overhead, readable_bytes
from comlad.runs._metrics import Metrics, SiteReport, site_metrics
from comlad.runs._records import Finding, ReplyMeasures, RollbackRecord, RoundRecord

# A device's first reply to a round is accepted or rejected; if none arrives, it is missing. Any
# other message is stray.
FAULTS = ("missing", "rejected", "stray")
REPLY_KINDS = ("accepted", *FAULTS)

_DIRECTIONS = ("up", "down")


class Totals:
    """Sums over the rounds of a run, and the latest values of quantities that cannot be summed.

    Lists are indexed by device id. All attributes are JSON values whose size does not grow with the
    number of rounds. A byte layer is dropped if any round with traffic did not count it.
    """

    def __init__(self, devices: int) -> None:
        self.devices = devices
        self.rounds = 0
        self.seconds = 0.0
        self.simulated_seconds: float | None = None  # None unless all rounds had a simulated clock
        self.phases: dict[str, float] = {}
        self.metrics: Metrics = {}  # from the last evaluation
        self.evaluated = 0  # the number of rounds at that evaluation
        self.sites: dict[str, Any] = {}  # the latest combined "metrics", and their "rounds"
        self.stopped_early = False
        self.loss_range: list[float] = []  # the lowest and the highest finite loss after a round
        self.skipped, self.last_skipped = 0, ""  # the number of skipped rounds, and the last reason
        self.decode_failed = 0
        self.replies = {kind: [0] * devices for kind in REPLY_KINDS}
        self.recovered = [0] * devices
        self.last_accepted: list[int | None] = [None] * devices  # the round
        self.is_asynchronous = False  # true if any round was
        self.counted = [0] * devices  # the rounds whose step used the device's update
        self.staleness_sum = [0] * devices  # in rounds, over these steps
        self.staleness: list[int | None] = [None] * devices  # in the last step; None if unused
        # The `max_staleness` with which no reply would have expired before the next one arrived.
        self.needed_staleness = [0] * devices
        self.last_answered: list[int | None] = [None] * devices  # the round, even if too late
        self.reasons = [""] * devices  # for the last rejected or stray reply
        self.claimed: list[dict[str, Any]] = [{} for _ in range(devices)]
        self.mismatched_builds: dict[
            str, str
        ] = {}  # as `RoundRecord.mismatched_builds`, with string keys
        self.excluded: list[int] = []  # as of the last round
        self.pending: list[int] = []  # likewise
        self.audited, self.state_bytes = 0, 0  # as in `AuditRecord`
        self.findings: list[dict[str, Any]] = []  # each has the fields of a `Finding`
        self.rollbacks: list[dict[str, Any]] = []  # each has the fields of a `RollbackRecord`
        self.updates = 0  # the replies that devices computed while they were not excluded
        # As `RoundRecord.replies`, for each device's last measured reply.
        self.measured: ReplyMeasures = {name: [None] * devices for name in ("distance", "seconds")}
        nothing = ByteCount(devices)
        self.bytes = nothing.totals()
        self.device_bytes = nothing.by_device()
        self.streams: dict[str, dict[str, Any]] = {}  # summed `RoundRecord.stream_bytes`
        self.framing: dict[str, dict[str, int]] = {way: {} for way in _DIRECTIONS}

    def add(self, record: RoundRecord) -> None:
        self.rounds, self.seconds = record.round + 1, self.seconds + record.seconds
        if self.simulated_seconds is not None or not record.round:
            self.simulated_seconds = record.simulated_seconds
        _add_to(self.phases, record.phases)
        if (rollback := record.participation.rollback) is not None:
            self.rollbacks = [*self.rollbacks, rollback._asdict()]
            if rollback.discarded:  # the earlier losses no longer describe the model
                self.loss_range = []
        if record.metrics:
            self.metrics, self.evaluated = record.metrics, self.rounds
            if (loss := record.metrics.get("loss")) is not None:
                losses = [loss, *self.loss_range]
                self.loss_range = [min(losses), max(losses)]
        if record.skipped is not None:
            self.skipped = self.skipped + 1
            self.last_skipped = record.skipped
        self.stopped_early = record.stops_early
        self.decode_failed += record.decode_failed
        self.excluded = sorted(record.participation.excluded)
        self.pending = sorted(record.participation.pending)
        if (audit := record.participation.audit) is not None:
            self.audited += len(audit.audited)
            self.state_bytes += audit.state_bytes
            self.findings += [finding._asdict() for finding in audit.findings]
        self._add_replies(record)
        self._add_claims(record)
        shares = {"devices": record.device_bytes, "streams": record.stream_bytes}
        self.add_bytes({"bytes": record.bytes, **shares, "framing": record.framing})

    @property
    def discarded(self) -> int:
        """The number of rounds that rollbacks have removed from the model."""
        return sum(rollback["discarded"] for rollback in self.rollbacks)

    @property
    def faults(self) -> dict[str, int]:
        return {kind: sum(self.replies[kind]) for kind in FAULTS}

    def usage(self, device: int) -> dict[str, Any]:
        """A device's replies, its share of the steps, and the mean age of its updates."""
        counted = self.counted[device]
        return {
            "replies": self.replies["accepted"][device],
            "counted": counted / max(self.rounds - self.skipped, 1),
            "mean": self.staleness_sum[device] / counted if counted else None,
        }

    def rarely_counted(self) -> list[int]:
        """The devices whose updates were usually missing from the rounds that could use them."""
        accepted, missing, rejected, _ = (self.replies[kind] for kind in REPLY_KINDS)
        if not self.is_asynchronous:
            return [i for i in range(self.devices) if missing[i] > accepted[i]]
        steps = self.rounds - self.skipped
        rare = (i for i, counted in enumerate(self.counted) if 2 * counted < steps)
        return [i for i in rare if rejected[i] <= accepted[i] and i not in self.excluded]

    def row(self, record: RoundRecord) -> dict[str, float]:
        """Flat numbers for tables and plots, after `record` has been added; NaN if not finite.

        The reply counts are those of this round. The seconds and bytes are cumulative.
        """
        measured = {"rounds": self.rounds, **record.metrics, "update_norm": record.update_norm}
        row = {name: math.nan if value is None else value for name, value in measured.items()}
        row |= {kind: len(ids) for kind, ids in record.replies_by_kind(self.devices).items()}
        for way, layers in self.bytes.items():
            row |= {f"{way}_{layer}_bytes": count for layer, count in layers.items()}
        row["seconds"] = self.seconds
        if self.simulated_seconds is not None:
            row["simulated_seconds"] = self.simulated_seconds
        return row

    def summary(self) -> dict[str, Any]:
        """The keys of summary.json about bytes and replies."""
        streams = sorted(map(dict, self.streams.values()), key=lambda stream: stream["devices"])
        for stream in streams:  # only the layers that were counted in the whole run
            for way, layers in self.bytes.items():
                stream[way] = {x: count for x, count in stream[way].items() if x in layers}
        result: dict[str, Any] = dict(bytes=self.bytes, devices=self.device_bytes, streams=streams)
        if added := overhead(self.bytes, self.framing):
            result["overhead"] = added
        faults = [{kind: self.replies[kind][i] for kind in FAULTS} for i in range(self.devices)]
        by_device = {str(i): counts for i, counts in enumerate(faults) if any(counts.values())}
        result["accepted"] = sum(self.replies["accepted"])
        return result | {"faults": {**self.faults, "by_device": by_device}}

    def audit_summary(self, load: int) -> dict[str, Any]:
        """The key `audit` of summary.json; `load` is the number of subsets in an update."""
        searched = sum(rollback["recomputed"] for rollback in self.rollbacks)
        updates = {"devices": self.updates, "audits": self.audited, "rollbacks": searched}
        return {
            "replies": self.audited,
            "state_bytes": self.state_bytes,
            "caught": self.findings,
            "rollbacks": self.rollbacks,
            "subset_gradients": {name: load * count for name, count in updates.items()},
        }

    def to_json(self) -> str:
        """All attributes as JSON text, for a checkpoint."""
        return json.dumps(vars(self))

    @classmethod
    def from_json(cls, text: str) -> "Totals":
        values = json.loads(text)
        totals = cls(values["devices"])
        vars(totals).update(values)
        return totals

    def _add_replies(self, record: RoundRecord) -> None:
        by_kind = record.replies_by_kind(self.devices)
        for kind, counts in self.replies.items():
            for device in by_kind[kind]:
                counts[device] += 1
        invalid = record.participation.rejected.keys() - record.participation.excluded
        self.updates += len(by_kind["accepted"]) + len(invalid)
        for device in by_kind["accepted"]:
            self.last_accepted[device] = record.round
            for name, numbers in record.replies.items():
                self.measured[name][device] = numbers[device]
        for device, reason in (*record.stray, *record.participation.rejected.items()):
            self.reasons[device] = reason
        for device in record.participation.recovered:
            self.recovered[device] += 1
        self._add_staleness(record, by_kind["accepted"])

    def _add_staleness(self, record: RoundRecord, accepted: Collection[int]) -> None:
        participation = record.participation
        self.is_asynchronous |= participation.max_staleness > 0
        for device, sent in (*participation.too_late.items(), *participation.arrived.items()):
            last = self.last_answered[device]
            # The next reply will take as long again, and starts one round later.
            needed = 2 * (record.round - sent) + 1, 0 if last is None else record.round - last
            self.needed_staleness[device] = max(self.needed_staleness[device], *needed)
            self.last_answered[device] = sent
        if record.skipped is None:
            self.staleness = [None] * self.devices
            for device, rounds in (record.staleness or dict.fromkeys(accepted, 0)).items():
                self.counted[device] += 1
                self.staleness_sum[device] += rounds
                self.staleness[device] = rounds

    def _add_claims(self, record: RoundRecord) -> None:
        part = record.participation
        for key, counts in (("samples", part.samples), ("held_out", part.held_out)):
            for device, count in counts.items():
                self.claimed[device][key] = count
        for device in part.steps.keys() - part.rejected.keys():
            claim = self.claimed[device]
            count = claim.get("cut_short", 0) + 1
            mean = claim.get("mean_steps", 0.0)
            claim.update(cut_short=count, mean_steps=mean + (part.steps[device] - mean) / count)
        self.mismatched_builds |= {
            str(device): build for device, build in record.mismatched_builds.items()
        }
        self.add_reports(record.round, part.reports, record.sites)

    def add_reports(
        self, rounds: int, reports: Mapping[int, SiteReport], combined: Mapping[str, float]
    ) -> None:
        """Add the devices' reports, and the combined metrics of the model after `rounds` rounds."""
        for device, report in reports.items():
            self.claimed[device].update(report._asdict())
        if combined:
            self.sites = {"rounds": rounds, "metrics": dict(combined)}

    @property
    def all_metrics(self) -> Metrics:
        """The latest metrics of the server, followed by the latest combined site metrics."""
        return {**self.metrics, **site_metrics(self.sites.get("metrics", {}))}

    def add_bytes(self, table: Mapping[str, Any]) -> None:
        """Add the bytes of a line of rounds.jsonl, or of `bytes_to_json`."""
        if not _has_traffic(table["bytes"]):  # no device was connected, so no counter was read
            return
        if _has_traffic(self.bytes):
            self.bytes = _add_layers(self.bytes, table["bytes"])
            self.device_bytes = _add_layers(self.device_bytes, table["devices"])
        else:
            self.bytes = table["bytes"]
            self.device_bytes = table["devices"]
        for way, counts in table.get("framing", {}).items():
            _add_to(self.framing[way], counts)
        for stream in table.get("streams", ()):
            sums = self.streams.setdefault(str(stream["devices"]), {"devices": stream["devices"]})
            for way in _DIRECTIONS:
                _add_to(sums.setdefault(way, {}), stream[way])

    def bytes_to_json(self) -> dict[str, Any] | None:
        """All byte counts, as in a line of rounds.jsonl; None if there was no traffic."""
        shares = {"devices": self.device_bytes, "streams": list(self.streams.values())}
        table = {"bytes": self.bytes, **shares, "framing": self.framing}
        return table if _has_traffic(self.bytes) else None


def describe_audits(summary: Mapping[str, Any]) -> list[str]:
    """Two lines with the audit totals of a run's summary, then one per finding and rollback."""
    audit = summary["audit"]
    planned = summary["experiment"]["rounds"]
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


def staleness_advice(needed: int, max_staleness: int) -> str:
    """Name the setting with which an update counts until the next one replaces it."""
    if not max_staleness:
        return (
            "the replies arrive after the grace period; raise or remove [devices] grace, or set "
            f"[devices] max_staleness = {needed} to use late replies"
        )
    return (
        f"an update is up to {needed} rounds old when the next one arrives, but it expires after "
        f"{max_staleness}; set [devices] max_staleness = {needed}"
    )


def _has_traffic(counts: Bytes) -> bool:
    return any(counts["up"].values()) or any(counts["down"].values())


def _add_layers(sums: Mapping[str, Any], counts: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    """Add two sets of byte counts, totals or lists, keeping only the layers that both have."""
    return {
        way: {layer: _plus(old, new[layer]) for layer, old in sums[way].items() if layer in new}
        for way, new in counts.items()
    }


def _plus(a: Any, b: Any) -> Any:
    return list(map(add, a, b)) if isinstance(a, list) else a + b


def _add_to(sums: dict[str, Any], numbers: Mapping[str, float]) -> None:
    for name, number in numbers.items():
        sums[name] = sums.get(name, 0) + number
