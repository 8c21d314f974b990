"""The status of a run: for `comlad watch`, `comlad report` and the dashboard."""

from collections.abc import Mapping
from enum import StrEnum
from types import MappingProxyType
from typing import Any, NamedTuple

from comlad.rounds import SITE_PREFIX
from comlad.system.printable import printable
from comlad.wire import Bytes, Utilization, median_share
from comlad_server.records._coverage import Coverage
from comlad_server.records._metrics import Metrics
from comlad_server.records._records import Finding, RollbackRecord
from comlad_server.records._sites import SiteRow, SiteTable
from comlad_server.records._totals import Totals


class RunState(StrEnum):
    WAITING = "waiting"
    TRAINING = "training"
    FINISHED = "finished"
    STOPPED = "stopped"  # ended early; can be resumed
    FAILED = "failed"  # ended early; cannot be resumed
    UNKNOWN = "unknown"  # training or killed; the reader cannot test the lock on the run's files


class DeviceStatus(NamedTuple):
    """The status of a device. Only a running server knows `connected`, `late` and `peer`."""

    device: int
    site: SiteRow
    accepted: int
    missing: int
    rejected: int
    stray: int
    bytes: Bytes  # excluding the bytes shared with other devices
    last_round: int | None = None  # the last round in which its reply was accepted
    reason: str = ""  # the reason for its last rejected or stray reply
    claimed: Mapping[str, Any] = MappingProxyType({})  # its self-reported counts and metrics
    distance: float | None = None  # between its last measured update and the aggregate
    seconds: float | None = None  # the response time of that update
    utilization: float | None = None  # the share of its time that it reports to spend computing
    mismatched_build: str = ""  # its build, if its floating-point results differ from the server's
    caught: str = ""  # when and why an audit excluded it
    # The next four are None in a synchronous run. Rounds without a step are left out.
    counted_rounds: int | None = None  # the number of rounds whose step used its update
    counted: float | None = None  # that number as a fraction of the rounds
    staleness: int | None = None  # the age in rounds of its update in the last step, if it had one
    mean_staleness: float | None = None  # over the rounds in which it counted
    connected: bool | None = None  # it has the dataset and is participating
    late: bool = False  # it is connected but missed the last deadline
    peer: str = ""  # the address of its last connection, as reported by gRPC


class RunStatus(NamedTuple):
    """The status of a run.

    Only a running server knows `rounds_per_second`, `checkpoint_round`, `certificates`,
    `setup_bytes` and `server_warnings`.
    """

    name: str
    state: RunState
    reason: str  # why the run ended early or is currently stalled; otherwise empty
    rounds: int  # the planned total, including the rounds that rollbacks have discarded
    closed_rounds: int
    loss: float | None  # from the last evaluation; None if there was none, or if not finite
    accuracy: float | None
    metrics: Metrics  # the latest values of all metrics, including the combined site metrics
    seconds: float  # the total duration of the closed rounds
    phases: Mapping[str, float]  # the total seconds spent in each phase of the rounds
    bytes: Bytes
    faults: Mapping[str, int]  # counts for `FAULTS` and for server-specific kinds
    devices: tuple[DeviceStatus, ...]
    audited: int  # the number of recomputed replies
    rollbacks: tuple[str, ...]  # one sentence for each rollback
    rounds_per_second: float | None  # averaged over about ten seconds
    checkpoint_round: int | None  # the round at which the newest checkpoint resumes
    certificates: Mapping[str, float]  # expiry as Unix time, by certificate holder
    coverage: Mapping[str, Coverage]  # of each combined site metric in `metrics`
    site_warnings: tuple[str, ...]  # about script versions, and about missing or unusual sites
    utilization: float | None = None  # the median of the devices' values
    setup_bytes: int | None = None  # the TCP bytes outside of rounds, in both directions
    server_warnings: tuple[str, ...] = ()  # the latest "warning" events

    @classmethod
    def from_totals(
        cls,
        totals: Totals,
        sites: SiteTable,
        *,
        name: str,
        rounds: int,
        state: RunState,
        reason: str,
    ) -> "RunStatus":
        """The status after the rounds in `totals`; `rounds` is the experiment's setting."""
        findings = [Finding(**fields) for fields in totals.findings]
        caught = {finding.device: finding.description for finding in findings if finding.is_ban}
        rollbacks = [RollbackRecord(**fields) for fields in totals.rollbacks]
        devices = [
            _device_status(totals, site, caught=caught.get(site.device, "")) for site in sites.rows
        ]
        is_over = state not in (RunState.WAITING, RunState.TRAINING, RunState.UNKNOWN)
        return cls(
            name=printable(name),
            state=state,
            reason=printable(reason),
            rounds=max(rounds + totals.discarded, totals.rounds),  # audits can add rounds
            closed_rounds=totals.rounds,
            loss=totals.metrics.get("loss"),
            accuracy=totals.metrics.get("accuracy"),
            metrics=totals.all_metrics,
            seconds=totals.seconds,
            phases=dict(totals.phases),
            bytes=totals.bytes,
            faults=totals.faults,
            devices=tuple(devices),
            audited=totals.audited,
            rollbacks=tuple(rollback.sentence for rollback in rollbacks if rollback.discarded),
            rounds_per_second=None,
            checkpoint_round=None,
            certificates={},
            coverage={SITE_PREFIX + name: covered for name, covered in sites.coverage().items()},
            site_warnings=tuple(sites.warnings(is_over=is_over)),
            utilization=median_share(totals.site_totals.utilization.values()),
        )

    @property
    def connected(self) -> int:
        """The number of connected devices."""
        return sum(1 for device in self.devices if device.connected)

    def to_json(self) -> dict[str, Any]:
        """The object that `comlad watch --json` prints."""
        devices = [device._asdict() | {"site": device.site.to_json()} for device in self.devices]
        coverage = {name: covered._asdict() for name, covered in self.coverage.items()}
        return self._asdict() | {"devices": devices, "coverage": coverage}

    @classmethod
    def from_json(cls, table: Mapping[str, Any]) -> "RunStatus":
        """The inverse of `to_json`; invalid input raises KeyError, TypeError or ValueError."""
        devices = [
            DeviceStatus(**device)._replace(site=SiteRow.from_json(device["site"]))
            for device in table["devices"]
        ]
        return cls(**table)._replace(
            state=RunState(table["state"]),
            devices=tuple(devices),
            rollbacks=tuple(table["rollbacks"]),
            coverage={name: Coverage(**covered) for name, covered in table["coverage"].items()},
            site_warnings=tuple(table["site_warnings"]),
            server_warnings=tuple(table.get("server_warnings", ())),
        )


def _device_status(totals: Totals, site: SiteRow, caught: str) -> DeviceStatus:
    device = site.device
    status = DeviceStatus(
        device,
        site=site,
        accepted=totals.replies["accepted"][device],
        missing=totals.replies["missing"][device],
        rejected=totals.replies["rejected"][device],
        stray=totals.replies["stray"][device],
        bytes={
            direction: {layer: counts[device] for layer, counts in layers.items()}
            for direction, layers in totals.device_bytes.items()
        },
        last_round=totals.last_accepted[device],
        reason=printable(totals.reasons[device]),
        claimed=dict(totals.claimed[device]),
        distance=totals.measured["distance"][device],
        seconds=totals.measured["seconds"][device],
        utilization=totals.site_totals.utilization.get(device, Utilization()).share,
        mismatched_build=printable(totals.mismatched_builds.get(str(device), "")),
        caught=printable(caught),
    )
    if not totals.is_asynchronous:
        return status
    usage = totals.usage(device)
    return status._replace(
        counted_rounds=totals.counted[device],
        counted=usage["counted"],
        staleness=totals.staleness[device],
        mean_staleness=usage["mean"],
    )
