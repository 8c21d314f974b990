"""The simulated device processes of one round: they carry messages, and count their bytes."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass

from comlad.rounds.evaluation import MetricReport
from comlad.wire.control import encode_report, parse_report
from comlad_cli.engines.inprocess.simulated_devices import SimulatedDevices
from comlad_server.coordinator import Action, Coordinator, Process, inputs, outputs
from comlad_server.ledger.accounts import Direction, Purpose
from comlad_server.ledger.downloads import DownloadPurposes
from comlad_server.training.broadcast import Broadcast
from comlad_server.training.inbox import reply_size
from comlad_server.training.round_phases import OpenRound


@dataclass(eq=False)
class SimulatedProcesses:
    """Performs the coordinator's actions, and passes replies to the server's inbox.

    A *group* is a set of devices that the coordinator treats as one process. An `ArrivalSource` may
    choose any groups, such as a single one for all devices. Bytes are always counted for the
    `processes` that a networked run would have.
    """

    opened: OpenRound
    coordinator: Coordinator
    devices: SimulatedDevices
    processes: Sequence[Process]  # without the banned processes
    # The `Broadcast.model_id` of each process's current model. `send` updates it in place.
    models: dict[Process, int | None]
    buffers: dict[Process, int]  # likewise, the `Broadcast.buffers_id`; 0 without buffers
    downloads: DownloadPurposes

    def __post_init__(self) -> None:
        self.reports: dict[int, MetricReport] = {}  # the metrics that the server has received
        self._device_count = self.opened.replies.method.device_count
        self._models_before = dict(self.models)
        self._buffers_before = dict(self.buffers)

    def send(self, actions: Iterable[Action]) -> list[Process]:
        """Perform the `Send` actions, and return the groups that were sent the open round."""
        groups: list[Process] = []
        for action in actions:
            if isinstance(action, outputs.Send):
                groups += action.processes
        if not groups:
            return groups

        opened = self.opened
        self.devices.add_latecomers(opened)
        devices = self._owing_devices(groups)
        processes = self._processes_of(devices)
        by_buffers: dict[int, list[Process]] = defaultdict(list)
        for process in processes:
            by_buffers[self.buffers[process]].append(process)
        for buffers_id, receivers in by_buffers.items():
            self._count_downloads(opened.broadcast.given_buffers(buffers_id), receivers)
        self.models.update(dict.fromkeys(processes, opened.broadcast.model_id))
        self.buffers.update(dict.fromkeys(processes, opened.broadcast.buffers_id))
        return groups

    def _count_downloads(self, broadcast: Broadcast, processes: Sequence[Process]) -> None:
        by_purpose: dict[Purpose, list[Process]] = defaultdict(list)
        for process in processes:
            purpose = self.downloads.begin(process, broadcast, self.models.get(process))
            by_purpose[purpose].append(process)
        for purpose, receivers in by_purpose.items():
            broadcast.count_simulated(receivers, self.models, self.opened.byte_count, purpose)

    def message_bytes(self, process: Process) -> tuple[int, int]:
        """Return the sizes of a process's `Round` and `Reply` messages, right after `send`."""
        opened = self.opened
        broadcast = opened.broadcast.given_buffers(self._buffers_before[process])
        down = broadcast.size(process, self._models_before[process])
        payloads = [self.devices.payloads.get(device) for device in process]
        return down, reply_size(opened.plan, payloads)

    def receive(self, groups: Iterable[Process]) -> None:
        """Pass the updates of these groups to the server, unless they have expired.

        The caller must then pass `ReplyEnded` for these groups to the coordinator.
        """
        owed = self.coordinator.owed
        devices = self._owing_devices([group for group in groups if not owed[group].is_expired])
        if declined := devices & self.devices.declined:
            self.coordinator.handle(inputs.Declined(declined))
        self._pass_to_inbox(devices)

    def deliver(self, arrivals: Mapping[Process, float]) -> list[Process]:
        """Deliver replies at their times, and return the groups that are sent the open round."""
        self.receive(arrivals)
        actions: list[Action] = []
        for group, time in arrivals.items():
            actions += self.coordinator.handle(inputs.ReplyEnded([group]), time)
        return self.send(actions)

    def count_expired(self, process: Process, size: int) -> None:
        """Count the message bytes of a reply that has arrived too late."""
        self.opened.byte_count.add_message(
            Direction.UP, [process], size, purpose=Purpose.UNREQUESTED
        )

    def count_empty_replies(self) -> None:
        """Count an empty reply for each process that was sent the round and has not replied."""
        cohort = self.opened.cohort
        asked = self._processes_of(cohort.sent)
        silent = [process for process in asked if cohort.arrived.isdisjoint(process)]
        no_payloads = [None] * self._device_count
        self.opened.inbox.receive_simulated(silent, no_payloads)

    def _owing_devices(self, groups: Iterable[Process]) -> set[int]:
        """The devices that owe a reply in these groups."""
        devices: set[int] = set()
        for group in groups:
            devices.update(self.coordinator.owed[group].devices)
        return devices

    def _pass_to_inbox(self, devices: set[int]) -> None:
        computed = self.devices.payloads
        payloads = [computed.get(i) if i in devices else None for i in range(self._device_count)]
        processes = self._processes_of(devices)
        self.opened.inbox.receive_simulated(processes, payloads)
        if self.devices.metrics:
            for process in processes:
                self._send_report(process, devices)

    def _send_report(self, process: Process, devices: set[int]) -> None:
        """Send the `Report` message that precedes the reply, and consume the devices' metrics."""
        opened = self.opened
        computed = self.devices.metrics
        metrics = [computed.pop(i, {}) if i in devices else {} for i in process]
        if not any(metrics):
            return

        message = encode_report(opened.plan.round, metrics)
        opened.byte_count.add_message(Direction.UP, [process], len(message))
        _, reports = parse_report(message, process)
        self.reports.update(reports)

    def _processes_of(self, devices: Set[int]) -> Sequence[Process]:
        if len(devices) == self._device_count:
            return self.processes
        return [process for process in self.processes if not devices.isdisjoint(process)]
