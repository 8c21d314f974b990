"""Track the status of a run from its events, in memory that does not grow with the rounds."""

import dataclasses
import threading
import time
from collections import deque
from collections.abc import Callable, Container, Iterable, Mapping
from typing import NamedTuple
from urllib.parse import unquote

from msgspec.structs import replace

from comlad.errors import Notice
from comlad.experiment.experiment import Experiment
from comlad.experiment.toml_tables import write_experiment
from comlad.rounds.stages.failure import Failure
from comlad.system.printable import printable
from comlad_server.coordinator import Membership
from comlad_server.ledger.figures import ConfiguredAttackers
from comlad_server.records.device_record import DeviceRecord
from comlad_server.records.device_review import DeviceReview
from comlad_server.records.events.base import Event
from comlad_server.records.events.defense import (
    CertificateRevoked,
    CertificatesChecked,
    DevicesCutOff,
    ReplyRejected,
    StrangerRejected,
    StrayReply,
)
from comlad_server.records.events.devices import (
    DevicesDisconnected,
    DevicesReady,
    ScriptFailed,
    ScriptVersionChanged,
    ScriptVersionReported,
)
from comlad_server.records.events.measurements import WaitContinues
from comlad_server.records.events.shutdown import RunFinished, RunStopped, SummaryWritten
from comlad_server.records.events.startup import RunResumed, RunStarted
from comlad_server.records.events.text import MAX_WARNING_LENGTH, format_devices
from comlad_server.records.events.training import (
    CheckpointWritten,
    DeadlineMissed,
    RoundExtended,
    RoundPaused,
    RoundRecorded,
    RoundStillOpen,
    TrafficCounted,
    TrainingContinued,
    TrainingStalled,
    WarningIssued,
)
from comlad_server.records.restarts import Restart
from comlad_server.records.round_record import RoundRecord
from comlad_server.records.status import RunState, RunStatus
from comlad_server.records.summary import Summary
from comlad_server.records.totals import Totals
from comlad_server.records.verdict import Verdict
from comlad_server.storage.checkpoints import Checkpoint

# The approximate window over which the speed is measured.
_SPEED_WINDOW_S = 10
# Peers can cause warnings at will, so their number and their length are limited.
_MAX_WARNINGS = 10
# The status counts these events under their names.
_COUNTED_FAULTS = (StrangerRejected, DevicesCutOff, RoundExtended)


class _SpeedSample(NamedTuple):
    time_s: float
    closed_rounds: int


class _Wait(NamedTuple):
    awaited: str  # such as "device 2"
    reason: str


class StatusTracker:
    """The totals of all rounds and the state of the connections; safe to read from any thread.

    Args:
        annotate: Adds the program's advice about the devices to each status.
    """

    def __init__(
        self,
        experiment: Experiment,
        resumed: Checkpoint | None = None,
        clock: Callable[[], float] = time.monotonic,
        *,
        annotate: Callable[[RunStatus, DeviceReview], RunStatus] = lambda status, _: status,
    ) -> None:
        # The number of events so far. Readers compare it to find out whether the status changed.
        self.changes = 0
        self._clock = clock
        self._annotate = annotate
        self._lock = threading.Lock()
        self._name = experiment.name
        self._rounds = experiment.rounds
        self._devices = experiment.devices
        self._seed = experiment.seed
        self._attackers = ConfiguredAttackers(experiment.devices, experiment.seed)
        self._tables = write_experiment(experiment)
        self._state = RunState.WAITING
        self._reason = ""
        self._verdict: Verdict | None = None

        # The tracker keeps its own totals, because the session changes its totals without this
        # lock.
        self._totals = Totals(experiment.devices.count)
        self._faults = {event_class.name(): 0 for event_class in _COUNTED_FAULTS}
        if resumed is not None:
            self._totals = resumed.snapshot.totals()
            self._totals.set_membership(Membership.of(experiment.devices))
            self._faults[StrangerRejected.name()] = resumed.totals.get("strangers", 0)
        self._stall: TrainingStalled | None = None
        self._overdue: RoundExtended | RoundPaused | None = None  # of the open round
        self._long_round: RoundStillOpen | None = None
        self._checkpoint_round: int | None = None
        self._certificates: Mapping[str, float] = {}
        self._warnings: deque[Notice] = deque(maxlen=_MAX_WARNINGS)

        # At most one sample is taken per second.
        self._speed_samples: deque[_SpeedSample] = deque(maxlen=_SPEED_WINDOW_S)
        self._ended_s: float | None = None

        for device in self._totals.by_device:
            device.connected = False

    def observe(self, event: Event) -> None:
        with self._lock:
            if isinstance(event, _COUNTED_FAULTS):
                self._faults[event.name()] += 1
            self._update_run(event)
            self._update_waits(event)
            self._update_devices(event)
            self._update_script_reports(event)
            if isinstance(event, WarningIssued):
                self._add_warning(event.message())
            self.changes += 1

    def restore(self, records: Iterable[RoundRecord], summary: Summary) -> None:
        """Add the rounds and the summary of a finished run to the status."""
        for record in records:
            self.observe(RoundRecorded(record=record))
        self.observe(SummaryWritten(summary=summary))

    def status(self) -> RunStatus:
        with self._lock:
            review = DeviceReview(self._totals, self._devices, self._seed, self._tables)
            wait = self._current_wait(review)
            status = RunStatus.from_totals(
                self._totals,
                review,
                name=self._name,
                rounds=self._rounds,
                state=self._state if wait is None else RunState.WAITING,
                reason=self._remark() if wait is None else wait.reason,
                verdict=self._verdict,
            )
            return replace(
                self._annotate(status, review),
                faults={**status.faults, **self._faults},
                waiting_for="" if wait is None else wait.awaited,
                rounds_per_second=self._speed() if wait is None else None,
                checkpoint_round=self._checkpoint_round,
                certificates=self._certificates,
                server_warnings=tuple(self._warnings),
            )

    def _current_wait(self, review: DeviceReview) -> _Wait | None:
        """The reason why a run that has not ended makes no progress, if there is one."""
        if self._state is RunState.WAITING:  # for the first round of this server
            records = self._totals.by_device
            absent = sorted(each for each in review.participating if not records[each].connected)
            return _Wait(format_devices(absent), reason="") if absent else None
        if self._state is not RunState.TRAINING:
            return None
        if self._stall is not None:
            return _Wait(self._stall.awaited, self._stall.message().text)
        if self._overdue is not None and self._overdue.devices:
            return _Wait(format_devices(self._overdue.devices), self._overdue.message().text)
        return None

    def _remark(self) -> str:
        """The reason why the run has ended, or the devices that still compute a long round."""
        if self._state is not RunState.TRAINING or self._long_round is None:
            return self._reason
        has_stragglers = 0 < len(self._long_round.devices) < self._devices.participants
        return self._long_round.message() if has_stragglers else self._reason

    def _update_run(self, event: Event) -> None:
        match event:
            case RunStarted():
                self._state = RunState.TRAINING
                self._sample_speed()
            case RoundRecorded(record):
                attackers = self._attackers.in_round(record.round)
                self._totals.add(record, attackers, self._devices.per_round)
                self._state = RunState.TRAINING
                self._sample_speed()
            case TrainingContinued():
                self._speed_samples.clear()  # the stall says nothing about the remaining time
                self._sample_speed()
            case TrafficCounted():
                self._totals.ledger.set_unrecorded(event.unrecorded)
            case CertificatesChecked():
                self._certificates = event.expires
            case CheckpointWritten(round=round) | RunResumed(Restart(round=round)) if round > 0:
                self._checkpoint_round = round
            case SummaryWritten():
                self._verdict = event.summary.verdict
            case RunStopped():
                self._end(default=RunState.STOPPED if event.resumable else RunState.FAILED)
                self._reason = event.reason
            case RunFinished():
                self._end(default=RunState.FINISHED)

    def _update_waits(self, event: Event) -> None:
        match event:
            case TrainingStalled():
                self._stall = event
            case RoundExtended() | RoundPaused():
                self._overdue = event
            case RoundStillOpen():
                self._long_round = event
            case WaitContinues():
                self._drop_answered_devices(event)
            case TrainingContinued():
                self._stall = None
            case RoundRecorded(record):
                # A round may be recorded long after a later one has opened.
                if self._overdue is not None and record.round >= self._overdue.round:
                    self._overdue = None
                if self._long_round is not None and record.round >= self._long_round.round:
                    self._long_round = None

    def _drop_answered_devices(self, event: WaitContinues) -> None:
        """Stop naming the devices that have replied, or whose round has closed."""

        def unanswered(wait: RoundExtended | RoundPaused | RoundStillOpen) -> list[int]:
            if wait.round != event.round:
                return []
            return [device for device in wait.devices if device in event.unanswered]

        if self._long_round is not None:
            self._long_round = replace(self._long_round, devices=unanswered(self._long_round))
        if self._overdue is not None:
            devices = unanswered(self._overdue)
            if devices != self._overdue.devices:  # the old reason counts the replies
                self._overdue = replace(self._overdue, devices=devices, reason="too few replies")

    def _end(self, default: RunState) -> None:
        """Enter the state that follows from the verdict, or `default` if there is none."""
        self._state = default if self._verdict is None else RunState.after(self._verdict)
        self._ended_s = self._clock()

    def _update_devices(self, event: Event) -> None:
        match event:
            case RoundRecorded(record):
                # A device with a failure, such as a script that has skipped, is not late.
                self._set_late(record.participation.missing.difference(record.failures))
            case DeadlineMissed():
                self._set_late(set(event.devices))
            case DevicesReady():
                for device in self._records_of(event.devices):
                    device.connected = True
                    device.peer = printable(unquote(event.peer))
            case DevicesDisconnected():
                for device in self._records_of(event.devices):
                    device.connected = False
                    device.late = False
            case ReplyRejected() | StrayReply():
                for device in self._records_of([event.device]):
                    device.sums.live_reason = printable(event.reason)
            case DevicesCutOff() | CertificateRevoked():
                for device in self._records_of(event.devices):
                    device.sums.live_reason = printable(event.reason)

    def _records_of(self, ids: Iterable[int]) -> list[DeviceRecord]:
        """The records of these devices, without the ids that are not in the run."""
        totals = self._totals
        return [totals.by_device[device] for device in ids if 0 <= device < totals.devices]

    def _set_late(self, ids: Container[int]) -> None:
        for device in self._totals.by_device:
            device.late = device.device in ids and device.connected is True

    def _update_script_reports(self, event: Event) -> None:
        """Show the devices' reports at once. The record of their round will repeat them."""
        totals = self._totals
        match event:
            case ScriptVersionReported() | ScriptVersionChanged():
                for device in event.devices:
                    totals.by_device[device].set_version(event.version, totals.rounds)
            case ScriptFailed():
                failure = Failure(event.reason, event.text)
                round = None if event.is_final else totals.rounds
                for device in event.devices:
                    totals.by_device.add_failure(device, failure, round)
            case SummaryWritten():
                totals.add_final_results(event.summary)

    def _add_warning(self, notice: Notice) -> None:
        text = printable(notice.text, MAX_WARNING_LENGTH)
        if all(text != earlier.text for earlier in self._warnings):
            self._warnings.append(dataclasses.replace(notice, text=text))

    def _sample_speed(self) -> None:
        now = self._clock()
        if not self._speed_samples or now - self._speed_samples[-1].time_s >= 1:
            self._speed_samples.append(_SpeedSample(now, self._totals.rounds))

    def _speed(self) -> float | None:
        """Rounds per second since the oldest sample; None if no time has passed."""
        now = self._clock() if self._ended_s is None else self._ended_s
        if not self._speed_samples or now <= self._speed_samples[0].time_s:
            return None
        oldest = self._speed_samples[0]
        return (self._totals.rounds - oldest.closed_rounds) / (now - oldest.time_s)
