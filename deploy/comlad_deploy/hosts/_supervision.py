"""Decide when a run on hosts cannot start or continue, and when to stop waiting after it.

Before the first round of a new run, a host whose process fails is unusable. Afterward, and when the
run is resumed, only the server decides whether it has enough devices. A host's reports can then
only cut short a hopeless wait: all devices without which the server cannot continue have exited.

The functions have no I/O, and time is an argument.
"""

import math
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass

from comlad.rounds import Devices
from comlad_deploy.launch import describe_devices
from comlad_server.events import Event
from comlad_server.events.shutdown import FinalModelPending
from comlad_server.events.startup import (
    DatasetDownloading,
    DevicesAwaited,
    RunStarted,
    ServerListening,
)
from comlad_server.events.training import RoundExtended, RoundPaused, RoundProgress

# The devices have this long to connect. A dataset download has its own limit on the server.
CONNECT_S = 600.0
# After one process has failed to start, the others get this long to fail for the same reason.
_FAILURE_WINDOW_S = 3.0

# After the server has exited, processes get this long to report their exits.
_EXIT_WAIT_S = 3.0
# Scripts that have the final model get longer, and those in devices.always_await have no limit. The
# last f scripts may be Byzantine, so the wait for them is shorter.
_SCRIPT_WAIT_S = 600.0
_LAST_SCRIPTS_WAIT_S = 30.0


@dataclass(frozen=True, slots=True)
class HostStatus:
    """The reports of a host.

    Attributes:
        devices: All its devices.
        exited: The devices whose processes have exited, except for those that audits have banned.
        failures: The reason for each failed process among them, by its device IDs.
    """

    name: str
    devices: Sequence[int]
    exited: Set[int]
    failures: Mapping[tuple[int, ...], str]


class Supervision:
    """Follows the server's events of a new or a resumed run."""

    def __init__(self, devices: Devices, *, is_resumed: bool = False) -> None:
        self._is_resumed = is_resumed
        self._devices = devices
        self._connect_s = math.inf if devices.waits_without_limit else CONNECT_S
        self._connect_by = math.inf
        self._downloaded_mb = 0.0
        self._first_failure_at = math.inf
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
            case RoundExtended(devices=ids):
                may_be_skipped = self._devices.skips_rounds or len(ids) <= self._devices.tolerated
                self._awaited = set() if may_be_skipped else set(ids)
            case RunStarted() | RoundProgress():
                self._awaited = set()
            case DatasetDownloading(mb=sent) if sent > self._downloaded_mb:
                self._downloaded_mb = sent
                self._connect_by = now + self._connect_s

    def start_problems(self, hosts: Sequence[HostStatus], now: float) -> dict[str, str]:
        """Before the first round: the reason for each host that prevents the start, by name."""
        problems = {}
        is_fatal = not self._is_resumed or not _running(hosts)
        for host in hosts:
            if host.exited and is_fatal:
                early_exit = (
                    f"{describe_devices(sorted(host.exited))} exited before the run started"
                )
                problems[host.name] = next(iter(host.failures.values()), early_exit)
        if problems:
            self._first_failure_at = min(self._first_failure_at, now)
            return problems if now >= self._first_failure_at + _FAILURE_WINDOW_S else {}

        if now >= self._connect_by:
            for host in hosts:
                if absent := sorted(self._awaited.intersection(host.devices)):
                    problems[host.name] = (
                        f"{describe_devices(absent)} did not connect within {CONNECT_S:.0f} s; "
                        "to start without them, set devices.quorum, or to wait without limit, "
                        'set devices.too_few = "wait"'
                    )
        return problems

    def hopeless_wait(self, hosts: Sequence[HostStatus]) -> dict[str, str]:
        """During the run: if the server is waiting in vain, the reason for each host, by name."""
        running = _running(hosts)
        is_hopeless = not running or (self._awaited and self._awaited.isdisjoint(running))
        if not is_hopeless:
            return {}

        problems: dict[str, str] = {}
        for host in hosts:
            for ids, failure in host.failures.items():
                if not (running and self._awaited.isdisjoint(ids)):
                    problems.setdefault(host.name, failure)
        return problems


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
