"""Decide when a run on hosts cannot start or continue, and when to stop waiting after it.

Only the server decides when the first round opens, and whether it has enough devices. The launcher
starts it as soon as the ready hosts could satisfy its start policy, and sets up the remaining hosts
in the background. The state of the hosts can only cut short a hopeless wait: the server cannot
start or continue without devices that have exited, or whose hosts could not be set up. Without a
quorum, any such failure ends a new run at once, so that the user can fix the host.

The functions have no I/O, and time is an argument.
"""

import math
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass
from enum import Enum, auto

from comlad.config.arguments import describe_devices
from comlad.rounds.device_settings import Devices
from comlad_deploy.hosts.reports import quoted
from comlad_server.records.events.base import Event
from comlad_server.records.events.shutdown import FinalModelPending
from comlad_server.records.events.startup import (
    DatasetDownloading,
    DevicesAwaited,
    RunStarted,
    ServerListening,
)
from comlad_server.records.events.training import RoundExtended, RoundPaused, RoundProgress

# The devices have this long to connect. A dataset download has its own limit on the server.
CONNECT_S = 600.0
# After one process has failed to start, the others get this long to fail for the same reason.
_FAILURE_WINDOW_S = 3.0
# Once the outcome of the setup is certain, pending hosts get this long to show their problems.
SETUP_WINDOW_S = 10.0
# Without a quorum, the server starts this long after all but f devices are ready. Most setups that
# fail have done so by then.
_LAST_HOSTS_S = 120.0

# After the server has exited, processes get this long to report their exits.
_EXIT_WAIT_S = 3.0
# Scripts that have the final model get longer, and those in devices.always_await have no limit. The
# last f scripts may be Byzantine, so the wait for them is shorter.
_SCRIPT_WAIT_S = 600.0
_LAST_SCRIPTS_WAIT_S = 30.0


class SetupState(Enum):
    """The progress of a host's setup. A host that is lost later remains `DONE`."""

    PENDING = auto()  # the first attempt has not ended
    FAILED = auto()  # all attempts so far have failed
    DONE = auto()


@dataclass(frozen=True, slots=True)
class HostStatus:
    """The reports of a host.

    Attributes:
        devices: All its devices.
        exited: The devices whose processes have exited, except for those that audits have banned.
        failures: The reason for each failed process among them, by its device IDs.
        setup: The progress of its setup.
        setup_problem: The reason why its first setup has failed, if it has.
    """

    name: str
    devices: Sequence[int]
    exited: Set[int]
    failures: Mapping[tuple[int, ...], str]
    setup: SetupState = SetupState.DONE
    setup_problem: str = ""


class Supervision:
    """Follows the hosts and the server's events of a new or a resumed run."""

    def __init__(self, devices: Devices, *, is_resumed: bool = False) -> None:
        self._is_resumed = is_resumed
        self._devices = devices
        self._connect_s = math.inf if devices.waits_without_limit else CONNECT_S
        self._connect_by = math.inf
        self._downloaded_mb = 0.0
        self._hopeless_since = math.inf
        self._last_hosts_due_at = math.inf
        self._awaited: set[int] = set()  # the devices without which the server cannot continue

    def observe(self, event: Event, now: float) -> None:
        match event:
            case ServerListening():
                self._connect_by = now + self._connect_s
            case (
                DevicesAwaited(devices=ids)
                | RoundPaused(devices=ids)
                | FinalModelPending(devices=ids)
            ):
                self._awaited = set(ids)
            case RoundExtended(devices=ids, may_be_skipped=may_be_skipped):
                self._awaited = set() if may_be_skipped else set(ids)
            case RunStarted() | RoundProgress():
                self._awaited = set()
            case DatasetDownloading(mb=sent) if sent > self._downloaded_mb:
                self._downloaded_mb = sent
                self._connect_by = now + self._connect_s

    def may_start_server(self, hosts: Sequence[HostStatus], now: float) -> bool:
        """Return True if the server could start its rounds with the hosts that are ready.

        Until then it stays off, so that a run with too few usable hosts writes nothing.
        """
        ready = _devices_of(hosts, SetupState.DONE)
        if self._is_resumed:  # only the server knows the devices that its checkpoint can spare
            return bool(ready) and not self._is_hopeless(hosts)
        if self._suffice(ready):
            return True

        if self._devices.lacks_only_spare_devices(ready):
            self._last_hosts_due_at = min(self._last_hosts_due_at, now + _LAST_HOSTS_S)
        return now >= self._last_hosts_due_at and not self._is_hopeless(hosts)

    def start_problems(self, hosts: Sequence[HostStatus], now: float) -> dict[str, str]:
        """Before the first round: the reason for each host that prevents the start, by name."""
        if self._is_hopeless(hosts):
            self._hopeless_since = min(self._hopeless_since, now)
            if now < self._hopeless_since + self._failure_window_s(hosts):
                return {}
            return {host.name: problem for host in hosts if (problem := _start_problem(host))}
        self._hopeless_since = math.inf

        if _devices_of(hosts, SetupState.PENDING):  # a setup has its own time limits
            self._connect_by = max(self._connect_by, now + self._connect_s)

        problems = {}
        if now >= self._connect_by:
            for host in hosts:
                if absent := sorted(self._awaited.intersection(host.devices)):
                    problems[host.name] = (
                        f"{describe_devices(absent)} did not connect within {CONNECT_S:.0f} s; "
                        "to start without them, set devices.quorum, or to wait without limit, "
                        'set devices.too_few = "wait"'
                    )
        return problems

    def hopeless_wait(
        self, hosts: Sequence[HostStatus], *, has_rounds_left: bool
    ) -> dict[str, str]:
        """During the run: if the server is waiting in vain, the reason for each host, by name."""
        running = _running(hosts)
        if not running or (has_rounds_left and self._lacks_quorum(running)):
            needed = set(self._devices.members)
        elif self._awaited.isdisjoint(running):
            needed = self._awaited
        else:
            return {}

        problems: dict[str, str] = {}
        for host in hosts:
            for ids, failure in host.failures.items():
                if not needed.isdisjoint(ids):
                    problems.setdefault(host.name, quoted(failure))
        return problems

    def _lacks_quorum(self, running: Set[int]) -> bool:
        """Return True if no further round can complete, whatever the running devices send."""
        return len(running) < self._devices.required_replies

    def _is_hopeless(self, hosts: Sequence[HostStatus]) -> bool:
        """Return True if the run cannot start, even if all pending setups succeed."""
        unusable = _devices_of(hosts, SetupState.FAILED)
        running = _running(hosts) - unusable
        if self._is_resumed:
            return not running or not self._suffice(set(self._devices.members) - unusable)
        return not self._suffice(running)

    def _suffice(self, available: Set[int]) -> bool:
        """Return False if the server cannot start promptly with only these devices."""
        devices = self._devices
        count = devices.member_count
        if not self._is_resumed:
            has_quorum = len(available) >= (devices.quorum or count)
            return has_quorum and available >= devices.indispensable

        f = devices.tolerated_per_round if devices.missing == "slow" else 0
        smallest_round = 2 * f + 1
        if devices.waits_without_limit:  # the run then waits for its hosts to return
            return len(available) >= min(devices.quorum or count, smallest_round)
        return len(available) >= (devices.quorum or smallest_round)

    def _failure_window_s(self, hosts: Sequence[HostStatus]) -> float:
        """The time for which further problems are collected, so that one error lists them all."""
        if any(host.exited for host in hosts):
            return _FAILURE_WINDOW_S
        return SETUP_WINDOW_S if _devices_of(hosts, SetupState.PENDING) else 0.0


def _start_problem(host: HostStatus) -> str:
    """The reason why devices of a host cannot take part in the start; empty if there is none."""
    if host.setup is SetupState.FAILED:
        return host.setup_problem
    if not host.exited:
        return ""
    if host.failures:
        return quoted(next(iter(host.failures.values())))
    return f"{describe_devices(sorted(host.exited))} exited before the run started"


def _devices_of(hosts: Sequence[HostStatus], setup: SetupState) -> set[int]:
    return {device for host in hosts if host.setup is setup for device in host.devices}


def _running(hosts: Sequence[HostStatus]) -> set[int]:
    """The devices that are running, or may return with their host."""
    return {device for host in hosts for device in host.devices if device not in host.exited}


class DeviceExitWait:
    """The wait for the device processes after the server has exited at the time `now`."""

    def __init__(self, devices: Devices, now: float) -> None:
        self._devices = devices
        self._exits_by = now + _EXIT_WAIT_S
        self._scripts_by = now + _SCRIPT_WAIT_S

    def is_over(self, running: set[int], saving: set[int], now: float) -> bool:
        """Return True if the remaining processes should be stopped.

        Args:
            running: The devices whose processes have not exited.
            saving: The devices whose scripts have received the final model.
            now: The current time.
        """
        if not running:
            return True
        saving = saving & running
        if not saving:
            return now >= self._exits_by

        if not saving.isdisjoint(self._devices.always_await):
            return False
        if len(saving) <= self._devices.tolerated:
            self._scripts_by = min(self._scripts_by, now + _LAST_SCRIPTS_WAIT_S)
        return now >= self._scripts_by
