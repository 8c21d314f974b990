"""The devices of a simulation: their states, and their replies until these reach the server.

All devices compute as soon as a round opens. A device's state changes only once its reply has been
accepted.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from comlad.algorithms.compression import Payload
from comlad.rounds.device import DeviceGroup, device_messages
from comlad.rounds.plan import Assignment, RoundPlan, ServerState
from comlad.rounds.stages.failure import Failure
from comlad.rounds.stages.scripts import ScriptUpdate
from comlad.rounds.states import NO_STATE, DeviceStates, states_after_round
from comlad_device.training.next_round import next_assignment, slots_ahead, train_ahead
from comlad_server.coordinator import Cohort, Coordinator, inputs
from comlad_server.records.round_record import Participation
from comlad_server.training.round_phases import OpenRound

Observer = Callable[[Assignment, Sequence[Payload | None]], object]


@dataclass(eq=False)
class SimulatedDevices:
    """Runs all N devices, and keeps their states and their replies to the open round.

    Args:
        group: The devices, including the attack.
        coordinator: Receives the events that the simulated devices cause.
        states: The devices' states after their last accepted replies.
        observe: Called with each assignment that devices compute, and their payloads.
        local_steps: Given a round, returns the step count of each device that stops early.
        rounds: The number of rounds of the run.
    """

    group: DeviceGroup
    coordinator: Coordinator
    states: DeviceStates
    observe: Observer
    local_steps: Callable[[int], Mapping[int, int]]
    rounds: int

    def __post_init__(self) -> None:
        self.payloads: dict[int, Payload | None] = {}  # None for an empty reply
        self.declined: set[int] = set()  # the scripts that skipped their latest round
        self.failures: dict[int, Failure] = {}  # of scripts, since the current round opened
        self.ahead: set[int] = set()  # the devices that train ahead after their latest reply
        self.metrics: dict[int, Mapping[str, float]] = {}  # reported with the computed replies
        # The states that the devices will have if their replies are accepted.
        self._after: DeviceStates = {}
        self._participants: Collection[int] = ()  # whose replies to the open round are computed

    def open(self, opened: OpenRound, recorded: Participation) -> None:
        """Start a round: recover lost states, and compute the replies of all participants."""
        self.failures = {}
        self._recover(opened, opened.cohort.devices, recorded.recovered)
        # Compute even the replies that will be missing, because omniscient attackers read them.
        self._after = self._compute(opened.plan)
        self._participants = opened.cohort.devices

    def add_latecomers(self, opened: OpenRound) -> None:
        """Compute the replies of any devices that have filled a short draw since the last call."""
        participants = opened.cohort.devices
        if len(participants) == len(self._participants):
            return
        added = tuple(sorted(set(participants).difference(self._participants)))
        self._participants = participants

        self._recover(opened, added, lost=())
        after = self._compute(replace(opened.plan, participants=added))
        added_states = {device: after[device] for device in added if device in after}
        self._after = {**self._after, **added_states}

    def close(self, cohort: Cohort, state: ServerState) -> None:
        """Advance the states of the devices whose replies were accepted, and drop all replies."""
        after = {**self.states, **self._after}
        if after:
            missing = set(cohort.devices).difference(cohort.arrived, cohort.rejected)
            self.states = states_after_round(
                before=self.states, after=after, server_state=state, missing=missing
            )
        self.payloads = {}
        self._after = {}

    def _compute(self, plan: RoundPlan) -> DeviceStates:
        """Store the replies of a plan's participants, and return the states after them."""
        before = self.states
        assignment = plan.assignment_for(self.group.devices)
        group = self.group.select_slots(assignment.slots)
        if not group.devices:
            return before
        local = group.method.local
        steps = self.local_steps(plan.round)
        if steps:
            counts = [steps.get(device, 0) for device in group.devices]  # 0 means all steps
            assignment = assignment.with_steps(counts, full_steps=local.settings.steps)

        payloads, after = device_messages(group, assignment, before)
        self.observe(assignment, payloads)
        if isinstance(local, ScriptUpdate):
            for device in group.devices:
                self.metrics[device] = local.scripts[device].result().metrics
            self.declined.difference_update(group.devices)
            self.declined.update(local.declining_devices(group.devices))
            self.failures.update(local.script_failures(group.devices))
        self._train_ahead(group, assignment, payloads, after)

        self.payloads.update(zip(group.devices, payloads, strict=True))
        return after

    def finish(self, final: ServerState) -> list[int]:
        """Return the scripts to their states after the run; the result lists the lost ones."""
        local = self.group.method.local
        lost = []
        for device in self.group.devices:
            if device in self.coordinator.devices.retired:  # it has no script
                continue
            state = self.states.get(device, NO_STATE).estimator
            local.continue_from(device, state)
            if device in final.last_accepted and local.lacks_state(device, state):
                lost.append(device)
        return lost

    def _train_ahead(
        self,
        group: DeviceGroup,
        assignment: Assignment,
        payloads: Sequence[Payload | None],
        after: DeviceStates,
    ) -> None:
        """Start the scripts' next round, as a device process does.

        A script may have state that comlad cannot roll back, so it must train the same rounds in
        both engines. Built-in training has no such state, and can wait for the round's plan.
        """
        slots = slots_ahead(group.method, assignment, payloads, self.rounds)
        self.ahead = {group.devices[slot] for slot in slots}
        if slots and group.method.state.has_script:
            train_ahead(group.select_slots(slots), next_assignment(assignment, slots), after)

    def _recover(self, opened: OpenRound, devices: Sequence[int], lost: Collection[int]) -> None:
        """Replace lost estimator states with the server's copies.

        A state is also lost if a device has none although one of its replies was accepted, for
        example when an in-process run resumes a networked one.
        """
        method = self.group.method
        plan = opened.plan
        if plan.last_accepted is None:
            return

        states = dict(self.states)
        for device in devices:
            state = states.get(device, NO_STATE)
            has_replied = plan.last_accepted[device].next_round > 0
            if has_replied and (device in lost or method.lacks_state(device, state.estimator)):
                server_copy = opened.estimator_states.get(device, {})
                recovered = method.estimator.recover(server_copy, plan.model)
                states[device] = state._replace(estimator=recovered)
                self.coordinator.handle(inputs.Recovered(device))
        self.states = states
