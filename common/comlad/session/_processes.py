"""The simulated device processes of one round: they carry messages, and count their bytes."""

from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass

from comlad.coordinator import Action, Coordinator, Process, events
from comlad.runs import Direction
from comlad.session._rounds import OpenRound
from comlad.session._simulated_devices import SimulatedDevices
from comlad.session._simulated_updates import SimulatedUpdates
from comlad.wire import encode_report, parse_report


@dataclass(eq=False)
class SimulatedProcesses:
    """Performs the coordinator's actions, and passes replies to the server's inbox.

    Bytes are counted for `processes`. A source of arrivals may present the devices to the
    coordinator in different groups, such as all in one.
    """

    opened: OpenRound
    coordinator: Coordinator
    devices: SimulatedDevices
    updates: SimulatedUpdates
    processes: Sequence[Process]  # those that have not been banned
    models: dict[Process, int | None]  # the `Broadcast.model_id` that each has; updated in place
    is_replay: bool

    def __post_init__(self) -> None:
        self._count = self.coordinator.devices.count
        self._models_before = dict(self.models)

    def send(self, actions: Iterable[Action]) -> list[Process]:
        """Perform the `Send` actions, and return the groups that were sent the open round."""
        groups: list[Process] = []
        for action in actions:
            if isinstance(action, events.Send):
                groups += action.processes
        if not groups:
            return groups

        opened = self.opened
        devices = self._asked(groups)
        processes = self._processes_of(devices)
        opened.broadcast.count_simulated(processes, self.models, opened.byte_count)
        self.models.update(dict.fromkeys(processes, opened.broadcast.model_id))
        self.updates.send(devices)
        return groups

    def message_bytes(self, process: Process) -> tuple[int, int]:
        """The sizes of the Round and the Reply of a process that was just sent the open round."""
        opened = self.opened
        down = opened.broadcast.size(process, self._models_before[process])
        return down, self.updates.reply_bytes(process)

    def receive(self, groups: Iterable[Process]) -> None:
        """Pass the updates of these groups to the server, unless they have expired.

        The caller must then tell the coordinator that the groups have `Replied`.
        """
        owed = self.coordinator.owed
        devices = self._asked([group for group in groups if not owed[group].is_expired])
        if declined := devices & self.devices.declined:
            self.coordinator.handle(events.Declined(declined))
        self._receive(self.updates.receive(devices))

    def deliver(self, arrivals: Mapping[Process, float]) -> list[Process]:
        """Deliver replies at their times, and return the groups that are sent the open round."""
        self.receive(arrivals)
        actions: list[Action] = []
        for group, time in arrivals.items():
            actions += self.coordinator.handle(events.Replied([group]), time)
        return self.send(actions)

    def count_expired(self, process: Process, size: int) -> None:
        """Count the message bytes of a reply that has arrived too late."""
        self.opened.byte_count.add_message(Direction.UP, [process], size)

    def count_empty_replies(self) -> None:
        """Count an empty reply for each process that was sent the round and has not replied."""
        cohort = self.opened.cohort
        asked = self._processes_of(cohort.sent)
        silent = [process for process in asked if cohort.arrived.isdisjoint(process)]
        self.opened.inbox.receive_simulated(silent, [None] * self._count)

    def finish(self) -> None:
        """Compute and deliver the attacks that wait for the end of the round."""
        senders = self.updates.finish()
        if senders:
            self._receive(senders)

    def _asked(self, groups: Iterable[Process]) -> set[int]:
        """The devices that owe a reply in these groups."""
        devices: set[int] = set()
        for group in groups:
            devices.update(self.coordinator.owed[group].devices)
        return devices

    def _receive(self, devices: set[int]) -> None:
        computed = self.devices.payloads
        payloads = [computed.get(i) if i in devices else None for i in range(self._count)]
        processes = self._processes_of(devices)
        self.opened.inbox.receive_simulated(processes, payloads)
        if self.devices.metrics:
            for process in processes:
                self._report(process, devices)

    def _report(self, process: Process, devices: set[int]) -> None:
        """Send the Report that precedes the reply of these devices."""
        opened = self.opened
        computed = self.devices.metrics
        metrics = [computed.pop(i, {}) if i in devices else {} for i in process]
        if not any(metrics):
            return

        round = opened.cohort.round_of(min(devices.intersection(process)))
        message = encode_report(round, metrics)
        opened.byte_count.add_message(Direction.UP, [process], len(message))
        if not self.is_replay:  # a replay uses the recorded reports
            _, reports = parse_report(message, process)
            opened.reports.update(reports)

    def _processes_of(self, devices: Set[int]) -> Sequence[Process]:
        if len(devices) == self._count:
            return self.processes
        return [process for process in self.processes if not devices.isdisjoint(process)]
