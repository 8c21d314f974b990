"""One host during a run: set it up, follow and restart its processes, and reconnect if it is lost.

This module never ends a run. To the server, a lost host is a set of missing devices.
"""

import asyncio
import logging
import re
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from pathlib import Path, PurePosixPath
from typing import cast

from comlad.config.arguments import describe_devices, format_ids
from comlad.errors import Notice, describe_exception, inflected, log_notice
from comlad.experiment.experiment import ExternalAttack
from comlad.system.files import RUN_ID_DIGITS, device_directory
from comlad.system.printable import printable
from comlad.system.run_directory import RunDirectory
from comlad_deploy.agent import messages
from comlad_deploy.hosts import connection as ssh_connection
from comlad_deploy.hosts.connection import Connection, ConnectionEnded, HostError, invalid_reply
from comlad_deploy.hosts.log import LogFile
from comlad_deploy.hosts.openssh import OpenSsh
from comlad_deploy.hosts.processes import HostProcesses, Process
from comlad_deploy.hosts.reports import (
    ABSENT_ATTACKERS,
    MAX_TEXT_LENGTH,
    HostReports,
    Origin,
    quoted,
)
from comlad_deploy.hosts.route import Route, ServerPort
from comlad_deploy.hosts.setup import HostSetup
from comlad_deploy.hosts.supervision import HostStatus, SetupState
from comlad_deploy.subprocesses import GRACE_S
from comlad_device.launcher.process import log_late_attacker_failure
from comlad_server.records.findings import standing_bans
from comlad_server.records.reader import read_summary
from comlad_server.records.summary import SshHost
from comlad_server.storage.audit_files import read_findings
from comlad_server.storage.result_files import log_path, record_host

logger = logging.getLogger(__name__)

_REPORT = cast("type[messages.Message]", messages.Report)  # msgspec also decodes a union

_MAX_LOG_BYTES = 2**25
# An honest agent sends far fewer.
_MAX_REPORTS_PER_PROCESS = 500
_STOP_S = GRACE_S + 5  # longer than the agent waits for its processes
_IDLE_STOP_S = 2.0
_FIRST_RETRY_S = 1.0
_LONGEST_RETRY_S = 15.0
# Further messages about a host appear only in its log.
_MAX_SHOWN_MESSAGES = 20
# By default, an sshd starts to refuse connections at ten unfinished logins, as on a jump host.
_SIMULTANEOUS_LOGINS = 8
_LONGEST_TURN_S = 5.0


@dataclass(frozen=True, slots=True)
class SharedResources:
    """The objects that all hosts of a run share."""

    openssh: OpenSsh
    server_port: ServerPort
    reports: HostReports
    _logins: asyncio.Semaphore = field(
        default_factory=lambda: asyncio.Semaphore(_SIMULTANEOUS_LOGINS)
    )

    @asynccontextmanager
    async def login_turn(self) -> AsyncIterator[None]:
        """Limit the number of simultaneous logins. A stalled login soon gives up its turn."""
        await self._logins.acquire()
        expiry = asyncio.create_task(asyncio.sleep(_LONGEST_TURN_S))
        expiry.add_done_callback(lambda _: self._logins.release())
        try:
            yield
        finally:
            expiry.cancel()


class Host:
    """The connection and the device processes of one host.

    Attributes:
        unrecorded_bytes: The bytes that `connect` has sent, and that hosts.json does not have yet.
        device_directories: The `run.directory` of each script, as HOST:PATH.
        absence: The latest warning that the run has had to do without this host.
    """

    def __init__(self, setup: HostSetup, shared: SharedResources) -> None:
        self.plan = setup.plan
        self.name = setup.plan.destination.name
        self.unrecorded_bytes = 0
        self.device_directories: dict[int, str] = {}
        self.absence: Notice | None = None
        self._setup = setup
        self._shared = shared
        self._log = LogFile(_MAX_LOG_BYTES)
        self._directory: Path | None = None  # the output directory, once the server has set it up
        self._run_id = ""
        self._has_directory = asyncio.Event()
        self._setup_state = SetupState.PENDING
        self._setup_problem = ""
        self._connection: Connection | None = None
        self._route: Route | None = None  # set while the host is ready or running
        self._has_processes = False
        self._processes = HostProcesses(self.plan.processes)
        self._shown_count = 0

        if names := sorted(self.plan.files.by_name()):
            self._log.write(f"{_now()} this host gets these files:", *names)

    async def connect(self) -> None:
        """Log in, and prepare everything except the processes; raises HostError."""
        shared = self._shared
        await self._setup.pack_sources()
        async with shared.login_turn():
            connection = await Connection.open(self.plan.destination, shared.openssh, self._log)
            self._connection = connection
            platform = await connection.receive(messages.Platform, ssh_connection.SILENCE_S)
        try:
            await self._setup.complete(connection, platform)
        finally:
            self.unrecorded_bytes += connection.sent_bytes
            self._record(has_tunnel=False)
        on_tunnel = partial(self._record, has_tunnel=True)
        self._route = await shared.server_port.find_route(connection, on_tunnel)

    @property
    def status(self) -> HostStatus:
        processes = self._processes
        devices = set(self.plan.devices).difference(*processes.banned)
        exited = set(chain(*processes.finished, *processes.failures))
        return HostStatus(
            name=self.name,
            devices=sorted(devices),
            exited=exited,
            failures=dict(processes.failures),
            setup=self._setup_state,
            setup_problem=self._setup_problem,
        )

    @property
    def running_devices(self) -> list[int]:
        """The devices whose processes have been started on this connection, and have not exited."""
        if not self._has_processes:
            return []
        return list(chain(*self._processes.running))

    def describe(self) -> str:
        """The line that shows the user which devices run on this host."""
        line = f"{self.name}: {describe_devices(self.plan.devices)}"
        if self.plan.attackers:
            line += f" (attacker IDs: {format_ids(self.plan.attackers)})"
        count = self._setup.gpu_count
        if count is not None and "torch" in self.plan.modules:
            line += f", with {count or 'no'} {inflected('GPU', count or 1)}"
        if self._route is not None and self._route.is_tunnel:
            line += ", through an SSH tunnel"
        return line

    async def run(self) -> None:
        """Set up the host, and run its processes once `begin` allows it, until cancelled.

        An unexpected error, such as a full disk, costs only this host.
        """
        try:
            await self._run_and_reconnect()
        except Exception as error:
            logger.debug("failed", exc_info=True)
            reason = f"this machine has given it up: {describe_exception(error)}"
            if self._setup_state is SetupState.DONE:
                self._report_loss(reason)
            else:
                self._note_failed_setup(reason)
            await self.close()

    def begin(self, directory: Path, run_id: str) -> None:
        """Let the processes start. The server is listening, and has set up the output directory."""
        self._directory = directory
        self._owned = RunDirectory(directory)
        self._run_id = run_id
        self._log.save_in(log_path(directory, self.name))
        with suppress(OSError):  # the server reports a full disk
            self._record(has_tunnel=False)
        if self._setup_state is SetupState.FAILED:
            self._warn_of_absence(self._setup_problem)
        self._has_directory.set()

    async def close(self) -> None:
        """End the connection, which makes the agent stop its processes and delete its keys."""
        if self._connection is None:
            return
        grace_s = 0.0  # an agent that is still being set up cleans up after ssh has ended
        if self._has_processes:
            grace_s = _STOP_S
        elif self._route is not None:
            grace_s = _IDLE_STOP_S
        self._has_processes = False
        await self._connection.close(grace_s)
        self._connection = None

    def report_unfinished_setup(self) -> None:
        """At the end of the run, warn if the host is still in its first setup."""
        if self._setup_state is SetupState.PENDING:
            self._warn_of_absence("the run ended before its setup")

    def handle_failures(self, *, may_restart: bool) -> None:
        """Report the failed processes, and restart those that have restarts left."""
        for ids, failure in list(self._processes.failures.items()):
            delay_s = None
            if may_restart and self._has_processes:
                delay_s = self._processes.restart(ids)

            if delay_s is not None:
                self._log.write(f"{_now()} restarting {describe_devices(ids)}")
                self._start([ids], delay_s)
            self._shared.reports.add_failure(Origin(self.name, ids), failure, time.monotonic())

    async def _run_and_reconnect(self) -> None:
        retry_s = _FIRST_RETRY_S
        while self._processes.unfinished:
            route = await self._try_to_connect()
            if route is not None:
                await self._has_directory.wait()
                connected_at = time.monotonic()
                await self._run_until_lost(route)
                if time.monotonic() - connected_at > _LONGEST_RETRY_S:
                    retry_s = _FIRST_RETRY_S

            await self.close()
            await asyncio.sleep(retry_s)
            retry_s = min(2 * retry_s, _LONGEST_RETRY_S)

    async def _try_to_connect(self) -> Route | None:
        """Return the host's route to the server, or None if its setup fails."""
        try:
            await self.connect()
        except HostError as error:
            self._log.write(f"{_now()} cannot connect: {error}")
            self._note_failed_setup(str(error))
            return None

        is_late = self._directory is not None
        if is_late and self._may_show():
            print(f"{self.name} is ready; starting its devices", file=sys.stderr, flush=True)
        self._setup_state = SetupState.DONE
        return self._route

    def _note_failed_setup(self, reason: str) -> None:
        if self._setup_state is not SetupState.PENDING:
            return
        self._setup_state = SetupState.FAILED
        self._setup_problem = reason
        if self._directory is not None:  # otherwise `begin` or the run's error reports it
            self._warn_of_absence(self._setup_problem)

    async def _run_until_lost(self, route: Route) -> None:
        try:
            await self._run_processes(route)
        except HostError as error:
            # After devices have run, the last line of stderr is usually a part of their log.
            has_ended = isinstance(error, ConnectionEnded)
            self._report_loss("the connection has ended" if has_ended else str(error))
        self._route = None
        self._has_processes = False
        self._processes.failures.clear()  # the host may have been shutting down

    async def _run_processes(self, route: Route) -> None:
        """Start the unfinished processes, and note their exits until the connection ends."""
        assert self._connection is not None
        self._record(has_tunnel=route.is_tunnel)
        self._log.write(f"{_now()} starting {self.describe()}")

        self._start(self._processes.unfinished)
        self._has_processes = True

        for _ in range(_MAX_REPORTS_PER_PROCESS * len(self.plan.processes)):
            match await self._connection.receive(_REPORT, timeout_s=None):
                case messages.Copied() as copied:
                    self._note_directories(copied)
                case messages.Warned(process=index, code=code, text=text):
                    origin = Origin(self.name, self._running_process(index))
                    self._shared.reports.add_warning(origin, code, text, time.monotonic())
                case messages.Exited(process=index, failure=failure):
                    self._note_exit(self._running_process(index), failure)
        raise invalid_reply()

    def _start(self, processes: Sequence[Process], delay_s: float = 0.0) -> None:
        assert self._connection is not None
        assert self._route is not None
        indices = map(self.plan.processes.index, processes)
        requests = {index: self.plan.request(index, self._route.port) for index in indices}
        # Hosts may share a home directory, so the name includes the host's.
        run_name = re.sub(r"[^\w.-]", "-", f"{self._run_id[:RUN_ID_DIGITS]}-{self.name}")
        start = messages.Start(run_name=run_name, processes=requests, delay_s=delay_s)
        self._connection.send(start)

    def _running_process(self, index: int) -> Process:
        """The process that a report names; raises HostError unless it is running."""
        is_known = index in range(len(self.plan.processes))
        if not is_known or self.plan.processes[index] not in self._processes.running:
            raise invalid_reply()
        return self.plan.processes[index]

    def _note_directories(self, copied: messages.Copied) -> None:
        if self.device_directories or not self.plan.experiment.uses_scripts:
            return
        state = PurePosixPath(printable(copied.state, MAX_TEXT_LENGTH))
        for device in self.plan.devices:
            folder = device_directory(state, self._run_id, device)
            self.device_directories[device] = f"{self.name}:{folder}"

        path = f"{copied.directory}/{self.plan.script_folder}"
        line = f"{self.name}: the script's own output files stay in {quoted(path)}"
        self._log.write(f"{_now()} {line}")
        print(line, file=sys.stderr, flush=True)

    def _note_exit(self, ids: Process, failure: str | None) -> None:
        if failure is None:
            self._processes.finished.add(ids)
            return

        failure = printable(failure, MAX_TEXT_LENGTH)
        self._log.write(f"{_now()} {failure}")
        # Read the files, because the server's event about a ban may not have arrived yet.
        assert self._directory is not None
        bans = standing_bans(read_findings(self._directory))
        if {ban.device for ban in bans}.issuperset(ids):
            self._processes.banned.add(ids)
        elif self._is_finished_attacker(ids):
            log_late_attacker_failure(f"{self.name} reports {quoted(failure)}")
            self._processes.finished.add(ids)
        else:
            self._processes.failures[ids] = failure

    def _is_finished_attacker(self, ids: Process) -> bool:
        """Return True for an external attacker that has stayed until the end of the run."""
        is_external = isinstance(self.plan.experiment.attack, ExternalAttack)
        if not is_external or ids[0] not in self.plan.attackers:
            return False
        assert self._directory is not None
        summary = read_summary(self._directory)
        return summary is not None and summary.were_connected_at_end(ids)

    def _report_loss(self, reason: str) -> None:
        self._log.write(f"{_now()} lost the host: {reason}")
        if self._processes.unfinished:
            self._warn_of_absence(reason)

    def _warn_of_absence(self, reason: str) -> None:
        """Warn that the unfinished processes are not running.

        Warns:
            host-lost: A host could not be set up in time, or its SSH connection was lost.
                Fix: Check the host and its network. It joins the run when SSH works again.
        """
        ids = tuple(sorted(chain(*self._processes.unfinished)))
        problem = f"lost {self.name} with {describe_devices(ids)} ({reason})"
        text = f"{problem}; check the host and its network; {ABSENT_ATTACKERS}"
        self.absence = Notice("host-lost", text, devices=ids)
        if self._may_show():
            log_notice(logger, self.absence)

    def _record(self, *, has_tunnel: bool) -> None:
        if self._directory is not None and self._owned.is_ours():
            host = SshHost(self.name, list(self.plan.devices), has_tunnel)
            record_host(self._directory, host, self.unrecorded_bytes)
            self.unrecorded_bytes = 0

    def _may_show(self) -> bool:
        self._shown_count += 1
        return self._shown_count <= _MAX_SHOWN_MESSAGES


def _now() -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S")
