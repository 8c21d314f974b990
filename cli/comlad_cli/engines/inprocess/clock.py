"""The simulated clock: drives the coordinator as the links of the [network] table would.

The coordinator alone decides when rounds open and close. This module produces the events that a
server would see: replies, signs of progress, and devices that leave or return.

The server does one thing at a time. It audits a round while the devices compute the next one, which
cannot close before those audits end.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from comlad.errors import RoundError
from comlad.links.fleet import Fleet
from comlad.rounds.roles import byzantine_devices
from comlad_cli.engines.inprocess.arrivals import UNRECORDED, ArrivalSource, may_proceed
from comlad_cli.engines.inprocess.processes import SimulatedProcesses
from comlad_cli.engines.inprocess.timeline import Delivery, Timeline
from comlad_cli.engines.processing import DeviceSeconds, device_seconds
from comlad_server.coordinator import SILENCE_S, Coordinator, Process, inputs, outputs
from comlad_server.records.round_record import Participation
from comlad_server.training.hooks import Workload
from comlad_server.training.stages.method import Method

# A reply that is due when the round closes must not miss it because of a rounding error.
_MARGIN_S = 1e-9
# The interval between signs of progress, as for a device's Working messages.
_PROGRESS_INTERVAL_S = 10.0
# A run fails if devices leave or return this many times while it waits for a single round.
_MAX_ABSENCE_CHANGES = 10_000
# A smaller model is processed in no simulated time. Its real time is comparable to the fixed costs
# of a round, which the clock omits too.
_MIN_PROCESSED_PARAMETERS = 500_000


class SimulatedClock(ArrivalSource):
    """Delivers replies at the times that follow from the devices' links and computation speeds."""

    now: float

    def __init__(self, fleet: Fleet, processes: Iterable[Process], method: Method) -> None:
        self.now = 0.0
        self._fleet = fleet
        self._local = method.local.settings
        self._processing = DeviceSeconds()
        if method.width >= _MIN_PROCESSED_PARAMETERS:
            self._processing = device_seconds(method, method.state)
        self._timeline = Timeline(fleet)
        self._processes = list(processes)
        self._banned: list[Process] = []
        self._server_busy_until = 0.0
        self._has_begun = False
        self._absent: set[Process] = set()
        self._next_absence_change = 0.0  # the time at which a process next leaves or returns
        self._absence_change_count = 0  # since the current round began
        # The round that each process trains ahead once its latest reply is ready.
        self._rounds_ahead: dict[Process, int] = {}
        self._remaining_bytes: dict[Process, float] = {}  # at the last report of progress
        self._withholding: list[Process] = []  # attackers that wait until the last moment to reply

    def begin(self, round: int, coordinator: Coordinator) -> Participation:
        if not self._has_begun:
            self._connect(coordinator)
        self._update_bans(coordinator, round)

        self._absence_change_count = 0
        self._update_absences(coordinator, round)
        while not may_proceed(coordinator, self.now):
            self.now = self._next_absence_change
            self._update_absences(coordinator, round)
        return UNRECORDED

    def exchange(self, network: SimulatedProcesses, sent: Sequence[Process]) -> None:
        coordinator = network.coordinator
        self._start_exchanges(network, sent)
        while True:
            if self._withholding and self._withholding_end(coordinator) <= self.now:
                self._deliver_withheld(network)
            if may_proceed(coordinator, self.now):
                break
            self._advance(network)

        # A round with a budget may close before `fixed_end`. The attackers reply just in time.
        if self._withholding and coordinator.devices.wait_budget is not None:
            self._deliver_withheld(network)
        # Attackers that are still withholding have missed the round, and send empty replies.
        coordinator.handle(inputs.ReplyEnded(self._withholding), self.now)
        self._withholding = []

    def charge_gradients(self, count: float, workload: Workload) -> None:
        gradient_s = self._fleet.server_gradient_s
        if gradient_s is None:  # free audits would overstate the protection
            return
        self._server_busy_until = self._server_free_at + count * gradient_s
        workload.gradient_s = gradient_s

    def charge_aggregation(self) -> None:
        self._server_busy_until = self._server_free_at + (self._fleet.aggregate_s or 0.0)
        self.wait_for_server()

    def wait_for_server(self) -> None:
        if self._server_busy_until > self.now:
            self.now = self._server_busy_until
            self._timeline.hold_replies(until=self.now)

    @property
    def _server_free_at(self) -> float:
        return max(self.now, self._server_busy_until)

    def local_steps(self, round: int) -> Mapping[int, int]:
        local = self._local
        if local.budget_s is None:
            return {}
        counts = [local.steps_in_budget(seconds) for seconds in self._fleet.step_seconds(round)]
        return {device: count for device, count in enumerate(counts) if count < local.steps}

    def state(self) -> Mapping[str, Any]:
        return {
            "now": self.now,
            "server_busy_until": self._server_busy_until,
            "absent": sorted(self._absent),
            "rounds_ahead": list(self._rounds_ahead.items()),
            "remaining_bytes": list(self._remaining_bytes.items()),
            **self._timeline.state(),
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        self.now = state["now"]
        self._server_busy_until = state["server_busy_until"]
        self._absent = {tuple(process) for process in state["absent"]}
        self._rounds_ahead = {tuple(ids): round for ids, round in state["rounds_ahead"]}
        self._remaining_bytes = {tuple(ids): count for ids, count in state["remaining_bytes"]}
        self._timeline.restore(state)

    def _connect(self, coordinator: Coordinator) -> None:
        """Connect the processes. Simulated time begins once all of them have joined."""
        self._has_begun = True
        # A resumed run may have different processes, or exchanges that no clock has timed.
        known = set(self._processes)
        self._absent &= known
        for process in {*coordinator.owed, *self._timeline.exchanges}:
            is_timed = process in self._timeline.exchanges or process in self._absent
            can_continue = process in known and process in coordinator.owed and is_timed
            if not can_continue:
                self._disconnect(process, coordinator)

        present = [process for process in self._processes if process not in self._absent]
        coordinator.handle(inputs.DevicesReady(present, resumes="reply"), self.now)
        # Let the coordinator see the start of the run before any scheduled absence begins.
        may_proceed(coordinator, self.now)

    def _update_bans(self, coordinator: Coordinator, round: int) -> None:
        """Disconnect the newly banned processes, and bring back those with an acquitted device."""
        departed = coordinator.roster.departed(round)
        banned = [process for process in self._processes if departed.issuperset(process)]
        for process in banned:
            self._processes.remove(process)
            self._banned.append(process)
            self._disconnect(process, coordinator)

        acquitted = [process for process in self._banned if not departed.issuperset(process)]
        for process in acquitted:
            self._banned.remove(process)
            self._processes.append(process)
            if process not in self._absent:
                coordinator.handle(inputs.DevicesReady([process]), self.now)

    def _disconnect(self, process: Process, coordinator: Coordinator) -> None:
        self._timeline.cancel(process, self.now)
        coordinator.handle(inputs.Dismissed(process), self.now)

    def _advance(self, network: SimulatedProcesses) -> None:
        """Move on to the next moment at which something happens, and pass on its events."""
        coordinator = network.coordinator
        round = network.opened.plan.round
        interval_s = min(_PROGRESS_INTERVAL_S, coordinator.devices.deadline_s or math.inf)
        elapsed_intervals = math.floor((self.now + _MARGIN_S) / interval_s)
        next_progress = (elapsed_intervals + 1) * interval_s
        until = min(coordinator.next_wakeup(), self._withholding_end(coordinator), next_progress)
        is_deserted = not coordinator.connected and not coordinator.awaited
        is_anyone_busy = bool(self._timeline.exchanges or self._withholding)
        if is_deserted or (coordinator.pause is not None and not is_anyone_busy):
            until = math.inf  # only a returning process can end the pause

        arrivals = self._next_arrivals(network, min(until + _MARGIN_S, self._next_absence_change))
        if arrivals:
            self._deliver(network, arrivals)
        elif self._next_absence_change <= until + _MARGIN_S:
            self.now = self._next_absence_change
            actions = self._update_absences(coordinator, round)
            recipients = network.send(actions)
            self._start_exchanges(network, recipients)
        else:
            self.now = max(self.now, until)
            if until == next_progress:
                self._report_progress(coordinator)

    def _start_exchanges(self, network: SimulatedProcesses, processes: Sequence[Process]) -> None:
        """Put the exchanges of processes that were just sent the open round on the timeline."""
        if not processes:
            return
        fleet = self._fleet
        coordinator = network.coordinator
        round = network.opened.plan.round
        step_seconds = fleet.step_seconds(round)
        timing = fleet.network.attackers
        attackers: frozenset[int] = frozenset()
        if timing in ("first", "last"):
            attackers = byzantine_devices(coordinator.devices, fleet.seed, round)

        instant_repliers: list[Process] = []
        for process in processes:
            if attackers.issuperset(process):
                if timing == "first":
                    instant_repliers.append(process)
                else:
                    self._withholding.append(process)
                continue

            compute_s = self._compute_seconds(coordinator.owed[process].devices, step_seconds)
            down_bytes, up_bytes = network.message_bytes(process)
            delivery = Delivery(self.now, compute_s, up_bytes)
            delivery = self._with_training_ahead(delivery, process, network)
            delivery = self._with_processing(delivery)
            self._timeline.start(process, delivery, down_bytes)
            self._remaining_bytes.pop(process, None)
        if instant_repliers:
            self._deliver(network, dict.fromkeys(instant_repliers, self.now))

    def _compute_seconds(self, devices: Iterable[int], step_seconds: Sequence[float]) -> float:
        """The time that a process trains in a round. Its devices compute in parallel."""
        step_times_s = [step_seconds[device] for device in devices]
        return max(step_s * self._local.steps_in_budget(step_s) for step_s in step_times_s)

    def _with_training_ahead(
        self, delivery: Delivery, process: Process, network: SimulatedProcesses
    ) -> Delivery:
        """Account for the training that a process began when its previous reply was ready."""
        plan = network.opened.plan
        trained_round = self._rounds_ahead.pop(process, None)
        if network.devices.ahead.issuperset(process):
            self._rounds_ahead[process] = plan.round + 1
        if trained_round is None or plan.last_accepted is None:
            return delivery

        trained_s = self._compute_seconds(process, self._fleet.step_seconds(trained_round))
        busy_until = self._timeline.replied_at.get(process, -math.inf) + trained_s
        were_accepted = all(plan.last_accepted[i].next_round == plan.round for i in process)
        is_usable = were_accepted and trained_round == plan.round
        compute_s = 0.0 if is_usable else delivery.compute_s
        return delivery._replace(compute_s=compute_s, busy_until=max(busy_until, 0.0))

    def _with_processing(self, delivery: Delivery) -> Delivery:
        """Account for the time that a device spends on its messages and on saving its state."""
        processing = self._processing
        # Not a sum: an emulated device also compresses within the time that `compute_s` sets.
        update_s = max(delivery.compute_s, processing.compression)
        return delivery._replace(compute_s=processing.messages + update_s + processing.saving)

    def _withholding_end(self, coordinator: Coordinator) -> float:
        """Return the last time at which the withheld replies are sure to count."""
        cohort = coordinator.cohort
        if not self._withholding or cohort is None:
            return math.inf
        others_are_busy = any(
            not cohort.sent.isdisjoint(process) for process in self._timeline.exchanges
        )
        # The end of a budget is known only after the coordinator has begun to spend it.
        has_end = coordinator.fixed_end < math.inf or coordinator.devices.wait_budget is not None
        if not has_end and not others_are_busy:
            return self.now
        sent_at = min(coordinator.owed[process].sent_at for process in self._withholding)
        return min(coordinator.fixed_end, sent_at + SILENCE_S)

    def _next_arrivals(self, network: SimulatedProcesses, until: float) -> dict[Process, float]:
        """Advance the timeline, and return the arrival times of the next batch of replies.

        A batch ends at the first reply that could change a decision of the coordinator. Delivering
        batches is much faster than delivering replies one by one. This method also counts the bytes
        of expired replies.
        """
        coordinator = network.coordinator
        devices = coordinator.devices
        cohort = network.opened.cohort
        deliveries = dict(self._timeline.exchanges)
        awaited = set(coordinator.awaited & cohort.sent)
        is_before_end = self.now < coordinator.fixed_end
        is_grace_known = devices.grace is None or coordinator.grace_is_known

        arrivals: dict[Process, float] = {}
        while True:
            time, processes = self._timeline.next_replies(until)
            arrivals.update(dict.fromkeys(processes, time))
            awaited.difference_update(*processes)
            exchanges = [coordinator.owed[process] for process in processes]
            for exchange in exchanges:
                if exchange.is_expired:
                    process = exchange.process
                    network.count_expired(process, deliveries[process].reply_bytes)

            are_current = all(exchange.round == cohort.round for exchange in exchanges)
            awaits_many = len(awaited) > devices.spare_count
            round_stays_open = awaits_many and is_before_end and is_grace_known
            if not (processes and are_current and round_stays_open):
                return arrivals

    def _deliver(self, network: SimulatedProcesses, arrivals: Mapping[Process, float]) -> None:
        self.now = max(self.now, *arrivals.values())
        recipients = network.deliver(arrivals)
        self._start_exchanges(network, recipients)

    def _deliver_withheld(self, network: SimulatedProcesses) -> None:
        arrivals = dict.fromkeys(self._withholding, self.now)
        self._withholding = []
        self._deliver(network, arrivals)

    def _report_progress(self, coordinator: Coordinator) -> None:
        """Send the signs of life that a server would see from the busy processes."""
        for process, activity in self._timeline.activities(self.now).items():
            if activity.remaining_bytes == math.inf:  # its link has failed for good
                self._timeline.cancel(process, self.now)
                coordinator.handle(inputs.DevicesDisconnected(process), self.now)
                continue
            # The first measurement of an exchange cannot show that its link carries data.
            previous_bytes = self._remaining_bytes.get(process, activity.remaining_bytes)
            has_transferred = activity.remaining_bytes != previous_bytes
            self._remaining_bytes[process] = activity.remaining_bytes
            if activity.is_computing or has_transferred:
                coordinator.handle(inputs.Active(process), self.now)

    def _update_absences(self, coordinator: Coordinator, round: int) -> list[outputs.Action]:
        """Let processes leave or return if that is due, and return the resulting actions."""
        self._absence_change_count += 1
        if self.now == math.inf or self._absence_change_count > _MAX_ABSENCE_CHANGES:
            reason = "too few devices are ever present for long enough; check their absences"
            raise RoundError(f"round {round}: {reason}", code="too-few-replies")

        actions: list[outputs.Action] = []
        self._next_absence_change = math.inf
        for process in self._processes:
            absences = self._fleet.computers[process[0]].absences
            if not absences:
                continue
            leaves_at, returns_at = min(absence.next(self.now) for absence in absences)
            is_absent = leaves_at <= self.now + _MARGIN_S
            changes_at = returns_at if is_absent else leaves_at
            self._next_absence_change = min(self._next_absence_change, changes_at)

            if is_absent and process not in self._absent:
                self._absent.add(process)
                self._timeline.cancel(process, self.now)
                self._withholding = [other for other in self._withholding if other != process]
                coordinator.handle(inputs.DevicesDisconnected(process), self.now)
            elif not is_absent and process in self._absent:
                self._absent.remove(process)
                coordinator.handle(inputs.DevicesJoined(process), self.now)
                actions += coordinator.handle(inputs.DevicesReady([process]), self.now)
        return actions
