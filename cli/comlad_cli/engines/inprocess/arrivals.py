"""Arrival sources: they tell the coordinator when the replies of simulated devices arrive."""

from collections.abc import Mapping, Sequence
from typing import Any

from comlad.errors import RoundError
from comlad_cli.engines.inprocess.processes import SimulatedProcesses
from comlad_server.coordinator import (
    Action,
    Coordinator,
    Membership,
    Process,
    ReplyStatus,
    inputs,
    outputs,
)
from comlad_server.records.round_record import Participation
from comlad_server.training.hooks import Workload
from comlad_server.training.round_phases import OpenRound

# The empty record that stands in for a recorded round if the run is not a replay.
UNRECORDED = Participation()


def may_proceed(coordinator: Coordinator, now: float | None = None) -> bool:
    """Send the coordinator a `Tick`, and return True if the round may open or close.

    Raises:
        RoundError: The run must stop.
    """
    for action in coordinator.handle(inputs.Tick(), now):
        if isinstance(action, outputs.Stop):
            raise action.error
        if isinstance(action, outputs.MayOpen | outputs.MayClose):
            return True
    return False


class ArrivalSource:
    """Decides when replies arrive. In this base class, devices are never absent and take no time.

    A round calls `begin`, `broadcast` and `exchange`, in this order.
    """

    now: float | None = None  # in simulated seconds; None if the source has no clock
    is_replay = False

    def begin(self, round: int, coordinator: Coordinator) -> Participation:
        """Wait until a round may open. A replay returns the record of the round."""
        if not coordinator.connected:
            # All devices act in unison, so one exchange suffices.
            everyone = tuple(coordinator.devices.members)
            coordinator.handle(inputs.DevicesJoined(everyone))
            coordinator.handle(inputs.DevicesReady([everyone]))
        if not may_proceed(coordinator):
            reason = f"round {round}: too few devices are left for [devices] per_round"
            raise RoundError(reason, code="too-few-replies")
        return UNRECORDED

    def broadcast(self, opened: OpenRound, coordinator: Coordinator) -> list[Action]:
        """Start the open round, and return the actions that send it."""
        return coordinator.handle(inputs.Planned(), self.now)

    def exchange(self, network: SimulatedProcesses, sent: Sequence[Process]) -> None:
        """Deliver replies until the round may close. `sent` lists the recipients of its plan."""
        coordinator = network.coordinator
        network.receive(sent)
        coordinator.handle(inputs.ReplyEnded(sent))

        now = None
        while not may_proceed(coordinator, now):
            if (pause := coordinator.pause) is not None:
                reason = f"{pause.reason}, and waiting cannot help a run in a single process"
                raise RoundError(f"round {pause.round}: {reason}", code="too-few-replies")
            now = coordinator.next_wakeup()  # nothing else will arrive

    def charge_gradients(self, count: float, workload: Workload) -> None:
        """Keep the server busy for this many gradients, and tell the workload their duration."""

    def charge_aggregation(self) -> None:
        """Advance the clock to the end of the round's aggregation."""

    def wait_for_server(self) -> None:
        """Advance the clock to the end of the server's pending work."""

    def local_steps(self, round: int) -> Mapping[int, int]:
        """Return the step count of each device that stops early because of [local] budget_s."""
        return {}

    def state(self) -> Mapping[str, Any]:
        """A copy of the JSON values that a snapshot needs to continue after the last round."""
        return {}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Continue from the values that `state()` returned. They must not be empty."""


class RecordedArrivals(ArrivalSource):
    """Repeats the arrivals of a recorded run, including changes of the [devices] table.

    Each device is a separate process. The record alone decides when rounds open and close, so the
    coordinator gets no `Tick`.
    """

    is_replay = True

    def __init__(self, rounds: Sequence[Participation]) -> None:
        self._rounds = rounds

    def local_steps(self, round: int) -> Mapping[int, int]:
        return self._rounds[round].steps

    def begin(self, round: int, coordinator: Coordinator) -> Participation:
        if round >= len(self._rounds):
            raise RoundError(f"the recorded run was stopped after {round} rounds", code="stopped")
        recorded = self._rounds[round]
        membership = recorded.membership
        if membership is not None and membership != Membership.of(coordinator.devices):
            coordinator.handle(inputs.MembershipChanged(membership))
            coordinator.handle(inputs.Dismissed(membership.retired))
        if recorded.audit is not None:  # a resumed server lifts a ban before it records that
            for device in recorded.audit.cleared - recorded.excluded:
                coordinator.handle(inputs.Cleared(device))

        everyone = set(coordinator.devices.members)
        coordinator.handle(inputs.Dismissed(everyone))
        coordinator.handle(inputs.DevicesReady([(device,) for device in sorted(everyone)]))
        return recorded

    def broadcast(self, opened: OpenRound, coordinator: Coordinator) -> list[Action]:
        """Start the open round, and repeat its recorded exclusions, rejections and declines."""
        actions = super().broadcast(opened, coordinator)
        recorded = self._rounds[opened.plan.round]
        for device in recorded.excluded:
            coordinator.handle(inputs.Excluded(device, recorded.rejected.get(device, "")))
        for device, reason in recorded.rejected.items():
            coordinator.handle(inputs.ReplyRejected(device, reason))
        coordinator.handle(inputs.Declined(recorded.declined))
        return actions

    def exchange(self, network: SimulatedProcesses, sent: Sequence[Process]) -> None:
        coordinator = network.coordinator
        recorded = self._rounds[network.opened.plan.round]
        accepted = recorded.accepted(coordinator.devices.count)
        senders = [process for process in coordinator.owed if not accepted.isdisjoint(process)]
        network.receive(senders)
        coordinator.handle(inputs.Declined(network.devices.declined))
        coordinator.handle(inputs.ReplyEnded(senders))

        abandoned = set(network.opened.cohort.with_status(ReplyStatus.BUSY))
        coordinator.handle(inputs.Dismissed(abandoned))
        network.count_empty_replies()
