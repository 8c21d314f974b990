"""The contents of summary.json; see docs/reference/result-files.md.

`Summary`, at the end, is the whole file. The session assembles it from a `JobSummary`, an
`EngineSummary` and a `StorageSummary`, and the program then adds the `RunAdvice`. The classes
before these are the values of single keys.
"""

import json
from collections.abc import Mapping, Sequence
from typing import Any, Self

from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import replace

from comlad.errors import Notice, RoundError
from comlad_server.ledger.accounts import Accounts, Bytes, DeviceBytes, Purpose, StreamBytes
from comlad_server.ledger.byte_count import Overhead
from comlad_server.ledger.ledger import TrafficSummary
from comlad_server.records.attack_replies import AttackReplies
from comlad_server.records.coverage import Coverage
from comlad_server.records.device_record import Claims, DeviceRow
from comlad_server.records.findings import Finding, RollbackRecord
from comlad_server.records.joins import JoinedDevices
from comlad_server.records.json_values import from_json_values, to_json_values
from comlad_server.records.metrics import Metrics, ModelMetrics
from comlad_server.records.notices import align_warnings
from comlad_server.records.restarts import Restart
from comlad_server.records.round_line import DeviceId
from comlad_server.records.script_period import ScriptPeriod
from comlad_server.records.verdict import Grade, Verdict


class Losses(Struct, frozen=True):
    """The loss at both ends of a run; None if it is not finite."""

    initial: float | None
    final: float | None


class BestModel(Struct, frozen=True):
    """The model in best/."""

    metric: str  # the name of the monitored metric
    value: float  # the model's value of that metric
    rounds: int  # the number of rounds that produced the model


class ReportedMetrics(Struct, frozen=True):
    """The combined metrics that the devices computed on their own held-out samples."""

    rounds: int  # the number of rounds that produced their model
    metrics: dict[str, float]  # by name
    reporters: dict[str, list[DeviceId]] = {}  # the devices behind each metric
    coverage: dict[str, Coverage] = {}  # of each metric


class SkippedRounds(Struct, frozen=True):
    """The rounds that did not change the model."""

    rounds: int  # their number
    last: str  # the reason for the last one


class Faults(Struct, frozen=True):
    """The numbers of faulty replies and connections."""

    missing: int
    rejected: int
    stray: int
    by_device: dict[DeviceId, dict[str, int]] = {}  # the same three counts, unless all are 0
    strangers: int = 0  # the connections that were rejected before a device joined


class StateSize(Struct, frozen=True):
    vectors: int  # the number of vectors for each device
    bytes: int


class StateMemory(Struct, frozen=True):
    """The size of the per-device states, such as momentum."""

    server: StateSize  # its bytes are the total for all devices
    device: StateSize


class FinalModelDelivery(Struct, frozen=True, omit_defaults=True):
    """The delivery of the final model to the devices that have asked for it."""

    bytes: int  # the size of one download; 0 if the model is not sent
    received: list[DeviceId]
    missing: list[DeviceId]  # the devices that have not confirmed it
    cut_off: list[DeviceId] = []  # the devices whose download the server has ended


class EmulatedLink(Struct, frozen=True, omit_defaults=True):
    """The measurements of one emulated link."""

    devices: str  # the ids behind it, such as "0-2"
    up: dict[str, int]  # the counts of packets and bytes
    down: dict[str, int]
    seconds: dict[str, float] = {}  # the mean duration of each part of a round, if it is known


class EmulatedNetwork(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The measurements of the link emulator."""

    links: list[EmulatedLink]
    late_seconds: float  # the time during which at least one packet was overdue
    overruns: int  # the packets that were lost only because the emulator was too slow
    round_seconds: dict[str, float] = {}  # the parts of a mean round on the slowest link
    is_distorted: bool  # True if the emulator could not keep up


class SshHost(Struct, frozen=True):
    """A host on which `--hosts` has run devices."""

    name: str  # its log is logs/NAME.log
    devices: list[int]
    has_tunnel: bool  # True if its devices have reached the server through an SSH tunnel
    uploaded: dict[Purpose, int] = {}  # the bytes that were sent to it over SSH, such as software


class Versions(Struct, frozen=True):
    """The versions that can affect numerical results."""

    comlad: str
    python: str
    grpcio: str
    protobuf: str
    build: str  # the numerical libraries and the CPU type
    numpy: str


class SubsetGradients(Struct, frozen=True):
    """The numbers of subset gradients that a run has computed, by purpose."""

    devices: int
    audits: int
    rollbacks: int

    @property
    def total(self) -> int:
        return self.devices + self.audits + self.rollbacks


class AuditSummary(Struct, frozen=True, omit_defaults=True):
    """The cost and the results of a run's audits."""

    replies: int  # the number of recomputed replies
    caught: list[Finding]  # the bans, and the findings that lifted them
    rollbacks: list[RollbackRecord]
    subset_gradients: SubsetGradients


class WeightSummary(Struct, frozen=True):
    """The aggregation weights of a run whose updates are weighted by sample counts."""

    by_device: dict[DeviceId, int | float]
    tolerated: int | float  # the total weight that attackers may hold
    unprotected: list[DeviceId]  # their own weight exceeds what the aggregator can withstand
    overstated: list[DeviceId]  # they claim more samples than [devices] samples allows
    capped: list[DeviceId]  # a cap has lowered their weight
    warnings: tuple[str, ...] = ()  # the texts of `notices`, which need not be passed
    notices: tuple[Notice, ...] = ()

    def __post_init__(self) -> None:
        align_warnings(self, self.notices)


class MembershipChange(Struct, frozen=True):
    """The devices that a resume has added and retired."""

    round: int  # the first round with the new membership
    added: list[int]
    retired: list[int]


class JobSummary(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The fields of `Summary` that depend on the experiment. A metric is None if not finite."""

    experiment: dict[str, Any]  # all settings, as in resolved.toml
    rounds: int  # the number of closed rounds, including rolled-back ones
    loss: Losses | None = None  # None if the server measures no loss
    accuracy: float | UnsetType | None = UNSET  # of the final model; UNSET if it is not measured
    metrics: dict[str, float | None] = {}  # the final model's other metrics, by name
    initial: ModelMetrics  # of the initial model; empty if the server cannot evaluate
    evaluated: int | None = None  # the rounds before the last evaluation, if more have followed
    recall: dict[str, float] = {}  # of the final model, by class
    model_sha256: str  # the digest of the final model and its buffers

    memory: StateMemory | None = None  # None if the method keeps no state for each device
    lost_states: dict[DeviceId, int] = {}  # how often each device lost unrecoverable state
    configured_byzantine: list[DeviceId] | None = None  # None if the attackers are redrawn
    decode_failed: int | None = None  # a number of rounds; None without a decodable gradient code

    # Each of these fields belongs to one feature.
    audit: AuditSummary | None = None  # None without [audit]
    weights: WeightSummary | None = None  # None unless updates are weighted by sample counts
    membership_changes: list[MembershipChange] = []  # in the order of their rounds


class EngineSummary(Struct, frozen=True):
    """The inputs of a summary that only the engine knows; see `Summary` for most fields."""

    engine: str
    wall_seconds: float
    transport: str | None = None
    final_model: FinalModelDelivery | None = None
    provisional: bool = False
    joined: Sequence[JoinedDevices] = ()
    absent_at_end: Sequence[int] = ()
    strangers: int = 0  # the connections that were rejected before a device joined
    idle_attack_updates: int = 0  # the updates of a simulated attack that never changed one
    simulated_setup_seconds: float | None = None
    warnings: Sequence[Notice] = ()  # about the connections, or about the simulation


class StorageSummary(Struct, frozen=True):
    """The inputs of a summary that `ResultFiles` knows; see `Summary` for the fields."""

    versions: Versions
    run_id: str | None = None
    script_history: Sequence[ScriptPeriod] = ()
    resumed: Sequence[Restart] = ()
    hosts: Sequence[SshHost] = ()
    unrecorded: Accounts = {}  # the bytes that are in no round record
    checkpoint_interval_s: int = 0


class RunAdvice(Struct, frozen=True, kw_only=True):
    """Everything that advice may add to a summary. None of it affects the exit status."""

    grade: Grade | None = None  # None if the run has failed, or has no rounds
    ignored_devices: Sequence[int] = ()  # those that the aggregator has almost ignored
    notices: Sequence[Notice] = ()  # all warnings of the summary, in their order
    weight_notices: Sequence[Notice] = ()  # the separate warnings in `Summary.weights`


class Summary(JobSummary, frozen=True, kw_only=True, omit_defaults=True):
    """The result of a run that has ended."""

    verdict: Verdict
    best: BestModel | None = None  # None unless [evaluation] has selected a model
    sites: ReportedMetrics | None = None  # the latest combined metrics of the devices
    site_table: list[DeviceRow] = []  # one row for each device
    claimed: dict[DeviceId, Claims] = {}  # unverified statements of the devices
    joined: list[JoinedDevices] = []  # who took part; empty for an in-process run
    absent_at_end: list[DeviceId] = []  # the devices that were not connected when the run ended
    mismatched_builds: dict[DeviceId, str] = {}  # builds whose results differ from the server's
    skipped: SkippedRounds | None = None  # None if every round has changed the model
    accepted: int  # the number of accepted replies
    faults: Faults  # the other replies, and the rejected connections
    attack: AttackReplies | None = None  # None unless a simulated attack was active
    utilization: float | None = None  # the share of its time that the median device computed

    traffic: TrafficSummary  # the ledger: all bytes by purpose, and those of the median device
    bytes: Bytes  # the part of the traffic that is in rounds.jsonl
    devices: DeviceBytes  # the same traffic by device
    streams: list[StreamBytes]  # the traffic that the devices of a connection share
    overhead: dict[str, Overhead] = {}  # by direction; empty if TCP bytes were not counted
    network: EmulatedNetwork | None = None  # None unless the links were emulated
    final_model: FinalModelDelivery | None = None  # None if no device has asked for the model

    engine: str  # "processes" or "inprocess"
    transport: str | None = None  # the type of connection; None for an in-process run
    hosts: list[SshHost] = []  # empty unless the devices were started over SSH
    versions: Versions  # of the software that has produced the result
    wall_seconds: float  # the real duration, including the time before restarts
    simulated_seconds: float | None = None  # None unless time is simulated
    simulated_setup_seconds: float | None = None  # the time before round 0, which is additional
    run_id: str | None = None  # None if the run has no directory
    script_history: list[ScriptPeriod] = []  # the facts that the training scripts received
    # The `run.directory` of each script, as PATH or HOST:PATH. The launcher adds it.
    device_directories: dict[DeviceId, str] = {}
    resumed: list[Restart] = []  # one entry for each restart
    checkpoint_interval_s: int = 0  # 0 unless slow checkpoints were postponed

    provisional: bool = False  # True until the server has delivered the final model
    stopped: str | None = None  # why the run failed or was stopped; None if it has finished
    stopped_early: bool = False  # True if early stopping has ended the run
    warnings: tuple[str, ...] = ()  # the texts of `notices`, which need not be passed
    notices: tuple[Notice, ...] = ()  # the warnings about the run's course and result

    def __post_init__(self) -> None:
        align_warnings(self, self.notices)

    @property
    def all_notices(self) -> tuple[Notice, ...]:
        """The warnings about the sample weights, followed by `notices`."""
        if self.weights is None:
            return self.notices
        return (*self.weights.notices, *self.notices)

    @property
    def tunneled_hosts(self) -> list[str]:
        """The names of the hosts whose TCP and link bytes omit the overhead of an SSH tunnel."""
        return [host.name for host in self.hosts if host.has_tunnel]

    def were_connected_at_end(self, devices: Sequence[int]) -> bool:
        """Return True if all these devices stayed until the results were complete.

        A launcher cannot tell this from the time of an exit, because a short run may end while a
        crashed process is still exiting.
        """
        return not self.provisional and set(devices).isdisjoint(self.absent_at_end)

    def error(self) -> RoundError | None:
        """The error with which a program ends after this run; None for exit status 0."""
        return self.verdict.error()

    @property
    def has_judged_model(self) -> bool:
        """True if the verdict, good or bad, is about the model: no error has cut the run short."""
        return self.verdict.is_about_the_model

    def with_advice(self, advice: RunAdvice) -> Self:
        """Return a copy with the model's grade, the flags and the warnings."""
        verdict = self.verdict
        if advice.grade is not None:
            verdict = verdict.with_grade(advice.grade)

        rows = list(self.site_table)
        for device in advice.ignored_devices:
            rows[device] = replace(rows[device], is_ignored=True)

        weights = self.weights
        if weights is not None:
            weights = replace(weights, notices=tuple(advice.weight_notices))

        advised = replace(self, verdict=verdict, site_table=rows, weights=weights)
        return advised.with_warnings(advice.notices)

    def with_device_directories(self, directories: Mapping[int, str]) -> Self:
        """Return a copy that names the folders in which the scripts save their files."""
        return replace(self, device_directories=dict(sorted(directories.items())))

    def with_warnings(self, warnings: Sequence[Notice]) -> Self:
        """Return a copy with further warnings."""
        notices = (*self.notices, *warnings)
        return replace(self, notices=notices)

    def final_metrics(self) -> Metrics:
        """The server's last metrics of the model, by name."""
        metrics = ModelMetrics(accuracy=self.accuracy, metrics=self.metrics).by_name()
        return metrics if self.loss is None else {**metrics, "loss": self.loss.final}

    def to_text(self) -> str:
        """The text of summary.json, which begins with the verdict."""
        keys = to_json_values(self)
        keys = {"verdict": keys["verdict"], **keys}
        return json.dumps(keys, indent=2) + "\n"

    def to_json(self) -> dict[str, Any]:
        """The contents of summary.json, exactly as `json.load` returns them."""
        return dict(json.loads(self.to_text()))

    @classmethod
    def from_json(cls, table: Mapping[str, Any]) -> Self:
        """The inverse of `to_json`; raises ValueError if a key is missing or has a wrong type."""
        return from_json_values(table, cls)
