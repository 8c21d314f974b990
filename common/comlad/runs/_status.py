"""The status of a run. Its fields are the JSON keys for `comlad watch` and the dashboard."""

from collections.abc import Mapping
from enum import StrEnum
from types import MappingProxyType
from typing import Any, NamedTuple

from comlad.runs._bytes import Bytes
from comlad.runs._findings import Finding, RollbackRecord
from comlad.runs._metrics import Metrics
from comlad.runs._staleness import device_staleness
from comlad.runs._totals import Totals

_MAX_TEXT = 200


class RunState(StrEnum):
    """The lifecycle state of a run."""

    WAITING = "waiting"
    TRAINING = "training"
    FINISHED = "finished"
    STOPPED = "stopped"  # ended early; can be resumed
    FAILED = "failed"  # ended early; cannot be resumed


class DeviceStatus(NamedTuple):
    """The status of a device. Only a running server knows the last three fields."""

    device: int
    accepted: int
    missing: int
    rejected: int
    stray: int
    bytes: Bytes  # excluding the bytes shared with other devices
    last_round: int | None = None  # the last round in which its reply was accepted
    reason: str = ""  # the reason for its last rejected or stray reply
    claimed: Mapping[str, Any] = MappingProxyType({})  # as in summary.json
    distance: float | None = None  # between its last measured update and the aggregate
    seconds: float | None = None  # the response time of that update
    unlike: str = ""  # its build, if its floating-point results differ from the server's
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
    """The status of a run. Only a running server knows the last three fields."""

    name: str
    state: RunState
    reason: str  # why the run ended early or is currently stalled; otherwise empty
    rounds: int  # the planned total: T, and the rounds that rollbacks have discarded
    closed_rounds: int
    loss: float | None  # from the last evaluation; None if there was none, or if not finite
    accuracy: float | None
    metrics: Metrics  # the latest values of all metrics, including the combined site metrics
    seconds: float  # the total duration of the closed rounds
    phases: Mapping[str, float]  # as in `RoundRecord`
    bytes: Bytes
    faults: Mapping[str, int]  # counts for `FAULTS` and for server-specific kinds
    devices: tuple[DeviceStatus, ...]
    audited: int  # the number of recomputed replies
    rollbacks: tuple[str, ...]  # one sentence for each rollback
    rounds_per_second: float | None  # averaged over about ten seconds
    checkpoint_round: int | None  # the round at which the newest checkpoint resumes
    certificates: Mapping[str, float]  # expiry as Unix time, by certificate holder

    @classmethod
    def of(
        cls, totals: Totals, name: str, rounds: int, state: RunState, reason: str
    ) -> "RunStatus":
        """A snapshot of the status of a run with these totals."""
        findings = (Finding(**each) for each in totals.findings)
        out = {each.device: each.description for each in findings if each.out}
        rollbacks = (RollbackRecord(**each) for each in totals.rollbacks)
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
            devices=tuple(_device_status(totals, i, out.get(i, "")) for i in range(totals.devices)),
            audited=totals.audited,
            rollbacks=tuple(each.sentence for each in rollbacks if each.discarded),
            rounds_per_second=None,
            checkpoint_round=None,
            certificates={},
        )

    @property
    def connected(self) -> int:
        """The number of connected devices."""
        return sum(bool(device.connected) for device in self.devices)

    def to_json(self) -> dict[str, Any]:
        """The object that `comlad watch --json` prints."""
        return self._asdict() | {"devices": [device._asdict() for device in self.devices]}

    @classmethod
    def from_json(cls, table: Mapping[str, Any]) -> "RunStatus":
        """The inverse of `to_json`; invalid input raises KeyError, TypeError or ValueError."""
        devices = tuple(DeviceStatus(**device) for device in table["devices"])
        state, rollbacks = RunState(table["state"]), tuple(table["rollbacks"])
        return cls(**table)._replace(state=state, devices=devices, rollbacks=rollbacks)


def _device_status(totals: Totals, device: int, caught: str) -> DeviceStatus:
    status = DeviceStatus(
        device,
        accepted=totals.replies["accepted"][device],
        missing=totals.replies["missing"][device],
        rejected=totals.replies["rejected"][device],
        stray=totals.replies["stray"][device],
        bytes={
            way: {layer: counts[device] for layer, counts in layers.items()}
            for way, layers in totals.device_bytes.items()
        },
        last_round=totals.last_accepted[device],
        reason=printable(totals.reasons[device]),
        claimed=dict(totals.claimed[device]),
        distance=totals.measured["distance"][device],
        seconds=totals.measured["seconds"][device],
        unlike=printable(totals.unlike.get(str(device), "")),
        caught=printable(caught),
    )
    if not totals.is_asynchronous:
        return status
    usage = device_staleness(totals, device)
    return status._replace(
        counted_rounds=totals.counted[device],
        counted=usage["counted"],
        staleness=totals.staleness[device],
        mean_staleness=usage["mean"],
    )


def printable(text: str, max_length: int = _MAX_TEXT) -> str:
    """Sanitize untrusted text: truncate it and replace control characters."""
    if len(text) > max_length:
        text = f"{text[: max_length - 1]}…"
    return text if text.isprintable() else "".join(c if c.isprintable() else "�" for c in text)
