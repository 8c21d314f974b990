"""Running totals of a run: the single source for all result files, tables and metrics."""

import json
import math
from collections.abc import Iterable, Mapping
from itertools import zip_longest
from typing import Any

from comlad.config import format_ids
from comlad.rounds import SiteReport
from comlad.wire import ByteCount, Bytes, DeviceBytes, median_share, overhead, readable_bytes
from comlad_server.coordinator import Membership
from comlad_server.records._coverage import reporters_of
from comlad_server.records._metrics import Metrics, site_metrics
from comlad_server.records._records import Finding, ReplyMeasures, RollbackRecord, RoundRecord
from comlad_server.records._site_totals import SiteTotals

# A device's first reply to a round is accepted or rejected; if none arrives, it is missing. Any
# other message is stray.
FAULTS = ("missing", "rejected", "stray")
REPLY_KINDS = ("accepted", *FAULTS)

_DIRECTIONS = ("up", "down")


class Totals:
    """Sums over the rounds of a run, and the latest values of quantities that cannot be summed.

    Lists are indexed by device id. Except for `site_totals`, all attributes are JSON values whose
    size does not grow with the number of rounds. A protocol layer is dropped from the byte counts
    if any round with traffic did not count it. The attribute names are keys in checkpoints, so they
    must not change.
    """

    def __init__(self, devices: int) -> None:
        self.devices = devices
        self.rounds = 0
        self.seconds = 0.0
        self.simulated_seconds: float | None = None  # None unless all rounds had a simulated clock
        self.phases: dict[str, float] = {}
        self.metrics: Metrics = {}  # from the last evaluation
        self.evaluated = 0  # the value of `rounds` at the last evaluation
        # The latest combined site metrics under "metrics", their model's round under "rounds", and
        # the ids of the devices behind each metric under "reporters".
        self.sites: dict[str, Any] = {}
        self.site_totals = SiteTotals()
        self.stopped_early = False
        self.loss_range: list[float] = []  # the lowest and the highest finite loss after a round
        self.skipped = 0  # the number of skipped rounds
        self.last_skipped = ""  # the reason for the last skipped round
        self.warm_up = 0  # the skipped rounds that filled the cache before the first step
        self.decode_failed = 0  # the number of rounds whose gradient code could not be decoded

        self.replies = {kind: [0] * devices for kind in REPLY_KINDS}
        self.recovered = [0] * devices  # how often the device has lost its state
        # The last round in which the device's reply was accepted.
        self.last_accepted: list[int | None] = [None] * devices
        self.is_asynchronous = False  # true if any round allowed stale updates
        self.counted = [0] * devices  # the number of steps that used the device's update
        self.staleness_sum = [0] * devices  # the ages in rounds of those updates, summed
        # The age of the device's update in the last step; None if that step did not use one.
        self.staleness: list[int | None] = [None] * devices
        # The `max_staleness` with which no reply would have expired before the next one arrived.
        # It stays 0 until the device has an asynchronous or expired reply.
        self.needed_staleness = [0] * devices
        # The round that the device's last asynchronous or expired reply answered.
        self.last_answered: list[int | None] = [None] * devices
        self.reasons = [""] * devices  # the reason for the last rejected or stray reply
        # The sample counts, step counts and metrics that the device has reported about itself.
        self.claimed: list[dict[str, Any]] = [{} for _ in range(devices)]
        self.mismatched_builds: dict[str, str] = {}  # keyed by the device id as a string
        self.excluded: list[int] = []  # the ids of the banned devices
        self.pending: list[int] = []  # the ids of the devices that were busy after the last round
        self.retired: list[int] = []
        self.id_count: int | None = None  # [devices] count in the last round, if it can change
        # Each has the first "round" with a new membership, and the "added" and "retired" ids.
        self.membership_changes: list[dict[str, Any]] = []

        self.audited = 0  # the number of recomputed replies
        self.state_bytes = 0  # the size of the states that devices uploaded for audits
        self.findings: list[dict[str, Any]] = []  # each has the fields of a `Finding`
        self.suspended: list[int] = []  # the ids of the devices that still owe an audit their state
        self.rollbacks: list[dict[str, Any]] = []  # each has the fields of a `RollbackRecord`
        self.updates = 0  # the replies that devices computed while they were not excluded
        # The distance and the latency of each device's last measured reply.
        self.measured: ReplyMeasures = {name: [None] * devices for name in ("distance", "seconds")}

        no_traffic = ByteCount(devices)
        self.bytes = no_traffic.totals()
        self.device_bytes = no_traffic.by_device()
        self.streams: dict[str, dict[str, Any]] = {}  # summed `RoundRecord.stream_bytes`
        self.framing: dict[str, dict[str, int]] = {direction: {} for direction in _DIRECTIONS}

    def add(self, record: RoundRecord) -> None:
        """Add the next round. Records must be added in order."""
        if record.participation.membership is not None:
            self.set_membership(record.participation.membership)
        self.rounds = record.round + 1
        self.seconds += record.seconds
        if record.round == 0 or self.simulated_seconds is not None:
            self.simulated_seconds = record.simulated_seconds
        _accumulate(self.phases, record.phases)

        if record.skipped is not None:
            self.skipped += 1
            self.last_skipped = record.skipped
            if self._is_warm_up(record):
                self.warm_up += 1
        if record.decode_failed:
            self.decode_failed += 1
        self.stopped_early = record.stops_early
        self.excluded = sorted(record.participation.excluded)
        self.pending = sorted(record.participation.pending)

        self._add_audits(record)  # before the metrics, because a rollback resets `loss_range`
        self._add_metrics(record.metrics)
        self._add_replies(record)
        self._add_claims(record)
        traffic = {
            "bytes": record.bytes,
            "devices": record.device_bytes,
            "streams": record.stream_bytes,
            "framing": record.framing,
        }
        self.add_bytes(traffic)

    def set_membership(self, membership: Membership) -> None:
        """Note the membership of the next round, and make room for any new devices."""
        if membership.count > self.devices:
            _append_devices(vars(self), vars(Totals(membership.count - self.devices)))
            self.devices = membership.count
            self.device_bytes = _padded(self.device_bytes, self.devices)

        if self.id_count is not None:
            added = list(range(self.id_count, membership.count))
            retired = sorted(set(membership.retired).difference(self.retired))
            if added or retired:
                change = {"round": self.rounds, "added": added, "retired": retired}
                self.membership_changes = [*self.membership_changes, change]
        self.id_count = membership.count
        self.retired = sorted(membership.retired)

    @property
    def discarded(self) -> int:
        """The number of rounds that rollbacks have removed from the model."""
        return sum(rollback["discarded"] for rollback in self.rollbacks)

    @property
    def faults(self) -> dict[str, int]:
        """The number of missing, rejected and stray replies of all devices."""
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
        accepted = self.replies["accepted"]
        missing = self.replies["missing"]
        rejected = self.replies["rejected"]
        members = [device for device in range(self.devices) if device not in self.retired]
        if not self.is_asynchronous:
            return [device for device in members if missing[device] > accepted[device]]

        steps = self.rounds - self.skipped
        devices = []
        for device in members:
            is_faulty = rejected[device] > accepted[device] or device in self.excluded
            is_rarely_used = self.counted[device] < steps / 2
            if is_rarely_used and not is_faulty:
                devices.append(device)
        return devices

    def row(self, record: RoundRecord) -> dict[str, float]:
        """Flat numbers for tables and plots, after `record` has been added; NaN if not finite.

        The reply counts are those of this round. The seconds and bytes are cumulative. A metric
        gets the prefix "metric_" if its name is taken.
        """
        row: dict[str, float | None] = {"update_norm": record.update_norm}
        for kind, ids in record.replies_by_kind(self.devices).items():
            row[kind] = len(ids)
        for direction, layers in self.bytes.items():
            for layer, count in layers.items():
                row[f"{direction}_{layer}_bytes"] = count
        row["seconds"] = self.seconds
        if self.simulated_seconds is not None:
            row["simulated_seconds"] = self.simulated_seconds

        # A user's metric may have the name of one of these columns.
        metrics = {
            f"metric_{name}" if name in row or name == "rounds" else name: value
            for name, value in record.metrics.items()
        }
        row = {"rounds": self.rounds, **metrics, **row}
        return {name: math.nan if value is None else value for name, value in row.items()}

    def summary(self) -> dict[str, Any]:
        """The keys of summary.json about bytes and replies."""
        streams = [dict(stream) for stream in self.streams.values()]
        streams.sort(key=lambda stream: stream["devices"])
        for stream in streams:  # only the layers that were counted in the whole run
            for direction, layers in self.bytes.items():
                counts = stream[direction]
                stream[direction] = {layer: counts[layer] for layer in counts if layer in layers}

        faults_by_device = {}
        for device in range(self.devices):
            faults = {kind: self.replies[kind][device] for kind in FAULTS}
            if any(faults.values()):
                faults_by_device[str(device)] = faults

        result: dict[str, Any] = {
            "bytes": self.bytes,
            "devices": self.device_bytes,
            "streams": streams,
        }
        transport_overhead = overhead(self.bytes, self.framing)
        if transport_overhead:
            result["overhead"] = transport_overhead
        share = median_share(self.site_totals.utilization.values())
        if share is not None:
            result["utilization"] = share
        result["accepted"] = sum(self.replies["accepted"])
        result["faults"] = {**self.faults, "by_device": faults_by_device}
        return result

    def audit_summary(self, load: int) -> dict[str, Any]:
        """The key `audit` of summary.json; each update takes `load` subset gradients."""
        recomputed = sum(rollback["recomputed"] for rollback in self.rollbacks)
        updates = {"devices": self.updates, "audits": self.audited, "rollbacks": recomputed}
        summary = {
            "replies": self.audited,
            "state_bytes": self.state_bytes,
            "caught": self.findings,
            "rollbacks": self.rollbacks,
            "subset_gradients": {name: load * count for name, count in updates.items()},
        }
        if self.suspended:
            summary["suspended"] = self.suspended
        return summary

    def to_json(self) -> str:
        """All attributes as JSON text, for a checkpoint."""
        return json.dumps(vars(self) | {"site_totals": self.site_totals.to_json()})

    @classmethod
    def from_json(cls, text: str) -> "Totals":
        values = json.loads(text)
        totals = cls(values["devices"])
        if "site_totals" in values:  # the checkpoints of earlier versions lack it
            values["site_totals"] = SiteTotals.from_json(values["site_totals"])
        vars(totals).update(values)
        return totals

    def _is_warm_up(self, record: RoundRecord) -> bool:
        """Return True if a skipped round has added a new device to the cache, before any step.

        There is at most one such round per device, so warm-up rounds cannot hide an outage.
        """
        participation = record.participation
        member_count = (self.id_count or self.devices) - len(self.retired)
        is_sampled = participation.participants is not None
        if self.retired:  # the participants may simply be all remaining devices
            is_sampled = len(participation.participants or ()) < member_count
        has_stepped = self.skipped < self.rounds
        if not participation.max_staleness or not is_sampled or has_stepped:
            return False
        accepted = participation.accepted(self.devices)
        return any(self.last_accepted[device] is None for device in accepted)

    def _add_audits(self, record: RoundRecord) -> None:
        audit = record.participation.audit
        if audit is not None:
            self.audited += len(audit.audited)
            self.state_bytes += audit.state_bytes
            self.suspended = list(audit.suspended)
            self.findings += [finding._asdict() for finding in audit.findings]

        rollback = record.participation.rollback
        if rollback is not None:
            self.rollbacks = [*self.rollbacks, rollback._asdict()]
            if rollback.discarded:  # the earlier losses no longer describe the model
                self.loss_range = []

    def _add_metrics(self, metrics: Metrics) -> None:
        if not metrics:
            return
        self.metrics = metrics
        self.evaluated = self.rounds
        loss = metrics.get("loss")
        if loss is not None:
            losses = [loss, *self.loss_range]
            self.loss_range = [min(losses), max(losses)]

    def _add_replies(self, record: RoundRecord) -> None:
        by_kind = record.replies_by_kind(self.devices)
        for kind, counts in self.replies.items():
            for device in by_kind[kind]:
                counts[device] += 1

        # The replies of banned devices are rejected too, but do not count as computed updates.
        invalid_ids = record.participation.rejected.keys() - record.participation.excluded
        self.updates += len(by_kind["accepted"]) + len(invalid_ids)
        for device in by_kind["accepted"]:
            self.last_accepted[device] = record.round
            for name in self.measured.keys() & record.replies.keys():
                self.measured[name][device] = record.replies[name][device]
        for device, reason in (*record.stray, *record.participation.rejected.items()):
            self.reasons[device] = reason
        self.add_lost_states(record.participation.recovered)

        # Synchronous updates are fresh.
        ages = record.staleness or dict.fromkeys(by_kind["accepted"], 0)
        self._add_staleness(record, ages)
        self.site_totals.add(record, counted=ages.keys())

    def _add_staleness(self, record: RoundRecord, ages: Mapping[int, int]) -> None:
        participation = record.participation
        if participation.max_staleness > 0:
            self.is_asynchronous = True

        replies = [*participation.too_late.items(), *participation.arrived.items()]
        for device, answered_round in replies:
            # The next reply will take as long again, and starts one round later.
            needed = 2 * (record.round - answered_round) + 1
            previous_round = self.last_answered[device]
            if previous_round is not None:
                needed = max(needed, record.round - previous_round)
            self.needed_staleness[device] = max(self.needed_staleness[device], needed)
            self.last_answered[device] = answered_round

        if record.skipped is not None:
            return
        self.staleness = [None] * self.devices
        for device, age in ages.items():
            self.counted[device] += 1
            self.staleness_sum[device] += age
            self.staleness[device] = age

    def _add_claims(self, record: RoundRecord) -> None:
        participation = record.participation
        for device, count in participation.samples.items():
            self.claimed[device]["samples"] = count
        for device, count in participation.held_out.items():
            self.claimed[device]["held_out"] = count

        # A running mean over the rounds in which a time budget cut the local steps short.
        for device in participation.steps.keys() - participation.rejected.keys():
            claim = self.claimed[device]
            count = claim.get("cut_short", 0) + 1
            mean = claim.get("mean_steps", 0.0)
            claim["cut_short"] = count
            claim["mean_steps"] = mean + (participation.steps[device] - mean) / count

        for device, build in record.mismatched_builds.items():
            self.mismatched_builds[str(device)] = build
        self.add_reports(record.round, participation.reports, record.sites)

    def add_lost_states(self, devices: Iterable[int]) -> None:
        """Count one loss of state for each of these devices."""
        for device in devices:
            self.recovered[device] += 1

    def add_reports(
        self, rounds: int, reports: Mapping[int, SiteReport], combined: Mapping[str, float]
    ) -> None:
        """Add the devices' reports, and the combined metrics of the model after `rounds` rounds."""
        for device, report in reports.items():
            self.claimed[device].update(report._asdict())
        if combined:
            reporters = reporters_of(combined, reports, rounds, self.excluded)
            self.sites = {"rounds": rounds, "metrics": dict(combined), "reporters": reporters}

    def add_final_results(self, summary: Mapping[str, Any]) -> None:
        """Add the sites' reports and failures since the last round, which only a summary has."""
        self.sites = summary.get("sites", {})
        for device, claim in summary.get("claimed", {}).items():
            self.claimed[int(device)] = dict(claim)
        self.site_totals.add_rows(summary.get("site_table", ()))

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
            self.device_bytes = _padded(table["devices"], self.devices)
        for direction, counts in table.get("framing", {}).items():
            _accumulate(self.framing[direction], counts)
        for stream in table.get("streams", ()):
            sums = self.streams.setdefault(str(stream["devices"]), {"devices": stream["devices"]})
            for direction in _DIRECTIONS:
                _accumulate(sums.setdefault(direction, {}), stream[direction])

    def bytes_to_json(self) -> dict[str, Any] | None:
        """All byte counts, as in a line of rounds.jsonl; None if there was no traffic."""
        if not _has_traffic(self.bytes):
            return None
        return {
            "bytes": self.bytes,
            "devices": self.device_bytes,
            "streams": list(self.streams.values()),
            "framing": self.framing,
        }


def describe_membership_change(change: Mapping[str, Any]) -> str:
    """Describe an entry of `Totals.membership_changes` in a phrase."""
    parts = []
    for verb in ("added", "retired"):
        if ids := change[verb]:
            noun = "devices" if len(ids) > 1 else "device"
            parts.append(f"{verb} {noun} {format_ids(ids)}")
    return f"{' and '.join(parts)} before round {change['round']}"


def describe_skipped(totals: Totals) -> str:
    """The warning about a run with skipped rounds."""
    return (
        f"{totals.skipped} of {totals.rounds} rounds were skipped and left the model unchanged "
        '(see "skipped" in rounds.jsonl)'
    )


def describe_audits(summary: Mapping[str, Any]) -> list[str]:
    """Two lines with the audit totals of a run's summary, then one per finding and rollback."""
    audit = summary["audit"]
    rollbacks = [RollbackRecord(**fields) for fields in audit["rollbacks"]]
    findings = [Finding(**fields) for fields in audit["caught"]]
    discarded = sum(rollback.discarded for rollback in rollbacks)
    extra_rounds = summary["rounds"] - summary["experiment"]["rounds"] - discarded

    overview = f"{audit['replies']:,} updates recomputed"
    if audit["state_bytes"]:
        overview += f", using {readable_bytes(audit['state_bytes'])} of state sent by devices"
    if discarded:
        overview += f"; {discarded:,} rounds discarded"
    if extra_rounds > 0:
        overview += f"; {extra_rounds} extra rounds after a failed audit near the end"
    if not findings:
        overview += "; all were correct"

    gradients = audit["subset_gradients"]
    cost = (
        f"{sum(gradients.values()):,} subset gradients in total: {gradients['devices']:,} on "
        f"devices, {gradients['audits']:,} for audits, {gradients['rollbacks']:,} for rollbacks"
    )
    lines = [overview, cost, *_describe_events(findings, rollbacks)]
    suspended = audit.get("suspended", ())
    for device in suspended:
        lines.append(_describe_suspension(device, findings, rollbacks))
    return lines


def _describe_suspension(
    device: int, findings: list[Finding], rollbacks: list[RollbackRecord]
) -> str:
    """Say whether a device that still owes its state may have left wrong updates in the model."""
    suspension_rounds = [
        finding.round
        for finding in findings
        if finding.device == device and finding.kind == "unanswered"
    ]
    last_suspension_round = max(suspension_rounds, default=0)
    later_searches = [rollback for rollback in rollbacks if rollback.round > last_suspension_round]
    was_searched = any(device in search.devices for search in later_searches)
    sentence = f"device {device} remains suspended, because it owes an audit its state"
    if was_searched:
        return f"{sentence}; the model has no unverified update from it"
    return f"{sentence}; the model may contain wrong updates from it"


def _describe_events(findings: list[Finding], rollbacks: list[RollbackRecord]) -> list[str]:
    """One sentence per event in order of rounds, and a warning if wrong updates may remain."""
    events: list[Finding | RollbackRecord] = [*rollbacks, *findings]
    events.sort(key=lambda event: event.round)
    sentences = [event.sentence for event in events]

    unchecked = {finding.device for finding in findings if finding.is_ban}
    for rollback in rollbacks:
        unchecked.difference_update(rollback.devices)
    if unchecked:
        sentences.append(
            f"the model may contain wrong updates from devices {format_ids(unchecked)}"
        )
    return sentences


def staleness_advice(needed: int, max_staleness: int) -> str:
    """Return advice on how to keep a slow device's updates from expiring.

    Args:
        needed: The `max_staleness` with which each update counts until the next one replaces it.
        max_staleness: The run's current setting.
    """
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
    """Add two `Bytes` or two `DeviceBytes`, and keep only the layers that both have."""
    result = {}
    for direction, added in counts.items():
        previous = sums[direction]
        result[direction] = {
            layer: _add_elementwise(previous[layer], added[layer])
            for layer in previous
            if layer in added
        }
    return result


def _add_elementwise(a: Any, b: Any) -> Any:
    """Add two numbers, or two lists by device. A list lacks the devices that were added later."""
    if isinstance(a, list):
        return [left + right for left, right in zip_longest(a, b, fillvalue=0)]
    return a + b


def _padded(counts: DeviceBytes, devices: int) -> DeviceBytes:
    """Add zeros for the devices that were added after these bytes were counted."""
    return {
        direction: {layer: [*row, *[0] * (devices - len(row))] for layer, row in layers.items()}
        for direction, layers in counts.items()
    }


def _append_devices(attributes: dict[str, Any], added: Mapping[str, Any]) -> None:
    """Extend all lists in nested dicts by those of new totals, which are empty unless by device."""
    for name in attributes.keys() & added.keys():
        if isinstance(added[name], list):
            attributes[name] = attributes[name] + added[name]
        elif isinstance(added[name], dict):
            attributes[name] = dict(attributes[name])  # it may be shared with a record
            _append_devices(attributes[name], added[name])


def _accumulate(sums: dict[str, Any], numbers: Mapping[str, float]) -> None:
    for name, number in numbers.items():
        sums[name] = sums.get(name, 0) + number
