"""The status of a run: for `comlad watch`, `comlad report` and the dashboard."""

from collections.abc import Mapping
from enum import StrEnum
from typing import Any

from msgspec import Struct
from msgspec.structs import asdict

from comlad.errors import Notice
from comlad.rounds.evaluation import SITE_PREFIX
from comlad.system.printable import printable
from comlad_server.ledger.accounts import Bytes, Purpose
from comlad_server.ledger.figures import Figures
from comlad_server.records.coverage import Coverage
from comlad_server.records.device_record import DeviceRecord
from comlad_server.records.device_review import DeviceReview
from comlad_server.records.json_values import from_json_values, to_json_values
from comlad_server.records.metrics import Metrics
from comlad_server.records.totals import Totals
from comlad_server.records.verdict import Verdict


class RunState(StrEnum):
    WAITING = "waiting"
    TRAINING = "training"
    FINISHED = "finished"
    STOPPED = "stopped"  # ended early; can be resumed
    FAILED = "failed"  # ended with a bad verdict, such as "diverged" or "untrained"
    UNKNOWN = "unknown"  # training or killed; the reader cannot test the lock on the run's files

    @classmethod
    def after(cls, verdict: Verdict) -> RunState:
        """The state of a run that has ended with this verdict."""
        if verdict.kind == "stopped":
            return cls.STOPPED
        return cls.FAILED if verdict.exit_status else cls.FINISHED


class _WarningKeys(Struct):
    """The warnings in the JSON form of a status: two lists of texts, and their codes."""

    site_warnings: list[str]
    server_warnings: list[str] = []
    notices: list[Notice] = []

    def with_codes(self, texts: list[str]) -> list[Notice]:
        by_text = {notice.text: notice for notice in self.notices}
        if not by_text.keys() >= set(texts):
            raise ValueError("a warning is missing from `notices`")
        return [by_text[text] for text in texts]


class RunStatus(Struct, frozen=True):
    """The status of a run.

    Only a running server knows `rounds_per_second`, `checkpoint_round`, `certificates`,
    `waiting_for` and `server_warnings`. The advice package adds `site_warnings` and each device's
    `is_ignored`.
    """

    name: str
    state: RunState
    reason: str  # why the run ended early, or what keeps it waiting; otherwise empty
    rounds: int  # the planned total, including the rounds that rollbacks have discarded
    closed_rounds: int
    loss: float | None  # from the last evaluation; None if there was none, or if not finite
    accuracy: float | None
    metrics: Metrics  # the latest values of all metrics, including the combined site metrics
    seconds: float  # the total duration of the closed rounds
    phases: Mapping[str, float]  # the total seconds spent in each phase of the rounds
    bytes: Bytes  # of all devices and purposes
    faults: Mapping[str, int]  # counts for `FAULTS` and for server-specific kinds
    devices: tuple[DeviceRecord, ...]
    audited: int  # the number of recomputed replies
    rollbacks: tuple[str, ...]  # one sentence for each rollback
    rounds_per_second: float | None  # averaged over about ten seconds; None while waiting
    checkpoint_round: int | None  # the round at which the newest checkpoint resumes
    certificates: Mapping[str, float]  # expiry as Unix time, by certificate holder
    coverage: Mapping[str, Coverage]  # of each combined site metric in `metrics`
    site_warnings: tuple[Notice, ...]  # about script versions, and missing or unusual devices
    utilization: float | None = None  # the median of the devices' values
    purposes: Mapping[Purpose, Bytes] = {}  # they add up to `bytes`
    per_round: Figures = {}  # the bytes per round and device
    server_warnings: tuple[Notice, ...] = ()  # the latest "warning" events
    verdict: Verdict | None = None  # None until the run has ended
    waiting_for: str = ""  # the devices that a waiting run needs, as in "device 2"

    @classmethod
    def from_totals(
        cls,
        totals: Totals,
        review: DeviceReview,
        *,
        name: str,
        rounds: int,
        state: RunState,
        reason: str,
        verdict: Verdict | None = None,
    ) -> RunStatus:
        """The status after the rounds in `totals`; `rounds` is the experiment's setting."""
        traffic = review.traffic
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
            bytes=traffic.total.bytes,
            purposes={purpose: account.bytes for purpose, account in traffic.purposes.items()},
            per_round=traffic.per_round,
            faults=totals.faults,
            devices=tuple(review.records),
            audited=totals.audited,
            rollbacks=tuple(
                rollback.sentence for rollback in totals.rollbacks if rollback.discarded
            ),
            rounds_per_second=None,
            checkpoint_round=None,
            certificates={},
            coverage={SITE_PREFIX + name: covered for name, covered in review.coverage().items()},
            site_warnings=(),
            utilization=totals.utilization,
            verdict=verdict,
        )

    @property
    def connected(self) -> int:
        """The number of connected devices."""
        return sum(1 for device in self.devices if device.connected)

    def to_json(self) -> dict[str, Any]:
        """The object that `comlad watch --json` prints."""
        devices = [device.status_keys() for device in self.devices]
        warnings = {
            "site_warnings": [notice.text for notice in self.site_warnings],
            "server_warnings": [notice.text for notice in self.server_warnings],
            "notices": [*self.site_warnings, *self.server_warnings],
        }
        return dict(to_json_values(asdict(self) | {"devices": devices} | warnings))

    @classmethod
    def from_json(cls, table: object) -> RunStatus:
        """The inverse of `to_json`; raises ValueError if a key is missing or has a wrong type."""
        keys = from_json_values(table, dict[str, Any])
        warnings = from_json_values(keys, _WarningKeys)
        notices = {
            "site_warnings": warnings.with_codes(warnings.site_warnings),
            "server_warnings": warnings.with_codes(warnings.server_warnings),
        }
        status = from_json_values(keys | notices, cls)
        for counts in (status.bytes, *(device.bytes for device in status.devices)):
            if any("message" not in counts.get(direction, ()) for direction in ("up", "down")):
                raise ValueError("the message bytes of a direction are missing")
        return status
