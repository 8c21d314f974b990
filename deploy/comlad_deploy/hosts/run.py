"""The course of a run on hosts: set up the hosts, and start the server once enough are ready."""

import asyncio
import logging
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from dataclasses import dataclass
from pathlib import Path

from comlad.config.checks import require_packages
from comlad.errors import ConfigError, log_notice, log_notices
from comlad.experiment.experiment import Experiment
from comlad.system.portability import require_posix
from comlad.system.watchdog import watchdog
from comlad_deploy.fork_server import ForkServer
from comlad_deploy.hosts import supervision as supervision_module
from comlad_deploy.hosts.authority import RunAuthority
from comlad_deploy.hosts.bundles import Packer
from comlad_deploy.hosts.destination import Destination
from comlad_deploy.hosts.host import Host, SharedResources
from comlad_deploy.hosts.log import LogFile
from comlad_deploy.hosts.openssh import OpenSsh
from comlad_deploy.hosts.plan import DeviceOptions, place_devices, plan_hosts, tolerance_warning
from comlad_deploy.hosts.reports import FAILURE_FIX, HostReports
from comlad_deploy.hosts.route import ServerPort
from comlad_deploy.hosts.setup import HostSetup
from comlad_deploy.hosts.supervision import DeviceExitWait, HostStatus, SetupState, Supervision
from comlad_deploy.local import libraries_of
from comlad_deploy.scripts import unfinished_script_notice
from comlad_deploy.server_process import ProcessError, ServerProcess
from comlad_server.records.events.base import Event, Observer
from comlad_server.records.reader import read_summary
from comlad_server.records.summary import Summary
from comlad_server.records.unrecorded import read_hosts
from comlad_server.setup.prepared import PreparedRun
from comlad_server.storage.result_files import log_path, write_summary
from comlad_server.storage.run_file import read_run_file

logger = logging.getLogger(__name__)

# The path of a Unix socket has at most 104 bytes, and ssh needs some of them itself.
_MAX_TEMPORARY_PATH_LENGTH = 50
_POLL_S = 0.1


@dataclass(frozen=True, slots=True)
class _Cluster:
    """The hosts of a run, and the resources of its server."""

    hosts: list[Host]
    shared: SharedResources
    server_keys: Path
    marking: dict[str, str]  # the environment variables that mark a process for the watchdog
    fork_server: ForkServer | None
    tasks: dict[Host, asyncio.Task[None]]  # each runs `Host.run`

    @property
    def statuses(self) -> list[HostStatus]:
        return [host.status for host in self.hosts]

    def handle_failures(self, *, may_restart: bool) -> None:
        for host in self.hosts:
            host.handle_failures(may_restart=may_restart)

    def cancel(self, hosts: Sequence[Host]) -> None:
        """Stop setting up and following these hosts. Their processes continue until `close`."""
        for host in hosts:
            self.tasks[host].cancel()

    async def close(self) -> None:
        """Disconnect all hosts at the same time."""
        self.cancel(self.hosts)
        await asyncio.gather(*self.tasks.values(), return_exceptions=True)
        async with asyncio.TaskGroup() as group:
            for host in self.hosts:
                group.create_task(host.close())


async def run_on_hosts(
    prepared: PreparedRun,
    directory: Path,
    hosts: Sequence[str],
    watch: Observer = lambda _: None,
    *,
    per_process: int = 1,
    saves_states: bool = False,
    server_options: Sequence[str] = ("--checkpoint-every", "0"),
    is_resumed: bool = False,
    strict: bool = False,
) -> Summary:
    """Run an experiment with its devices on SSH hosts, and return the contents of summary.json.

    No process stays on any host when this coroutine returns or is cancelled.

    Args:
        prepared: The run.
        directory: The output directory. The logs of the server and the hosts are in its logs/.
        hosts: The result of `parse_hosts`.
        watch: Called with each server event.
        per_process: The largest number of devices that one process runs.
        saves_states: Whether devices save their states on their hosts, so that they can restart.
        server_options: Additional options of comlad-server.
        is_resumed: Whether the server continues from a checkpoint.
        strict: Whether the run is part of a comparison. It then sends the dataset anew, and leaves
            showing the placement to `check_hosts`.

    Raises:
        ConfigError: The experiment cannot run on hosts, or too few hosts are usable. Nothing is
            written.
        ProcessError: The server failed, or the devices could not start or continue.
    """
    experiment = prepared.experiment
    options = DeviceOptions(per_process, saves_states, caches_datasets=not strict)
    supervision = Supervision(experiment.devices, is_resumed=is_resumed)

    def observe(event: Event) -> None:
        supervision.observe(event, time.monotonic())
        watch(event)

    async with _new_cluster(prepared, hosts, options, directory) as cluster:
        async with cluster.shared.server_port.standing_in():
            await _set_up_enough_hosts(cluster, supervision)
        if not strict:
            _show_placement(experiment, cluster.hosts)
        server = ServerProcess(experiment, directory, observe)
        async with _running(server, experiment, cluster, server_options):
            await _follow(server, cluster, supervision)
            cluster.cancel([host for host in cluster.hosts if not host.running_devices])
            if await server.wait():
                await _wait_for_devices(experiment, server.summary(), cluster.hosts)
            for host in cluster.hosts:
                host.report_unfinished_setup()
    return server.summary()


async def check_hosts(prepared: PreparedRun, hosts: Sequence[str]) -> int:
    """Install the software on the hosts, check them, and show which devices will run where.

    If the run could start without a slow host, the run itself finishes that host's setup.

    Returns:
        The number of bytes that were sent to all hosts together.

    Raises:
        ConfigError: The experiment cannot run on hosts, or too few hosts are usable.
    """
    async with _new_cluster(prepared, hosts, DeviceOptions(), directory=None) as cluster:
        async with cluster.shared.server_port.standing_in():
            await _set_up_enough_hosts(cluster, Supervision(prepared.experiment.devices))
            await _wait_for_pending_hosts(cluster)
        _show_placement(prepared.experiment, cluster.hosts)
    return sum(host.unrecorded_bytes for host in cluster.hosts)


def has_same_placement(experiment: Experiment, hosts: Sequence[str], directory: Path) -> bool:
    """Return True if each device has run on the same host in the run that is in `directory`."""
    earlier = {host.name: set(host.devices) for host in read_hosts(directory)}
    return all(
        earlier.get(Destination.parse(host).name, set()).issuperset(devices)
        for host, devices in place_devices(experiment, hosts).items()
    )


@asynccontextmanager
async def _new_cluster(
    prepared: PreparedRun, entries: Sequence[str], options: DeviceOptions, directory: Path | None
) -> AsyncIterator[_Cluster]:
    """Plan the run, and begin the setup of its hosts. Disconnect them after the block.

    `directory` is the output directory, or None if the hosts are only checked.
    """
    require_posix("--hosts", "use WSL, or invite the hosts with comlad keys --invite")
    require_packages("--hosts", "uv", key="--hosts")
    plans = plan_hosts(prepared, entries, options)

    async with AsyncExitStack() as stack:
        scratch = Path(stack.enter_context(_private_directory()))
        marking = stack.enter_context(watchdog(scratch=str(scratch)))
        fork_server = None
        if directory is not None:  # the server's imports then overlap with the logins
            fork_server = stack.enter_context(closing(ForkServer(marking)))
            fork_server.warm_up(libraries_of(prepared.experiment))

        authority = RunAuthority(scratch / "server")
        packer = Packer()
        reports = HostReports(logs=_logs_in(directory or scratch))
        shared = SharedResources(OpenSsh(scratch, marking), ServerPort(), reports)
        hosts = [Host(HostSetup(plan, packer, authority), shared) for plan in plans]
        tasks = {host: asyncio.create_task(host.run()) for host in hosts}
        cluster = _Cluster(hosts, shared, authority.server_keys, marking, fork_server, tasks)
        stack.push_async_callback(cluster.close)
        yield cluster


async def _set_up_enough_hosts(cluster: _Cluster, supervision: Supervision) -> None:
    """Return once the server may start.

    Raises:
        ConfigError: Too many hosts are unusable; the error gives the reason for each.
    """
    while not supervision.may_start_server(cluster.statuses, time.monotonic()):
        if problems := supervision.start_problems(cluster.statuses, time.monotonic()):
            heading = f"cannot use {len(problems)} of {len(cluster.hosts)} hosts"
            fix = "fix the problems of these hosts, or remove them from --hosts"
            message = _with_reasons(heading, problems, fix)
            raise ConfigError(message, key="--hosts", code="unavailable")
        await asyncio.sleep(_POLL_S)


async def _wait_for_pending_hosts(cluster: _Cluster) -> None:
    """Let the remaining setups finish, for a limited time."""
    with suppress(TimeoutError):
        async with asyncio.timeout(supervision_module.SETUP_WINDOW_S):
            while any(host.setup is SetupState.PENDING for host in cluster.statuses):
                await asyncio.sleep(_POLL_S)


@asynccontextmanager
async def _running(
    server: ServerProcess, experiment: Experiment, cluster: _Cluster, options: Sequence[str]
) -> AsyncIterator[None]:
    """Start the server, and let the hosts start their devices. Afterward, stop the server."""
    log = LogFile()
    log_level = "debug" if logger.isEnabledFor(logging.DEBUG) else "info"
    options = [*options, f"--listen={cluster.shared.server_port.address}"]
    options += [f"--keys={cluster.server_keys}", f"--log-level={log_level}"]
    try:
        await server.start(
            options,
            variables=cluster.marking,
            fork_server=cluster.fork_server,
            log=log.write,
        )
        log.save_in(log_path(server.directory, host=None))
        cluster.shared.server_port.note_server()
        run = read_run_file(server.directory, experiment)
        assert run is not None  # the server writes it before it listens
        for host in cluster.hosts:
            host.begin(server.directory, run.id)
        yield
    finally:
        cluster.cancel(cluster.hosts)
        await server.stop()
        if server.has_started:  # otherwise the run's error shows the failures
            cluster.handle_failures(may_restart=False)
        log_notices(logger, cluster.shared.reports.take_remaining())
        if server.owned.is_ours():
            _complete_summary(cluster, server.directory)


def _complete_summary(cluster: _Cluster, directory: Path) -> None:
    """Add the warnings about the hosts, and the folders of their scripts."""
    cluster.handle_failures(may_restart=False)
    warnings = [host.absence for host in cluster.hosts if host.absence is not None]
    warnings += cluster.shared.reports.notices
    folders: dict[int, str] = {}
    for host in cluster.hosts:
        folders |= host.device_directories
    summary = read_summary(directory)
    if summary is not None and (warnings or folders):
        write_summary(directory, summary.with_warnings(warnings).with_device_directories(folders))


async def _follow(server: ServerProcess, cluster: _Cluster, supervision: Supervision) -> None:
    """Pass on the server's events until it exits; raises ProcessError if it waits in vain."""
    events = asyncio.create_task(server.pass_events())
    try:
        while not events.done():
            await asyncio.wait([events], timeout=_POLL_S)
            server.owned.checked()  # the summary there may be that of a different run
            log_notices(logger, cluster.shared.reports.take_due(time.monotonic()))
            if not server.has_started:
                _check_start(server.directory, cluster, supervision)
                continue
            if not any(host.failures for host in cluster.statuses):
                continue

            summary = read_summary(server.directory)
            has_rounds_left = summary is None
            cluster.handle_failures(may_restart=has_rounds_left)
            problems = supervision.hopeless_wait(cluster.statuses, has_rounds_left=has_rounds_left)
            if not problems:
                continue
            if summary is None:
                raise _too_few_devices(problems, server.directory)
            if summary.provisional:
                server.terminate()  # only ends the server's wait for the final model
            await events
        events.result()
    finally:
        events.cancel()


def _check_start(directory: Path, cluster: _Cluster, supervision: Supervision) -> None:
    """Raise ProcessError if the first round cannot open."""
    if problems := supervision.start_problems(cluster.statuses, time.monotonic()):
        heading = f"cannot start the devices on all hosts (see {_logs_in(directory)})"
        raise ProcessError(_with_reasons(heading, problems, FAILURE_FIX))


def _too_few_devices(problems: Mapping[str, str], directory: Path) -> ProcessError:
    heading = f"too few devices remain, even after restarts (see {_logs_in(directory)})"
    fix = "fix the cause, and repeat the command; add --resume to continue a comlad run"
    return ProcessError(_with_reasons(heading, problems, fix))


async def _wait_for_devices(
    experiment: Experiment, summary: Summary, hosts: Sequence[Host]
) -> None:
    """Let the processes exit by themselves, for a limited time."""
    saving: set[int] = set()
    if experiment.uses_scripts and summary.final_model is not None:
        saving.update(summary.final_model.received)

    wait = DeviceExitWait(experiment.devices, time.monotonic())
    while True:
        running = {device for host in hosts for device in host.running_devices}
        if wait.is_over(running, saving, time.monotonic()):
            break
        await asyncio.sleep(_POLL_S)

    if experiment.uses_scripts and running:
        log_notice(logger, unfinished_script_notice(tuple(sorted(running))))


def _show_placement(experiment: Experiment, hosts: Sequence[Host]) -> None:
    for host in hosts:
        print(host.describe(), file=sys.stderr, flush=True)
    if warning := tolerance_warning(experiment, [host.plan for host in hosts]):
        log_notice(logger, warning)


def _logs_in(directory: Path) -> Path:
    return log_path(directory, host=None).parent


def _private_directory() -> tempfile.TemporaryDirectory[str]:
    is_short = len(tempfile.gettempdir()) <= _MAX_TEMPORARY_PATH_LENGTH
    return tempfile.TemporaryDirectory(prefix="comlad-", dir=None if is_short else "/tmp")


def _with_reasons(heading: str, problems: Mapping[str, str], fix: str) -> str:
    lines = [f"  {name}: {reason}" for name, reason in problems.items()]
    return "\n".join([f"{heading}:", *lines, fix])
