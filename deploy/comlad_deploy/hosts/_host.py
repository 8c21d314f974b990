"""One host during a run: connect to it, follow its processes, and reconnect if it is lost.

This module only reports. To the server, a lost host is a set of missing devices.
"""

import asyncio
import logging
import sys
import time
from dataclasses import dataclass
from functools import partial
from itertools import chain
from pathlib import Path

from comlad.config import format_ids
from comlad.errors import Notice, log_notice
from comlad.experiment import ExternalAttack
from comlad.system.printable import printable
from comlad_deploy._subprocesses import GRACE_S
from comlad_deploy.agent import messages
from comlad_deploy.hosts import _connection
from comlad_deploy.hosts._connection import Connection, ConnectionEnded, HostError, invalid_reply
from comlad_deploy.hosts._log import LogFile
from comlad_deploy.hosts._openssh import OpenSsh
from comlad_deploy.hosts._route import Route, ServerPort
from comlad_deploy.hosts._setup import HostSetup
from comlad_deploy.hosts._supervision import HostStatus
from comlad_deploy.launch import describe_devices
from comlad_device.launcher.process import log_late_attacker_failure
from comlad_server.records import SshHost, read_summary, standing_bans
from comlad_server.storage.audit_files import read_findings
from comlad_server.storage.result_files import log_path, record_host

logger = logging.getLogger(__name__)

_MAX_LOG_BYTES = 2**25
_MAX_REASON_LENGTH = 500
_STOP_S = GRACE_S + 5  # longer than the agent waits for its processes
_IDLE_STOP_S = 2.0
_FIRST_RETRY_S = 1.0
_LONGEST_RETRY_S = 15.0
# Further messages about a host appear only in its log.
_MAX_SHOWN_MESSAGES = 20


@dataclass(frozen=True, slots=True)
class SharedResources:
    """The objects that all hosts of a run share."""

    openssh: OpenSsh
    server_port: ServerPort
    logins: asyncio.Semaphore  # limits the number of simultaneous logins


class Host:
    """The connection and the device processes of one host.

    Attributes:
        warnings: The first warning about a lost connection, and about each failed process.
        unrecorded_bytes: The bytes that `connect` has sent, and that hosts.json does not have yet.
    """

    def __init__(self, setup: HostSetup, shared: SharedResources) -> None:
        self.plan = setup.plan
        self.name = setup.plan.destination.name
        self.warnings: dict[tuple[str, tuple[int, ...]], Notice] = {}  # by code and devices
        self.unrecorded_bytes = 0
        self._setup = setup
        self._shared = shared
        self._log = LogFile(_MAX_LOG_BYTES)
        self._directory: Path | None = None  # the output directory, once the server has set it up
        self._connection: Connection | None = None
        self._route: Route | None = None  # set while the host is ready or running
        self._has_processes = False
        self._shown_count = 0

        # A process is identified by its device IDs, and is in at most one of these collections.
        self._finished: set[tuple[int, ...]] = set()
        self._banned: set[tuple[int, ...]] = set()  # excluded by audits
        self._failures: dict[tuple[int, ...], str] = {}  # on the current connection

    async def connect(self) -> None:
        """Log in, and prepare everything except the processes; raises HostError."""
        shared = self._shared
        async with shared.logins:
            connection = await Connection.open(self.plan.destination, shared.openssh, self._log)
            self._connection = connection
            platform = await connection.receive(messages.Platform, _connection.SILENCE_S)
        try:
            await self._setup.complete(connection, platform)
        finally:
            self.unrecorded_bytes += connection.sent_bytes
            self._record(has_tunnel=False)
        on_tunnel = partial(self._record, has_tunnel=True)
        self._route = await shared.server_port.find_route(connection, on_tunnel)

    @property
    def status(self) -> HostStatus:
        devices = set(self.plan.devices).difference(*self._banned)
        exited = set(chain(*self._finished, *self._failures))
        return HostStatus(self.name, sorted(devices), exited, dict(self._failures))

    @property
    def running_devices(self) -> list[int]:
        """The devices whose processes have been started on this connection, and have not exited."""
        if not self._has_processes:
            return []
        return list(chain(*(ids for ids in self._unfinished() if ids not in self._failures)))

    def describe(self) -> str:
        """The line that shows the user which devices run on this host."""
        line = f"{self.name}: {describe_devices(self.plan.devices)}"
        if self.plan.attackers:
            line += f" (attacking: {format_ids(self.plan.attackers)})"
        if self._route is not None and self._route.is_tunnel:
            line += ", through an SSH tunnel"
        return line

    async def run(self, directory: Path) -> None:
        """Start the processes, and restart them after each lost connection, until cancelled.

        Args:
            directory: The output directory, which the server has already set up.
        """
        self._directory = directory
        self._log.save_in(log_path(directory, self.name))
        self._record(has_tunnel=False)
        retry_s = _FIRST_RETRY_S
        while self._unfinished():
            if self._route is None:
                await self.close()
                await asyncio.sleep(retry_s)
                retry_s = min(2 * retry_s, _LONGEST_RETRY_S)
                await self._reconnect()
                continue

            connected_at = time.monotonic()
            try:
                await self._run_processes(self._route)
            except HostError as error:
                # After devices have run, the last line of stderr is usually a part of their log.
                has_ended = isinstance(error, ConnectionEnded)
                self.report_loss("the connection has ended" if has_ended else str(error))
            self._route = None
            self._has_processes = False
            self._failures.clear()  # the host may have been shutting down
            if time.monotonic() - connected_at > _LONGEST_RETRY_S:
                retry_s = _FIRST_RETRY_S

    async def close(self) -> None:
        """End the connection, which makes the agent stop its processes and delete its keys."""
        if self._connection is None:
            return
        grace_s = _STOP_S if self._has_processes else _IDLE_STOP_S
        self._has_processes = False
        await self._connection.close(grace_s)
        self._connection = None

    def report_loss(self, reason: str) -> None:
        """Warn that the host is not connected, unless all its processes have finished.

        Warns:
            host-lost: The SSH connection to a host was lost.
                Fix: Check the host and its network. It rejoins when SSH works again.
        """
        self._log.write(f"{_now()} lost the host: {reason}")
        if ids := tuple(sorted(chain(*self._unfinished()))):
            text = f"lost {self.name} with {describe_devices(ids)} ({reason})"
            text += "; a host rejoins when SSH works again"
            self._warn(Notice("host-lost", text + self._caveat(ids), devices=ids))

    def report_failures(self) -> None:
        """Warn once about each process that has failed.

        Warns:
            host-process-failed: A device process on one of the --hosts has failed.
                Fix: Read the host's log, whose path is in the message.
        """
        for ids, failure in self._failures.items():
            if ("host-process-failed", ids) not in self.warnings:
                assert self._directory is not None  # processes start only after it is set
                text = f"{self.name} reports: {failure}; see {log_path(self._directory, self.name)}"
                self._warn(Notice("host-process-failed", text + self._caveat(ids), devices=ids))

    async def _run_processes(self, route: Route) -> None:
        """Start the unfinished processes, and note their exits until the connection ends."""
        assert self._connection is not None
        self._record(has_tunnel=route.is_tunnel)
        self._log.write(f"{_now()} starting {self.describe()}")

        unfinished = self._unfinished()
        running = {}
        for index, ids in enumerate(self.plan.processes):
            if ids in unfinished:
                running[index] = self.plan.request(index, route.port)
        self._connection.send(messages.Start(processes=running))
        self._has_processes = True

        while True:
            exited = await self._connection.receive(messages.Exited, timeout_s=None)
            if running.pop(exited.process, None) is None:
                raise invalid_reply()
            self._note_exit(self.plan.processes[exited.process], exited.failure)

    def _note_exit(self, ids: tuple[int, ...], failure: str | None) -> None:
        if failure is None:
            self._finished.add(ids)
            return

        failure = printable(failure, _MAX_REASON_LENGTH)
        self._log.write(f"{_now()} {failure}")
        # Read the files, because the server's event about a ban may not have arrived yet.
        assert self._directory is not None
        bans = standing_bans(read_findings(self._directory))
        if {ban.device for ban in bans}.issuperset(ids):
            self._banned.add(ids)
        elif self._is_finished_attacker(ids):
            log_late_attacker_failure(f"{self.name} reports: {failure}")
            self._finished.add(ids)
        else:
            self._failures[ids] = failure

    def _is_finished_attacker(self, ids: tuple[int, ...]) -> bool:
        """Return True for an external attacker that has stayed until the end of the run."""
        is_external = isinstance(self.plan.experiment.attack, ExternalAttack)
        if not is_external or ids[0] not in self.plan.attackers:
            return False
        assert self._directory is not None
        summary = read_summary(self._directory)
        return summary is not None and summary.were_connected_at_end(ids)

    async def _reconnect(self) -> None:
        try:
            await self.connect()
        except HostError as error:
            self._log.write(f"{_now()} cannot reconnect: {error}")
            return
        if self._may_show():
            print(f"{self.name} is back; restarting its devices", file=sys.stderr, flush=True)

    def _unfinished(self) -> list[tuple[int, ...]]:
        """The processes that a new connection would start."""
        ended = self._finished | self._banned
        return [ids for ids in self.plan.processes if ids not in ended]

    def _record(self, *, has_tunnel: bool) -> None:
        if self._directory is not None:
            host = SshHost(self.name, list(self.plan.devices), has_tunnel)
            record_host(self._directory, host, self.unrecorded_bytes)
            self.unrecorded_bytes = 0

    def _caveat(self, ids: tuple[int, ...]) -> str:
        if set(ids).isdisjoint(self.plan.attackers):
            return ""
        return "; absent attackers do not attack, so the results may understate the attack"

    def _warn(self, notice: Notice) -> None:
        self.warnings.setdefault((notice.code, notice.devices), notice)
        if self._may_show():
            log_notice(logger, notice)

    def _may_show(self) -> bool:
        self._shown_count += 1
        return self._shown_count <= _MAX_SHOWN_MESSAGES


def _now() -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S")
