"""The promises of the threat model, as checks.

The checks compare the server's behavior with facts that only the simulator has: who attacks, which
model each update was computed from, and when the faults ended. They do not trust the coordinator's
view of who is faulty, absent or late.

Safety (promises 1 to 4) is checked throughout. Progress (5 and 6) is checked in calm rounds, which
open after the last fault was repaired and the honest sites had time to reconnect.
"""

import asyncio
import json
import math
import traceback
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
from support.notices import codes

from comlad.algorithms.compression import Payload
from comlad.algorithms.estimators import Vector
from comlad.errors import RoundError
from comlad.experiment import Experiment, write_experiment
from comlad.rounds import Assignment, DeviceGroup, Devices
from comlad_device.launcher.process import ScriptError
from comlad_server.connections.lifecycle import StreamLifecycle
from comlad_server.coordinator import Coordinator, ReplyStatus, Tally, events
from comlad_server.events import Event
from comlad_server.events.defense import AuditFailed, DeviceReinstated, ReplyRejected
from comlad_server.events.devices import StateLost
from comlad_server.events.shutdown import FinalModelPending, RunFinished, SummaryWritten
from comlad_server.events.startup import DevicesAwaited, RunStarted, ServerListening
from comlad_server.events.training import CheckpointWritten, RoundRecorded, WarningIssued
from comlad_server.records import RoundRecord, standing_bans
from comlad_server.rounds import Replies
from comlad_server.security.limits import DownloadLimit
from comlad_server.session import ClosedRound, OpenRound, Session
from comlad_server.storage.audit_files import read_findings
from comlad_server.storage.recorder import RunRecorder
from comlad_server.storage.run_file import RUN_FILE
from simulator.byte_counts import ByteOracle
from simulator.downloads import DownloadOracle
from simulator.joins import JoinOracle
from simulator.limits import honest_devices_suffice, wait_for_needed_device_s
from simulator.machine import is_alive, now
from simulator.members import MemberOracle
from simulator.network import Listener
from simulator.overlap import StartOracle
from simulator.run_changes import Facts, FactsOracle
from simulator.scenario import Scenario, Site
from simulator.script_tasks import TaskOracle
from simulator.site_states import StateOracle
from simulator.trace import Trace
from simulator.verdicts import VerdictOracle

# The longest pause of a device between two attempts to connect, and the time to join.
_RECONNECT_S = 12.0
# The stated limits on an attacker's delay: its silence, and its computation relative to others.
_SILENCE_S = 60.0
_COMPUTATION_FACTOR = 10
# Allows for polling intervals and round trips.
_SLACK_S = 15.0


@dataclass
class _Round:
    """The observations of one round of one server process."""

    number: int
    opened_at: float
    is_calm: bool
    has_lagging_attacker: bool  # an attacker still owed its reply to an earlier round
    undrawn_count: int  # the places that `per_round` left empty, because devices were absent
    tally: Tally | None = None
    sent: set[int] = field(default_factory=set)  # the devices that were sent this round
    replies: dict[int, bytes] = field(default_factory=dict)  # the accepted values, by device id
    honest_replied_at: float = 0.0  # the time of the last accepted honest reply
    feigned_at: float = -math.inf  # when an attacker last claimed to be computing


class Oracles:
    """Observes one simulation.

    Attributes:
        verdict: Completes with the first violation, or with None once the run is over.
        states: Checks the states of the scripts.
        members: Checks who counts in a round, and with which weight.
        facts: Checks what the scripts know about their run.
        subsets: Checks the subsets and the seeds of the scripts.
        joins: Checks the records of who took part.
        traffic: Checks the byte counts and their medians.
        may_blame_server: A fault has made several of the server's recomputations wrong.
    """

    def __init__(self, scenario: Scenario, devices: Devices, trace: Trace) -> None:
        self.scenario = scenario
        self.verdict: asyncio.Future[str | None] = asyncio.Future()
        self.states = StateOracle(partial(self._violate, "site state"))
        self.facts = FactsOracle(partial(self._violate, "run facts"))
        self.subsets = TaskOracle(partial(self._violate, "script tasks"))
        self.members = MemberOracle(scenario, partial(self._violate, "membership"))
        self.joins = JoinOracle(scenario, partial(self._violate, "join records"))
        self.traffic = ByteOracle(scenario, self._violate)
        self.may_blame_server = False
        self._downloads = DownloadOracle(partial(self._violate, "downloads"))
        self._starts = StartOracle(scenario, partial(self._violate, "overlap"))
        self._verdicts = VerdictOracle(scenario, partial(self._violate, "promise 4"))
        self._devices = devices
        self._trace = trace
        self._attackers = scenario.attackers
        self._honest = set(range(devices.count)) - self._attackers
        honest_sites = [site for site in scenario.sites if site.is_honest]
        self._honest_s = max(scenario.reply_s(site) for site in honest_sites)
        self._calm_from = math.inf
        self._late_fault_calm_from = 0.0  # for a fault that `faults_ended` does not count
        self._changed = asyncio.Event()

        # The history of the run. A resumed server overwrites the rounds that it repeats.
        self._models: dict[int, bytes] = {}  # the model that each round started from
        self._has_stepped: dict[int, bool] = {}
        self._last_model = b""
        # The round, the device, its subsets and its mask key, as any server has planned them.
        self._tasks: set[tuple[int, int, tuple[int, ...], bytes]] = set()
        self._bases = defaultdict[tuple[int, bytes], set[bytes]](set)  # by device id and update
        self._exposed: set[int] = set()  # the attackers that the server has named as faulty
        self._may_be_suspended: set[int] = set()  # honest devices that may have lost their state
        self._suspended_until: dict[int, float] = {}  # by device id; infinite until it delivers
        self._gone: set[int] = set()  # the devices that were told that the run is over

        # The current server process.
        self._directory = Path()
        self._experiment: Experiment | None = None
        self._started_at = 0.0
        self._progressed_at = 0.0
        self._round: _Round | None = None  # the latest one
        self._is_training = False  # the latest round is open
        self._delay_s = 0.0  # the time that calm rounds have waited only for attackers
        self._warning_codes: list[str] = []
        self._is_first_start = True  # the server has no checkpoint
        self._awaited_at_first_start: list[int] = []  # according to the log

    # The simulation reports these facts.

    def faults_ended(self, count: int) -> None:
        self._calm_from = now() + _RECONNECT_S + self._honest_s if count else 0.0
        self._calm_from = max(self._calm_from, self._late_fault_calm_from)

    def fault_ends_at(self, time: float) -> None:
        """Note a fault that may strike after `faults_ended`."""
        self._late_fault_calm_from = time + _RECONNECT_S + self._honest_s
        self._calm_from = max(self._calm_from, self._late_fault_calm_from)

    @property
    def has_closed_last_round(self) -> bool:
        if self._round is None or self._is_training:
            return False
        return bool(self._round.number + 1 >= self.scenario.tables["rounds"])

    def may_lose_state(self, site: Site) -> None:
        self.states.may_lose(site.devices)
        self._starts.may_lose(site.devices)
        if "audit" in self.scenario.tables:
            self._may_be_suspended.update(site.devices)

    def device_assigned(self, group: DeviceGroup, assignment: Assignment) -> None:
        """Check the subsets and the mask, which a device may have derived from earlier messages."""
        rows = assignment.task_subsets(group.method.coding).tolist()
        for row, (device, subsets) in enumerate(zip(group.devices, rows, strict=True)):
            task = (assignment.round, device, tuple(subsets), assignment.mask_key(row))
            if task not in self._tasks:
                self._violate("assignment", f"device {device} has subsets or a mask of its own")

    def device_computed(self, device: int, payload: Payload, model: Vector) -> None:
        self._bases[device, bytes(payload.value_bytes)].add(model.tobytes())
        if self.scenario.overlaps:
            self._starts.computed(device, payload, len(model))

    def device_finished(self, site: Site) -> None:
        self._gone.update(site.devices)

    def device_failed(self, site: Site, error: Exception) -> None:
        if str(error).startswith("ABORTED"):
            self.joins.duplicate_refused(site)
            return
        # A script cannot take back a final model, so it asks its operator for a restart.
        is_expected = isinstance(error, ScriptError) or self.members.may_be_refused(site, error)
        if site.is_honest and not is_expected:
            self._violate("promise 5", f"the honest {site.name} is locked out: {error}")

    def crashed(self, name: str, error: BaseException) -> None:
        self._violate("crash", f"{name}: {''.join(traceback.format_exception(error))}")

    def server_started(self, directory: Path, experiment: Experiment, listener: Listener) -> None:
        self.traffic.server_started(directory, listener)
        self._downloads.server_started(listener)
        if not directory.exists():  # a new run, which knows nothing about the attackers
            self._exposed.clear()
        self._experiment = experiment
        self._devices = experiment.devices
        members = self.members.server_started(experiment.devices)
        self._honest = members - self._attackers
        # The server may have died after it had saved a ban, but before it had logged it.
        banned = {ban.device for ban in standing_bans(read_findings(directory))}
        self._exposed |= banned & self._attackers
        self._exposed &= members  # an attacker that has retired no longer lowers f
        self._directory = directory
        self._started_at = now()
        self._progressed_at = now()
        self._round = None
        self._is_training = False
        self._delay_s = 0.0
        self._warning_codes = []
        self._is_first_start = not any(directory.glob("checkpoints/round-*.npz"))
        self._awaited_at_first_start = []
        # A run that starts again at round 0 replaces the records of the devices that rejoin.
        self.joins.server_started(keeps_records=not self._is_first_start)

    def server_logged(self, event: Event) -> None:
        self._note_suspension(event)
        self.joins.server_logged(event)
        self.traffic.server_logged(event)
        if isinstance(event, RoundRecorded):
            self._downloads.recorded(event.record)
            self._check_recorded_tasks(event.record)
            self._verdicts.recorded(event.record)
        elif isinstance(event, SummaryWritten):
            self._verdicts.judged(event.summary, self._honest)
        elif isinstance(event, ReplyRejected) or (isinstance(event, AuditFailed) and event.out):
            self._note_exposure(event)
        elif isinstance(event, StateLost) and self.scenario.uses_scripts:
            if event.device in self._honest:
                self.states.reported_lost(event.device)
        elif isinstance(event, ServerListening):
            self._read_facts()
        elif isinstance(event, WarningIssued):
            self._warning_codes.append(event.notice.code)
        elif (
            isinstance(event, DevicesAwaited)
            and self._is_first_start
            and self._devices.quorum is None
        ):
            self._awaited_at_first_start = event.devices
        elif isinstance(event, RunStarted | FinalModelPending | CheckpointWritten):
            self._notify()
        elif isinstance(event, RunFinished) and self._round is not None:
            self._check_ending(self._round)

    def _note_exposure(self, event: ReplyRejected | AuditFailed) -> None:
        if event.device in self._attackers:
            self._exposed.add(event.device)
        elif isinstance(event, ReplyRejected):
            self._violate("promise 1", f"honest device {event.device} counts as faulty")
        else:
            self._violate("promise 3", f"honest device {event.device} is banned")

    def _note_suspension(self, event: Event) -> None:
        if isinstance(event, AuditFailed) and not event.out:
            self._suspended_until[event.device] = math.inf
        elif isinstance(event, DeviceReinstated):
            self._suspended_until[event.device] = now()

    def _check_recorded_tasks(self, record: RoundRecord) -> None:
        """The dashboard draws the recorded subsets, so they must be those of the round's plan."""
        if record.assignment is None:
            return
        assert self._experiment is not None
        coding = write_experiment(self._experiment)["coding"]
        planned = {task[1:3] for task in self._tasks if task[0] == record.round}
        for device, subsets in enumerate(record.assignment.device_subsets(coding)):
            if (device, tuple(subsets)) not in planned:
                self._violate("assignment", f"the record has different subsets for device {device}")

    def server_succeeded(self, summary: Mapping[str, Any]) -> None:
        self._check_training_took_place(summary)
        if problem := _incomplete_results(self._directory):
            self._violate("promise 4", problem)
        self._finish()

    def server_failed(self, error: RoundError) -> None:
        """Judge an exit with status 1. The operator resumes the run unless this ends it."""
        if error.code == "server-fault" and not self.may_blame_server:
            self._violate("promise 5", f"a healthy server suspects itself: {error}")
        if error.code in ("stopped", "server-fault"):
            return
        if self._devices.waits_without_limit and "are back" in str(error):
            self._violate("promise 6", f"the run gave up instead of waiting: {error}")
        if self._round is not None and self._round.is_calm and self._is_training:
            if self._must_progress and not self._may_stop_run(self._round):
                self._violate("promise 5", f"the run stopped without a fault: {error}")
            self._finish()
        elif not self._is_training:  # too many rounds were skipped, which each round has checked
            self._finish()

    async def next_events(self, count: int, timeout_s: float) -> None:
        """Wait until the server has made progress this many times, such as closing a round."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                for _ in range(count):
                    await self._changed.wait()

    async def watch_progress(self) -> None:
        """Once the faults have ended, require that a round closes every so often."""
        limit_s = 3 * self._round_limit_s + 600  # an audit, a start and an ending take time too
        while (due := self._progress_expected_from + limit_s) > now():
            await asyncio.sleep(due - now())
        if self._must_progress and not self._may_wait_forever:
            self._violate("promise 5", f"no round has closed for {limit_s:.0f} s without faults")
        self._finish()

    @contextmanager
    def observing(self) -> Iterator[None]:
        """Observe the results of some methods of the server during the block."""
        observers = [
            (Session, "open_round", self._opened),
            (Replies, "accept_all", self._received),
            (Coordinator, "handle", self._handled),
            (Coordinator, "close", self._tallied),
            (Session, "finish_closing", self._closed),
            (StreamLifecycle, "join", self.traffic.admitted),
            (Session, "begin_closing", self.traffic.closing),
            (RunRecorder, "finish", self.traffic.summarized),
            (Session, "open_round", self._downloads.opened),
            (StreamLifecycle, "join", self._downloads.admitted),
            (DownloadLimit, "take_excess", self._downloads.limited),
        ]
        with ExitStack() as stack:
            for owner, name, observer in observers:
                method = _observed(getattr(owner, name), observer)
                stack.enter_context(patch.object(owner, name, method))
            yield

    def _read_facts(self) -> None:
        assert self._experiment is not None
        run_id = json.loads((self._directory / RUN_FILE).read_bytes())["run_id"]
        shift = self._experiment.script.to_table().get("shift", 0)
        self.facts.server_listens(self._experiment.name, Facts(run_id, shift))

    # The observers get a method's result, followed by its positional arguments.

    def _opened(self, opened: OpenRound, session: Session, *_: Any) -> None:
        number = opened.plan.round
        self._trace.add("server", f"opens round {number}")
        owed = session.coordinator.owed.values()
        lagging = {device for each in owed if each.round < number for device in each.process}
        self._round = _Round(
            number,
            opened_at=now(),
            is_calm=now() >= self._calm_from,
            has_lagging_attacker=not self._attackers.isdisjoint(lagging),
            undrawn_count=max(self._devices.participants - len(opened.cohort.devices), 0),
        )
        self.subsets.opened(opened.plan, session.method.coding)
        self._is_training = True
        state = session.state
        model = (state.sent or state).model
        sent_type = session.method.downlink.settings.dtype or model.dtype  # it may be narrower
        self._models[number] = model.astype(sent_type).astype(model.dtype).tobytes()
        coding = session.method.coding
        for device, subsets in enumerate(opened.plan.task_subsets(coding).tolist()):
            self._tasks.add((number, device, tuple(subsets), opened.plan.mask_key(device)))

    def _received(
        self, errors: Mapping[int, Exception], _: Replies, replies: Any, *__: Any
    ) -> None:
        assert self._round is not None
        for position, (device, values, _) in enumerate(replies):
            if position not in errors and device in self._honest:
                self._round.replies[device] = bytes(values)
                self.facts.accepted(device, bytes(values))
                self.subsets.accepted(device, bytes(values))
                self._round.honest_replied_at = now()

    def _handled(self, actions: Any, coordinator: Coordinator, event: Any, *_: Any) -> None:
        for action in actions:
            if isinstance(action, events.Send):
                assert self._round is not None
                self._round.sent.update(*action.processes)
        is_feigned = isinstance(event, events.Working) and event.process[0] in self._attackers
        if is_feigned and self._round is not None:
            self._round.feigned_at = now()
        if banned := self._honest.intersection(coordinator.roster.excluded):
            self._violate("promise 3", f"the honest devices {sorted(banned)} are excluded")
        if problem := _broken_invariant(coordinator):
            self._violate("invariant", problem)

    def _tallied(self, tally: Any, _: Coordinator) -> None:
        assert self._round is not None
        self._round.tally = tally if isinstance(tally, Tally) else None

    def _closed(self, closed: ClosedRound, *_: Any) -> None:
        round = self._round
        assert round is not None
        skipped = closed.outcome.skipped
        result = f"skipped: {skipped}" if skipped else _describe(round.tally)
        self._trace.add("server", f"closes round {round.number}: {result}")

        self._is_training = False
        self._progressed_at = now()
        self._last_model = closed.state.model.tobytes()
        self._has_stepped[round.number] = not skipped
        counted = {} if skipped else round.replies
        self.states.closed(round.number, counted, self._last_model)
        self._starts.closed(round.number, counted)
        if not skipped:
            assert round.tally is not None
            self._check_honest_majority(round.tally)
            self.members.stepped(round.number, round.tally)
            self._check_base_models(round, round.tally)
        self._check_nobody_was_left_out(round, closed.opened.plan.participants, skipped)
        if round.is_calm and self._must_progress:
            self._check_step(round, skipped)
            self._check_delay(round)
            self._check_awaited(round, closed.opened.plan.participants)
        self._notify()

    # Safety.

    def _check_honest_majority(self, tally: Tally) -> None:
        """Promise 1: any f attackers hold less than half of the weight, and f is high enough."""
        weights = dict.fromkeys(tally.devices, 1)
        if tally.weights is not None:
            weights = dict(zip(tally.devices, tally.weights.tolist(), strict=True))

        # Only an attacker that has exposed itself, and has no update here, may lower f.
        f = max(self._devices.tolerated_per_round - len(self._exposed - weights.keys()), 0)
        worst = sum(sorted(weights.values(), reverse=True)[:f])
        if 2 * worst >= sum(weights.values()):
            self._violate("promise 1", f"{f} attackers could hold half of the weights {weights}")
        if tally.f < worst:
            self._violate("promise 1", f"f = {tally.f}, but {f} attackers could hold {worst}")
        actual = sum(weights.get(device, 0) for device in self._attackers)
        is_unlucky_draw = len(self._attackers & weights.keys()) > self._devices.tolerated_per_round
        if actual > tally.f and not is_unlucky_draw:
            self._violate("promise 1", f"attackers hold {actual}, but the aggregator expects less")

    def _check_base_models(self, round: _Round, tally: Tally) -> None:
        """Promise 2: every reply that counts belongs to the open round, and to its model."""
        if unsent := set(tally.devices) - round.sent:
            self._violate("promise 2", f"devices {sorted(unsent)} count, but never got this round")
        for device in sorted(self._honest.intersection(tally.devices)):
            if device not in round.replies:
                self._violate("promise 2", f"device {device} counts without a reply in this round")
                continue
            bases = self._bases[device, round.replies[device]]
            if self.scenario.overlaps:
                self._starts.check(round.number, device, bases, self._models)
            elif self._models[round.number] not in bases:
                self._violate("promise 2", f"device {device}'s update is from a different model")

    def _check_training_took_place(self, summary: Mapping[str, Any]) -> None:
        """Promise 4: exit status 0 means that the model was trained, and names skipped rounds."""
        rounds = range(max(self.scenario.tables["rounds"], summary["rounds"]))
        skipped = sum(not self._has_stepped.get(round) for round in rounds)
        if skipped > self._devices.max_skipped * len(rounds):
            self._violate("promise 4", f"exit status 0 after {skipped} of {len(rounds)} skips")
        if skipped and "skipped-rounds" not in codes(summary):
            self._violate("promise 4", f"no warning mentions the {skipped} skipped rounds")
        if np.load(self._directory / "model.npy").tobytes() != self._last_model:
            self._violate("promise 4", "model.npy is not the model after the last round")

    # Progress.

    @property
    def _must_progress(self) -> bool:
        return self._honest_suffice() and not self._may_be_suspended and not self._gone

    def _honest_suffice(self, skipping_count: int = 0) -> bool:
        return honest_devices_suffice(
            self._devices,
            self._attackers,
            uses_krum=self.scenario.uses_krum,
            skipping_count=skipping_count,
        )

    def _needs_skipped_update(self, round: _Round) -> bool:
        """Return True if honest scripts have skipped a round, and the rest may not suffice."""
        skipping = self._skipping(round)
        if not skipping:
            return False
        is_weighted = self.scenario.tables["problem"].get("weights") == "samples"
        return is_weighted or not self._honest_suffice(len(skipping))

    def _may_give_up_slow_site(self, round: _Round) -> bool:
        """Return True if the settings limit the wait for a needed site, and the limit is over."""
        limit_s = wait_for_needed_device_s(self._devices)
        # A slow site may first have to finish an earlier round.
        return 2 * self._honest_s > limit_s and now() - round.opened_at >= limit_s

    def _may_stop_run(self, round: _Round) -> bool:
        """Return True if the settings allow a calm round to stop the run."""
        stops_on_request = self._devices.too_few == "stop" and self._needs_skipped_update(round)
        return stops_on_request or self._may_give_up_slow_site(round)

    @property
    def _may_wait_forever(self) -> bool:
        """True in the cases in which the threat model lets attackers block a run."""
        round = self._round
        if round is None:
            awaited = self._awaited_at_first_start
            return bool(awaited) and self._attackers.issuperset(awaited)
        if not (self._is_training and self._attackers):
            return False
        has_short_draw = round.undrawn_count > 0 and not self._honest_suffice(round.undrawn_count)
        if has_short_draw and self._devices.waits_without_limit:
            return True
        if not self._needs_skipped_update(round):
            return False
        is_feigning = now() - round.feigned_at < _SILENCE_S and not self._devices.skips_rounds
        return is_feigning or self._devices.waits_without_limit

    @property
    def _progress_expected_from(self) -> float:
        """The time from which the server has no excuse for a long round."""
        start = max(self._calm_from, self._progressed_at)
        round = self._round
        if round is None or round.is_calm or not self._is_training:
            return start
        # A fault may have raised the median reply time, and with it the limit on the delay.
        slowest_reply_s = max(round.honest_replied_at - round.opened_at, 0)
        return start + _COMPUTATION_FACTOR * slowest_reply_s

    @property
    def _round_limit_s(self) -> float:
        """The longest time for which attackers can keep a round open."""
        if self._devices.deadline_s is None:
            return self._patience_s
        # A late site first finishes its earlier round. With overlap, it has also trained ahead.
        computations = 3 if self.scenario.overlaps else 2
        return computations * self._honest_s + self._devices.deadline_s + _SLACK_S

    @property
    def _patience_s(self) -> float:
        """The longest time for which the server waits for an attacker that feigns progress."""
        honest_s = 2 * self._honest_s  # a slow site may first have to finish an earlier round
        transfer_s = 64 * self.scenario.dimension / self._devices.min_bytes_per_s
        return (1 + _COMPUTATION_FACTOR) * honest_s + transfer_s + _SILENCE_S + _SLACK_S

    @property
    def _audit_s(self) -> float:
        """The longest time for which an audit waits for the state of an attacker."""
        return 2 * (self._devices.deadline_s or self._patience_s) + _SLACK_S

    def _check_step(self, round: _Round, skipped: str | None) -> None:
        """Promise 5: attackers cannot make the server skip a round."""
        if not skipped or self._needs_skipped_update(round):
            return
        if not self._may_give_up_slow_site(round):
            self._violate("promise 5", f"a round was skipped without a fault: {skipped}")

    def _check_delay(self, round: _Round) -> None:
        """Promise 5: attackers delay a round only by the stated limit."""
        seconds = now() - round.opened_at
        limit_s = self._round_limit_s
        if round.has_lagging_attacker and self._devices.deadline_s is None:
            limit_s *= 2  # it may use up the limit for the earlier round, and again for this one
        if (factor := self._devices.wait_budget) is not None and not self._is_declined(round):
            others_s = round.opened_at - self._started_at - self._delay_s + 2 * self._honest_s
            limit_s = min(limit_s, 2 * self._honest_s + factor * others_s + _SLACK_S)
        if "audit" in self.scenario.tables:
            limit_s += self._audit_s
        if seconds > limit_s and not self._needs_skipped_update(round):
            self._violate("promise 5", f"a round took {seconds:.0f} s, not at most {limit_s:.0f} s")
        if self._honest <= round.replies.keys() and not self._is_declined(round):
            self._delay_s += now() - round.honest_replied_at

    def _check_awaited(self, round: _Round, participants: tuple[int, ...] | None) -> None:
        """Promise 6: a round waits for every device if f = 0, and otherwise for listed ones."""
        devices = self._devices
        awaited = set(devices.always_await)
        asks_for_speed = devices.deadline_s or devices.grace or devices.wait_budget
        if devices.tolerated == 0 and not asks_for_speed:
            awaited = self._honest
        if participants is not None:
            awaited = awaited.intersection(participants)
        dropped = awaited - round.replies.keys() - self._skipping(round)
        if dropped and not self._needs_skipped_update(round):
            self._violate("promise 6", f"the round did not wait for devices {sorted(dropped)}")

    def _check_nobody_was_left_out(
        self, round: _Round, participants: tuple[int, ...] | None, skipped: str | None
    ) -> None:
        """Promise 6: with too_few = "wait", no fault costs a round or an indispensable update."""
        devices = self._devices
        if not devices.waits_without_limit or self._is_declined(round):
            return
        if skipped and not self._attackers and not devices.per_round:
            self._violate("promise 6", f"a round was skipped instead of waiting: {skipped}")
        # No round waits for a device that an audit has suspended.
        suspended = {each for each, end in self._suspended_until.items() if end >= round.opened_at}
        needed = (self._honest & devices.indispensable) - self._may_be_suspended - suspended
        if participants is not None:
            needed.intersection_update(participants)
        if not skipped and (dropped := needed - round.replies.keys()):
            self._violate("promise 6", f"the round closed without devices {sorted(dropped)}")

    def _check_ending(self, last_round: _Round) -> None:
        """Promise 5: the log names those who delayed the run, and they cannot delay its end."""
        others_s = now() - self._started_at - self._delay_s
        is_notable = self._delay_s > 2 * self._devices.tolerated * (others_s + _SLACK_S)
        if self._attackers and is_notable and "devices-delay-run" not in self._warning_codes:
            self._violate("promise 5", f"no warning explains a delay of {self._delay_s:.0f} s")

        seconds = now() - self._progressed_at
        limit_s = self._patience_s + _SILENCE_S
        if "audit" in self.scenario.tables:
            limit_s += self._audit_s
        awaits_attacker = not self._attackers.isdisjoint(self._devices.always_await)
        awaits_attacker |= not self._attackers.isdisjoint(self._devices.indispensable)
        if last_round.is_calm and seconds > limit_s and not awaits_attacker:
            self._violate("promise 5", f"the run ended {seconds:.0f} s after its last round")

    def _is_declined(self, round: _Round) -> bool:
        """Return True if an honest script has skipped this round."""
        return bool(self._skipping(round))

    def _skipping(self, round: _Round) -> set[int]:
        """The honest devices whose scripts skip this round."""
        return {device for device in self._honest if self.members.skips(device, round.number)}

    def _notify(self) -> None:
        self._changed.set()
        self._changed.clear()

    def _violate(self, name: str, problem: str) -> None:
        if not self.verdict.done():
            self._trace.add("VIOLATION", f"{name}: {problem}")
            self.verdict.set_result(f"{name}: {problem}")

    def _finish(self) -> None:
        self.traffic.server_killed()  # the end of the simulation kills a server that still runs
        if not self.verdict.done():
            self.verdict.set_result(None)


def _describe(tally: Tally | None) -> str:
    assert tally is not None
    weights = "" if tally.weights is None else f", weights {tally.weights.tolist()}"
    return f"devices {list(tally.devices)}, f = {tally.f}{weights}"


def _incomplete_results(directory: Path) -> str | None:
    """Describe a gap in the files of a finished run, if there is one."""
    rounds = json.loads((directory / "summary.json").read_bytes())["rounds"]
    lines = (directory / "rounds.jsonl").read_bytes().splitlines()
    recorded = [json.loads(line)["round"] for line in lines]
    if recorded != list(range(rounds)):
        return f"the summary has {rounds} rounds, but rounds.jsonl has the rounds {recorded}"
    return None


def _observed(method: Any, observer: Any) -> Any:
    def observed(*arguments: Any, **options: Any) -> Any:
        result = method(*arguments, **options)
        if is_alive():
            observer(result, *arguments)
        return result

    return observed


def _broken_invariant(coordinator: Coordinator) -> str | None:
    """Describe a contradiction in the coordinator's own state, if there is one."""
    owing = [device for process in coordinator.owed for device in process]
    if len(owing) != len(set(owing)):
        return f"a device owes two replies: {sorted(owing)}"
    cohort = coordinator.cohort
    if cohort is None:
        return None

    states = [device for status in _STATUSES for device in cohort.with_status(status)]
    if len(states) != len(set(states)) or not set(states).issuperset(cohort.devices):
        return f"not every device has exactly one state: {sorted(states)}"
    if unexpected := coordinator.awaited - cohort.expected:
        return f"the round awaits devices {sorted(unexpected)}, whose update would not count"
    if excluded := cohort.accepted & coordinator.roster.banned.keys():
        return f"the updates of the banned devices {sorted(excluded)} count"
    return None


_STATUSES = [status for status in ReplyStatus if status is not ReplyStatus.IDLE]
