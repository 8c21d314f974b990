"""The devices of a simulation: their states, and their replies until these reach the server.

A device computes its reply when it is sent a round. Its state changes only once the reply has been
accepted, so a reply that is in transit can be recomputed from its plan when a run is resumed.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from comlad.audit import CommittedStates
from comlad.compression import Payload
from comlad.rounds import (
    NO_STATE,
    Assignment,
    Cohort,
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
    attackers: frozenset[int]  # the devices that are Byzantine in every round
    states: DeviceStates  # after the last accepted replies
    committed: CommittedStates | None  # None unless audits need the private states
    observe: Observer
    local_steps: Callable[[int], Mapping[int, int]]

    def __post_init__(self) -> None:
        self.omniscient = self.attackers if is_omniscient(self.group) else frozenset[int]()
        self.deferred = frozenset[int]()  # attackers that wait for the round's honest replies
        self.remote = frozenset[int]()  # attackers that were separate processes in a replayed run
        self.payloads: dict[int, Payload | None] = {}  # None for an empty reply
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
            self._remember(cohort.earlier_rounds)
            self._keep(cohort.earlier_rounds.keys() - cohort.recovered)
        if opened.plan.max_staleness:
            self.compute(cohort.earlier_rounds.keys() - self.payloads.keys())
        else:  # omniscient attackers need even the devices whose replies will be missing
            self._compute(self.group, opened.plan, self.states)

    def compute(self, devices: set[int]) -> None:
        """Compute the replies of devices that have been sent an asynchronous round."""
        for plan in self._plans(devices - self.omniscient):
            self._compute(overheard(self.group) if self.deferred else self.group, plan, self.states)
        for plan in self._plans((devices & self.omniscient) - self.deferred):
            self._compute_remote(plan)

    def compute_deferred(self, devices: Iterable[int]) -> None:
        """Compute attacks on the honest updates that the aggregator is about to receive."""
        cohort = self._opened.cohort
        honest = sorted(cohort.counted - self.omniscient)
        states = {**self.states, **{i: self._after[i] for i in honest if i in cohort.accepted}}
        rounds = {**cohort.cached, **{i: cohort.round_of(i) for i in cohort.accepted}}
        staleness = {i: cohort.round - rounds[i] for i in honest}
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
            new = states_after_round(self.states, after, state, missing, cohort.earlier_rounds)
            self.states = {**self.states, **new} if pending else new
        if self._opened.plan.max_staleness:
            self._remember(pending)
        self._keep(pending)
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
            has_replied = plan.last_accepted and plan.last_accepted[device].next_round
            if has_replied and (device in lost or not state.estimator):
                copy = estimator.recover(opened.estimator_states.get(device, {}), plan.model)
                states[device] = state._replace(estimator=copy)
                opened.cohort.recovered.add(device)
        self.states = states

    def _remember(self, busy: Collection[int]) -> None:
        """Advance the attack state of free attacker processes, even if their replies expired."""
        for device in self.remote.intersection(self._after).difference(busy):
            state = self.states.get(device, NO_STATE)._replace(attack=self._after[device].attack)
            self.states = {**self.states, device: state}

    def _keep(self, devices: Collection[int]) -> None:
        self.payloads = {i: self.payloads[i] for i in devices if i in self.payloads}
        self._after = {i: self._after[i] for i in devices if i in self._after}

    def _plans(self, devices: Iterable[int]) -> list[RoundPlan]:
        """The plans that these devices were sent, each restricted to its devices."""
        by_plan = defaultdict[RoundPlan, list[int]](list)
        for device in sorted(devices):
            by_plan[self._opened.replies.plan_of(device)].append(device)
        return [replace(plan, participants=tuple(ids)) for plan, ids in by_plan.items()]

    def _compute(self, group: DeviceGroup, plan: RoundPlan, before: DeviceStates) -> DeviceStates:
        assignment = plan.assignment_for(group.devices)
        group = group.of_slots(assignment.slots)
        if not group.devices:
            return before
        if steps := self.local_steps(plan.round):
            counts = [steps.get(device, 0) for device in group.devices]
            assignment = assignment.with_steps(counts, group.method.local.settings.steps)
        payloads, after = device_messages(group, assignment, before)
        self.observe(assignment, payloads)
        if (evaluator := group.method.local.evaluator) is not None:
            received = plan.round, plan.model, plan.buffers
            self.metrics |= {i: evaluator.round_metrics(i, *received) for i in group.devices}
        self._opened.cohort.declined |= group.method.local.declined(group.devices)
        if self.committed is not None:
            payloads = self.committed(group.devices, payloads, before, after)
        self.payloads.update(zip(group.devices, payloads, strict=True))
        own = {i: after[i] for i in group.devices if i in after} if plan.max_staleness else after
        self._after.update(own)
        return after

    def _compute_remote(self, plan: RoundPlan) -> None:
        """Replay the omniscient attackers of a networked run, which cannot see the cache.

        Each simulates the honest devices in the rounds that it receives, so attackers share these
        states only while they have received the same rounds.
        """
        alike = defaultdict[int, list[int]](list)
        for device in plan.participants or ():
            alike[id(self._simulated.get(device))].append(device)
        for devices in alike.values():
            own = {i: self.states[i] for i in devices if i in self.states}
            before = {**self._simulated.get(devices[0], {}), **own}
            after = self._compute(self.group, replace(plan, participants=tuple(devices)), before)
            self._simulated |= dict.fromkeys(devices, after)
