"""The layout of a line of rounds.jsonl; see docs/reference/result-files.md.

msgspec checks every line against these types. A key with its default value is not written, and an
unknown key is ignored.
"""

from collections.abc import Mapping
from typing import Annotated

from msgspec import UNSET, Meta, Struct, UnsetType, field

from comlad.rounds.stages.failure import FailureReason
from comlad.wire.diagnostics import Utilization
from comlad_server.coordinator import Membership
from comlad_server.ledger.accounts import Accounts, Bytes, DeviceBytes, StreamBytes
from comlad_server.ledger.byte_count import Framing
from comlad_server.records.assignment import AssignmentRecord
from comlad_server.records.findings import Finding, RollbackRecord

# A negative id would silently index another device's record.
DeviceId = Annotated[int, Meta(ge=0)]

# For each measurement, one number per device; None if the device has no update or the number is not
# finite. "distance" is ‖v_i − g_t‖, between the device's update and the aggregate. `Measures` also
# defines "norm" and "influence". "seconds" is the time from the broadcast to the reply.
# Measurements that were not taken are absent.
ReplyMeasures = Mapping[str, list[float | None]]


class InfluenceSample(Struct):
    """The measurements of a secretly drawn round, which stands for `weight` rounds."""

    weight: Annotated[int, Meta(ge=1)]
    norm: list[float | None]
    influence: list[float | None]


class ReportKeys(Struct, omit_defaults=True):
    round: int
    metrics: Mapping[str, float]
    not_finite: list[str] = []


class ClaimedKeys(Struct, omit_defaults=True):
    samples: Mapping[DeviceId, int] = {}
    steps: Mapping[DeviceId, int] = {}
    reports: Mapping[DeviceId, ReportKeys] = {}


class FailureKeys(Struct, omit_defaults=True):
    reason: FailureReason
    text: str = ""


class RoundLine(Struct, kw_only=True, omit_defaults=True, gc=False):
    """The keys in the order in which they are written. UNSET differs from null, and is omitted."""

    round: int
    loss: float | UnsetType | None = UNSET
    accuracy: float | UnsetType | None = UNSET
    metrics: dict[str, float | None] = {}
    sites: Mapping[str, float] = {}
    update_norm: float | UnsetType | None = UNSET
    skipped: str | None = None

    participants: list[DeviceId] | None = None
    absent_at_draw: Annotated[int, Meta(ge=0)] = 0
    missing: list[DeviceId]
    left_out: list[DeviceId] = []
    declined: list[DeviceId] = []
    rejected: Mapping[DeviceId, str]
    excluded: list[DeviceId] = []
    recovered: list[DeviceId] = []
    too_late: Mapping[DeviceId, int] = {}
    claimed: ClaimedKeys | None = None
    membership: Membership | None = None

    rollback: RollbackRecord | None = None
    audited: list[DeviceId] | None = None
    caught: list[Finding] = []

    bytes: Bytes = {}
    devices: DeviceBytes = {}
    failures: Mapping[DeviceId, FailureKeys] = {}
    script_versions: Mapping[DeviceId, str] = {}
    weights: Mapping[DeviceId, int] = {}
    utilization: Mapping[DeviceId, Utilization] = {}
    suspects: list[DeviceId] = []
    stray: list[tuple[DeviceId, str]] = []
    mismatched_builds: Mapping[DeviceId, str] = {}
    streams: list[StreamBytes] = []
    purposes: Accounts = {}
    hooks: Mapping[str, int | float | None] = {}
    decode_failed: bool = False
    stops_early: bool = False
    framing: Framing = {}
    replies: ReplyMeasures = {}
    phases: Mapping[str, float] = {}
    assignment: AssignmentRecord | None = None
    influence_sample: InfluenceSample | None = None
    simulated_seconds: float | None = None
    seconds: float | UnsetType = UNSET


class ShortRoundLine(RoundLine, kw_only=True):
    """A line whose key "devices", the largest one in a run with many devices, is skipped."""

    devices: DeviceBytes = field(default_factory=dict, name="no such key")
