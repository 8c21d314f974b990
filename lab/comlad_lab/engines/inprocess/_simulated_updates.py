"""Decide when simulated devices compute: the in-process counterpart of the `Updates` stage.

A round calls `open`. It then calls `send` and `receive` as messages travel, `finish` before the
aggregation, and `close` after it.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable
from dataclasses import replace

from comlad.rounds import (
    DeviceGroup,
    DeviceStates,
    RoundPlan,
    ServerState,
    with_cache_view,
    with_recorded_updates,
)
from comlad_lab.engines.inprocess._simulated_devices import SimulatedDevices
from comlad_server.coordinator import Process, events
from comlad_server.messages import reply_bound, reply_size
from comlad_server.records import Participation
from comlad_server.session import OpenRound


class SimulatedUpdates:
    """Computes fresh updates: all devices compute as soon as the round opens."""

    def __init__(self, devices: SimulatedDevices, opened: OpenRound) -> None:
        self._devices = devices
        self._opened = opened

    def open(self) -> None:
        """Compute the replies that do not wait for a message from the server."""
        # Compute even the replies that will be missing, because omniscient attackers read them.
        devices = self._devices
        after = devices.compute(devices.group, self._opened.plan, devices.states)
        devices.after.update(after)

    def send(self, recipients: set[int]) -> None:
        """Give the open round to these devices."""

    def reply_bytes(self, process: Process) -> int:
        """The size of the Reply of a process that was just sent the open round."""
        payloads = [self._devices.payloads.get(device) for device in process]
        return reply_size(self._opened.plan, payloads)

    def receive(self, senders: set[int]) -> set[int]:
        """Note that these devices have replied, and return those whose payloads are ready."""
        return senders

    def finish(self) -> set[int]:
        """Compute the payloads that `receive` has held back, and return their devices."""
        return set()

    def close(self, state: ServerState, pending: Collection[int]) -> None:
        """Advance the devices' states. The replies of the `pending` devices are in transit."""
        self._devices.advance_states(self._opened.cohort, state, pending)
        self._devices.keep_replies(pending)


class SimulatedCachedUpdates(SimulatedUpdates):
    """Computes cached updates: each device computes when it is sent a round.

    Omniscient attackers that see the cache compute last, when the honest updates are known.
    """

    def __init__(self, devices: SimulatedDevices, opened: OpenRound, *, sees_cache: bool) -> None:
        super().__init__(devices, opened)
        self._cache_attackers = devices.omniscient if sees_cache else frozenset()
        self._held_back: set[int] = set()  # attackers that have replied, but are not computed yet

    def open(self) -> None:
        # Recompute the replies in transit that were lost with a snapshot or a recovered state.
        busy = self._opened.cohort.earlier_rounds.keys()
        without_payload = busy - self._devices.payloads.keys()
        self.send(without_payload)

    def send(self, recipients: set[int]) -> None:
        devices = self._devices
        for plan in self._plans(recipients - devices.omniscient):
            group = with_recorded_updates(devices.group) if self._cache_attackers else devices.group
            self._compute(group, plan, devices.states)

        remote_attackers = (recipients & devices.omniscient) - self._cache_attackers
        for plan in self._plans(remote_attackers):
            self._compute_remote(plan)

    def reply_bytes(self, process: Process) -> int:
        if self._cache_attackers.isdisjoint(process):
            return super().reply_bytes(process)
        # The attack is not computed yet, so assume the largest valid reply.
        return reply_bound(self._opened.replies.method, len(process))

    def receive(self, senders: set[int]) -> set[int]:
        # Attacks on the cache count toward the quorum before they are computed.
        attackers = senders & self._cache_attackers & self._opened.cohort.expected
        if attackers:
            self._held_back |= attackers
            self._devices.coordinator.handle(events.Accepted(attackers))
        return senders - self._cache_attackers

    def finish(self) -> set[int]:
        if self._held_back:
            group = self._group_with_cache_view()
            for plan in self._plans(self._held_back):
                self._compute(group, plan, self._devices.states)
            # Undo the advance acceptance, so that the payloads are validated like any others.
            self._devices.coordinator.handle(events.Retracted(self._held_back))
        return self._held_back

    def close(self, state: ServerState, pending: Collection[int]) -> None:
        self._devices.advance_states(self._opened.cohort, state, pending)
        self._devices.advance_remote_attacks(busy=pending)
        self._devices.keep_replies(pending)

    def _group_with_cache_view(self) -> DeviceGroup:
        """All devices, with an attack that sees the updates that are about to be aggregated."""
        devices = self._devices
        cohort = self._opened.cohort
        states = dict(devices.states)
        staleness = {}
        for device in sorted(cohort.counted - devices.omniscient):
            if device in cohort.accepted:
                states[device] = devices.after[device]
                update_round = cohort.round_of(device)
            else:
                update_round = cohort.cached[device]
            staleness[device] = cohort.round - update_round
        return with_cache_view(devices.group, states, staleness)

    def _plans(self, devices: Iterable[int]) -> list[RoundPlan]:
        """The plans that these devices were sent, each restricted to its devices."""
        by_plan: dict[RoundPlan, list[int]] = defaultdict(list)
        for device in sorted(devices):
            by_plan[self._opened.replies.plan_of(device)].append(device)
        return [replace(plan, participants=tuple(ids)) for plan, ids in by_plan.items()]

    def _compute(self, group: DeviceGroup, plan: RoundPlan, before: DeviceStates) -> DeviceStates:
        """Compute the replies of a plan's participants, and return the states of all devices."""
        after = self._devices.compute(group, plan, before)
        # The states of the other devices belong to their own plans.
        computed = set(group.devices).intersection(plan.participants or ())
        self._devices.after.update(_states_of(sorted(computed), after))
        return after

    def _compute_remote(self, plan: RoundPlan) -> None:
        """Replay the omniscient attackers of a networked run, which cannot see the cache.

        Each simulates the honest devices in the rounds that it receives, so attackers share these
        states only while they have received the same rounds.
        """
        devices = self._devices
        # Group the attackers that share the same object of simulated states.
        by_simulation: dict[int, list[int]] = defaultdict(list)
        for attacker in plan.participants or ():
            simulated = devices.simulated_by.get(attacker)
            by_simulation[id(simulated)].append(attacker)

        for attackers in by_simulation.values():
            simulated = devices.simulated_by.get(attackers[0], {})
            before = {**simulated, **_states_of(attackers, devices.states)}
            their_plan = replace(plan, participants=tuple(attackers))
            after = self._compute(devices.group, their_plan, before)
            devices.simulated_by.update(dict.fromkeys(attackers, after))


def simulate_updates(
    devices: SimulatedDevices, opened: OpenRound, recorded: Participation, *, is_replay: bool
) -> SimulatedUpdates:
    """Select the implementation for the open round; `recorded` is its record in a replay."""
    if not opened.plan.max_staleness:
        return SimulatedUpdates(devices, opened)

    sees_cache = recorded.attack_sees_cache if is_replay else bool(devices.omniscient)
    opened.attack_sees_cache = sees_cache
    return SimulatedCachedUpdates(devices, opened, sees_cache=sees_cache)


def _states_of(devices: Iterable[int], states: DeviceStates) -> DeviceStates:
    return {device: states[device] for device in devices if device in states}
