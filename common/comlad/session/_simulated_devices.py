"""The devices of a simulation: their states, and their replies until these reach the server.

A device computes its reply when it is sent a round. Its state changes only once the reply has been
accepted, so a reply that is in transit can be recomputed from its plan when a run is resumed.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from comlad.audit import CommittedStates
from comlad.compression import Payload
from comlad.coordinator import Cohort, Coordinator, events
from comlad.rounds import (
    NO_STATE,
    Assignment,
    DeviceGroup,
    DeviceState,
    DeviceStates,
    RoundPlan,
    ServerState,
    device_messages,
    is_omniscient,
    overheard,
    states_after_round,
    with_cache_view,
)
from comlad.runs import Participation
from comlad.session._rounds import OpenRound

Observer = Callable[[Assignment, Sequence[Payload | None]], object]


@dataclass(eq=False)
class SimulatedDevices:
    """Runs all N devices; see `Simulation` for `observe`, and `ArrivalSource` for `local_steps`."""

    group: DeviceGroup
    coordinator: Coordinator
    attackers: frozenset[int]  # the devices that are Byzantine in every round
    states: DeviceStates  # after the last accepted replies
    committed: CommittedStates | None  # None unless audits need the private states
    observe: Observer
    local_steps: Callable[[int], Mapping[int, int]]

    def __post_init__(self) -> None:
        self.omniscient: frozenset[int] = frozenset()
        if is_omniscient(self.group):
            self.omniscient = self.attackers
        # The attackers that wait for the round's honest replies.
        self.deferred: frozenset[int] = frozenset()
        # The attackers that were separate processes in a replayed run.
        self.remote: frozenset[int] = frozenset()
        self.payloads: dict[int, Payload | None] = {}  # None for an empty reply
        self.declined: set[int] = set()  # the scripts that skipped their latest round
        self.metrics: dict[int, Mapping[str, float]] = {}  # to report with these replies
        self._after: dict[int, DeviceState] = {}  # the states if these replies are accepted
        self._simulated: dict[int, DeviceStates] = {}  # by attacker; see `_compute_remote`

    def open(self, opened: OpenRound, recorded: Participation) -> None:
        """Start a round, in which the `recovered` devices fetch their state from the server."""
        self._opened = opened
        cohort = opened.cohort
        self.remote = self.attackers if recorded.was_networked else frozenset()
        self.deferred = self.omniscient if opened.attack_sees_cache else frozenset()
        if opened.plan.last_accepted is not None:
            self._recover(recorded.recovered)
        if self.payloads:
            self._advance_remote_attacks(busy=cohort.earlier_rounds)
            self._keep_replies(cohort.earlier_rounds.keys() - cohort.recovered)

        if opened.plan.max_staleness:
            self.compute(cohort.earlier_rounds.keys() - self.payloads.keys())
        else:  # omniscient attackers need even the devices whose replies will be missing
            self._compute(self.group, opened.plan, self.states)

    def compute(self, devices: set[int]) -> None:
        """Compute the replies of devices that have been sent an asynchronous round."""
        for plan in self._plans(devices - self.omniscient):
            group = overheard(self.group) if self.deferred else self.group
            self._compute(group, plan, self.states)

        remote_attackers = (devices & self.omniscient) - self.deferred
        for plan in self._plans(remote_attackers):
            self._compute_remote(plan)

    def compute_deferred(self, devices: Iterable[int]) -> None:
        """Compute attacks on the honest updates that the aggregator is about to receive."""
        cohort = self._opened.cohort
        honest = sorted(cohort.counted - self.omniscient)
        states = dict(self.states)
        staleness = {}
        for device in honest:
            if device in cohort.accepted:
                states[device] = self._after[device]
                update_round = cohort.round_of(device)
            else:
                update_round = cohort.cached[device]
            staleness[device] = cohort.round - update_round

        group = with_cache_view(self.group, states, staleness)
        for plan in self._plans(devices):
            self._compute(group, plan, self.states)

    def close(self, cohort: Cohort, state: ServerState, pending: Collection[int]) -> None:
        """Advance the states of the devices whose replies were accepted."""
        after = {**self.states, **self._after}
        for device in pending:
            after.pop(device, None)
        if after:
            missing = set(cohort.devices).difference(cohort.arrived, cohort.rejected)
            new_states = states_after_round(
                before=self.states,
                after=after,
                server_state=state,
                missing=missing,
                earlier_rounds=cohort.earlier_rounds,
            )
            self.states = {**self.states, **new_states} if pending else new_states

        if self._opened.plan.max_staleness:
            self._advance_remote_attacks(busy=pending)
        self._keep_replies(pending)
        del self._opened  # it holds the round's model

    def _recover(self, lost: Collection[int]) -> None:
        """Replace lost estimator states with the server's copies.

        A state is also lost if a device has none although one of its replies was accepted, for
        example when an in-process run resumes a networked one.
        """
        opened = self._opened
        estimator = self.group.method.estimator
        states = dict(self.states)
        for device in opened.cohort.devices:
            plan = opened.replies.plan_of(device)
            state = states.get(device, NO_STATE)
            if not plan.last_accepted:
                continue
            has_replied = plan.last_accepted[device].next_round > 0
            if has_replied and (device in lost or not state.estimator):
                server_copy = opened.estimator_states.get(device, {})
                recovered = estimator.recover(server_copy, plan.model)
                states[device] = state._replace(estimator=recovered)
                self.coordinator.handle(events.Recovered(device))
        self.states = states

    def _advance_remote_attacks(self, busy: Collection[int]) -> None:
        """Advance the attack state of idle attacker processes, even if their replies expired."""
        for device in self.remote.intersection(self._after).difference(busy):
            state = self.states.get(device, NO_STATE)._replace(attack=self._after[device].attack)
            self.states = {**self.states, device: state}

    def _keep_replies(self, devices: Collection[int]) -> None:
        """Drop the computed replies of all other devices."""
        self.payloads = {
            device: self.payloads[device] for device in devices if device in self.payloads
        }
        self._after = {device: self._after[device] for device in devices if device in self._after}

    def _plans(self, devices: Iterable[int]) -> list[RoundPlan]:
        """The plans that these devices were sent, each restricted to its devices."""
        by_plan: dict[RoundPlan, list[int]] = defaultdict(list)
        for device in sorted(devices):
            by_plan[self._opened.replies.plan_of(device)].append(device)
        return [replace(plan, participants=tuple(ids)) for plan, ids in by_plan.items()]

    def _compute(self, group: DeviceGroup, plan: RoundPlan, before: DeviceStates) -> DeviceStates:
        """Compute and store the replies of a plan's participants; return the resulting states."""
        assignment = plan.assignment_for(group.devices)
        group = group.of_slots(assignment.slots)
        if not group.devices:
            return before
        local = group.method.local
        steps = self.local_steps(plan.round)
        if steps:
            counts = [steps.get(device, 0) for device in group.devices]
            assignment = assignment.with_steps(counts, most=local.settings.steps)

        payloads, after = device_messages(group, assignment, before)
        self.observe(assignment, payloads)
        if local.evaluator is not None:
            for device in group.devices:
                self.metrics[device] = local.evaluator.round_metrics(
                    device, plan.round, plan.model, plan.buffers
                )
        self.declined.difference_update(group.devices)
        self.declined.update(local.declined(group.devices))

        if self.committed is not None:
            payloads = self.committed(group.devices, payloads, before, after)
        self.payloads.update(zip(group.devices, payloads, strict=True))

        if plan.max_staleness:  # the entries of other devices belong to their own plans
            self._after.update(_states_of(group.devices, after))
        else:
            self._after.update(after)
        return after

    def _compute_remote(self, plan: RoundPlan) -> None:
        """Replay the omniscient attackers of a networked run, which cannot see the cache.

        Each simulates the honest devices in the rounds that it receives, so attackers share these
        states only while they have received the same rounds.
        """
        by_simulation: dict[int, list[int]] = defaultdict(list)
        for device in plan.participants or ():
            simulated = self._simulated.get(device)
            by_simulation[id(simulated)].append(device)

        for devices in by_simulation.values():
            simulated = self._simulated.get(devices[0], {})
            before = {**simulated, **_states_of(devices, self.states)}
            after = self._compute(self.group, replace(plan, participants=tuple(devices)), before)
            self._simulated.update(dict.fromkeys(devices, after))


def _states_of(devices: Iterable[int], states: DeviceStates) -> DeviceStates:
    return {device: states[device] for device in devices if device in states}
