"""One host during a run: connect to it, follow its processes, and reconnect if it is lost.

This module only reports. To the server, a lost host is a set of missing devices.
"""

import asyncio
import logging
import sys
import time
from collections.abc import Mapping
from pathlib import Path

from comlad.config import format_ids
from comlad.errors import Notice, log_notice
from comlad.system.printable import printable
from comlad_deploy.agent import messages
from comlad_deploy.hosts import _connection
from comlad_deploy.hosts._connection import Connection, ConnectionEnded, HostError, invalid_reply
from comlad_deploy.hosts._log import LogFile
from comlad_deploy.hosts._route import Route
from comlad_deploy.hosts._setup import HostSetup
from comlad_deploy.launch import describe_devices
from comlad_server.records import SshHost
from comlad_server.storage.audit_files import read_findings
from comlad_server.storage.result_files import log_path, record_host

logger = logging.getLogger(__name__)

_MAX_LOG_LENGTH = 2**25
_MAX_REASON_LENGTH = 500
# The agent gives its processes 10 s to exit.
_STOP_S = 15.0
_IDLE_STOP_S = 2.0
_FIRST_RETRY_S = 1.0
_LONGEST_RETRY_S = 15.0
# Further messages about a host appear only in its log.
_MAX_SHOWN_MESSAGES = 20


class Host:
    """The connection and the device processes of one host.

    Args:
        setup: Prepares each new connection.
        socket: A private path for ssh's control socket.
        marking: The environment variables that mark ssh for this process's watchdog.
        logins: Limits the number of simultaneous logins of all hosts.

    Attributes:
        exits: For each process that has exited on the current connection, the reason for its
            failure, or None after success. The keys are the device IDs of the processes.
        warnings: The first warning about a lost connection, and about each failed process.
    """

    def __init__(
        self, setup: HostSetup, socket: Path, marking: Mapping[str, str], logins: asyncio.Semaphore
    ) -> None:
        self.plan = setup.plan
        self.name = setup.plan.destination.name
        self.exits: dict[tuple[int, ...], str | None] = {}
        self.warnings: dict[tuple[str, tuple[int, ...]], Notice] = {}  # by code and devices
        self._setup = setup
        self._socket = socket
        self._marking = marking
        self._logins = logins
        self._log = LogFile(_MAX_LOG_LENGTH)
        self._connection: Connection | None = None
        self._route: Route | None = None
        self._has_processes = False
        self._shown_count = 0

    async def connect(self) -> None:
        """Log in, and prepare everything except the processes; raises HostError."""
        async with self._logins:
            self._connection = await Connection.open(
                self.plan.destination, self._socket, self._log, self._marking
            )
            platform = await self._connection.receive(messages.Platform, _connection.SILENCE_S)
        self._route = await self._setup.complete(self._connection, platform)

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
        self._log.save_in(log_path(directory, self.name))
        retry_s = _FIRST_RETRY_S
        while True:
            connected_at = time.monotonic()
            try:
                await self._run_processes(directory)
            except HostError as error:
                self._report_loss(error)
            # A process may have failed only because its host was shutting down.
            self.exits = {ids: failure for ids, failure in self.exits.items() if failure is None}
            if len(self.exits) == len(self.plan.processes):
                return

            if time.monotonic() - connected_at > _LONGEST_RETRY_S:
                retry_s = _FIRST_RETRY_S
            is_connected = False
            while not is_connected:
                await self.close(is_lost=True)
                await asyncio.sleep(retry_s)
                retry_s = min(2 * retry_s, _LONGEST_RETRY_S)
                is_connected = await self._reconnect()

    @property
    def running_devices(self) -> list[int]:
        """The devices whose processes have been started on this connection, and have not exited."""
        if not self._has_processes:
            return []
        return [device for ids in self.plan.processes if ids not in self.exits for device in ids]

    async def close(self, *, is_lost: bool = False) -> None:
        """End the connection, which makes the agent stop its processes and delete its keys."""
        if self._connection is None:
            return
        grace_s = _STOP_S if self._has_processes and not is_lost else _IDLE_STOP_S
        self._has_processes = False
        await self._connection.close(grace_s)
        self._connection = None

    async def _run_processes(self, directory: Path) -> None:
        """Start the unfinished processes, and note their exits until the connection ends."""
        connection = self._connection
        route = self._route
        assert connection is not None
        assert route is not None
        record_host(directory, SshHost(self.name, list(self.plan.devices), route.is_tunnel))
        self._log.write(f"{_now()} starting {self.describe()}")

        running = {}
        for index, ids in enumerate(self.plan.processes):
            if ids not in self.exits:
                running[index] = self.plan.request(index, route.port)
        connection.send(messages.Start(processes=running))
        self._has_processes = True

        while True:
            exited = await connection.receive(messages.Exited, timeout_s=None)
            if running.pop(exited.process, None) is None:
                raise invalid_reply()
            ids = self.plan.processes[exited.process]
            failure = exited.failure
            if failure is not None:
                failure = printable(failure, _MAX_REASON_LENGTH)
                self._log.write(f"{_now()} {failure}")
            self.exits[ids] = failure

    async def _reconnect(self) -> bool:
        try:
            await self.connect()
        except HostError as error:
            self._log.write(f"{_now()} cannot reconnect: {error}")
            return False
        if self._may_show():
            print(f"{self.name} is back; restarting its devices", file=sys.stderr, flush=True)
        return True

    def report_failures(self, directory: Path) -> None:
        """Warn once about each process that has failed after the start of the run."""
        for ids, failure in self.exits.items():
            if failure is None or ("host-process-failed", ids) in self.warnings:
                continue
            # A device that an audit has excluded is expected to exit.
            banned = {finding.device for finding in read_findings(directory) if finding.is_ban}
            if banned.issuperset(ids):
                continue
            text = f"{self.name} reports: {failure}; see {log_path(directory, self.name)}"
            self._warn(Notice("host-process-failed", text + self._caveat(ids), devices=ids))

    def _report_loss(self, error: HostError) -> None:
        # After devices have run, the last line of stderr is usually a part of their log.
        reason = "the connection has ended" if isinstance(error, ConnectionEnded) else str(error)
        self._log.write(f"{_now()} lost the host: {reason}")
        unfinished = [ids for ids in self.plan.processes if self.exits.get(ids, "") is not None]
        ids = tuple(sorted(device for group in unfinished for device in group))
        if ids:
            text = f"lost {self.name} with {describe_devices(ids)} ({reason})"
            text += "; a host rejoins when SSH works again"
            self._warn(Notice("host-lost", text + self._caveat(ids), devices=ids))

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
