"""The course of a run on hosts: prepare all hosts, start the server, and start the devices."""

import asyncio
import logging
import secrets
import shutil
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Coroutine, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from comlad.config import require_packages
from comlad.errors import ConfigError, Notice, log_notice
from comlad.experiment import Experiment
from comlad.system.portability import require_posix
from comlad.system.watchdog import watchdog
from comlad_deploy.fork_server import ForkServer, libraries_of
from comlad_deploy.hosts._authority import RunAuthority
from comlad_deploy.hosts._bundles import Packer
from comlad_deploy.hosts._connection import HostError
from comlad_deploy.hosts._destination import Destination
from comlad_deploy.hosts._host import Host
from comlad_deploy.hosts._log import LogFile
from comlad_deploy.hosts._plan import DeviceOptions, place_devices, plan_hosts, tolerance_warning
from comlad_deploy.hosts._route import ServerPort
from comlad_deploy.hosts._setup import HostSetup
from comlad_deploy.hosts._supervision import FinalWait, HostStatus, Supervision
from comlad_deploy.launch import describe_devices
from comlad_deploy.server_process import ProcessError, ServerProcess, Watch
from comlad_server.records import Summary, read_summary
from comlad_server.setup import PreparedRun
from comlad_server.storage.result_files import log_path, read_hosts, write_summary

logger = logging.getLogger(__name__)

# By default, an sshd starts to refuse connections at ten unfinished logins, as on a jump host.
_SIMULTANEOUS_LOGINS = 8
# The path of a Unix socket has at most 104 bytes, and ssh needs some of them itself.
_MAX_TEMPORARY_PATH_LENGTH = 50
_POLL_S = 0.1


@dataclass(frozen=True, slots=True)
class _Cluster:
    """The connected hosts of a run, and the settings of the server that they expect."""

    hosts: list[Host]
    server_options: list[str]
    marking: dict[str, str]  # the environment variables that mark a process for the watchdog
    fork_server: ForkServer | None

    @property
    def statuses(self) -> list[HostStatus]:
        return [HostStatus(host.name, host.plan.devices, host.exits) for host in self.hosts]


async def run_on_hosts(
    prepared: PreparedRun,
    directory: Path,
    hosts: Sequence[str],
    watch: Watch = lambda _: None,
    *,
    per_process: int = 1,
    reports: bool = False,
    saves_states: bool = False,
    server_options: Sequence[str] = ("--checkpoint-every", "0"),
    strict: bool = False,
) -> Summary:
    """Run an experiment with its devices on SSH hosts, and return the contents of summary.json.

    No process stays on any host when this coroutine returns or is cancelled.

    Args:
        prepared: The run. Its `device_source` is a path on the hosts.
        directory: The output directory. The logs of the server and the hosts are in its logs/.
        hosts: The result of `parse_hosts`.
        watch: Called with each server event.
        per_process: The largest number of devices that one process runs.
        reports: Whether honest devices hold out a part of their data, and report metrics on it.
        saves_states: Whether devices save their states on their hosts, so that they can restart.
        server_options: Additional options of comlad-server.
        strict: Whether the run is part of a comparison. It then sends the dataset anew, and leaves
            showing the placement to `check_hosts`.

    Raises:
        ConfigError: The experiment cannot run on hosts, or a host is unusable. Nothing is written.
        ProcessError: The server failed, or the devices could not start or continue. With `strict`,
            it is also raised after a run that has lost a host, or the replies of a failed process.
    """
    experiment = prepared.experiment
    options = DeviceOptions(per_process, reports, saves_states, caches_datasets=not strict)
    supervision = Supervision(experiment.devices)

    def observe(event: dict[str, Any]) -> None:
        supervision.observe(event, time.monotonic())
        watch(event)

    async with _connected(prepared, hosts, options, forks_server=True) as cluster:
        if not strict:
            _show_placement(experiment, cluster.hosts)
        server = ServerProcess(experiment, directory, observe)
        async with _running(server, cluster, server_options):
            await _follow(server, cluster, supervision)
            if await server.wait():
                await _wait_for_devices(experiment, server.summary(), cluster.hosts)
        for host in cluster.hosts:
            host.report_failures(directory)

    warnings = [warning for host in cluster.hosts for warning in host.warnings.values()]
    summary = server.summary()
    if warnings:
        summary = summary.with_warnings(warnings)
        write_summary(directory, summary)
    # An outage distorts the times, even if the host has returned before it missed a round.
    distortions = [each for each in warnings if each.code == "host-lost" or summary.faults.missing]
    if strict and distortions:
        raise ProcessError(f"the run cannot be compared with others: {distortions[0].text}")
    return summary


async def check_hosts(prepared: PreparedRun, hosts: Sequence[str], per_process: int = 1) -> None:
    """Install the software on the hosts, check them, and show which devices will run where.

    Raises:
        ConfigError: The experiment cannot run on hosts, or a host is unusable.
    """
    options = DeviceOptions(per_process)
    async with _connected(prepared, hosts, options, forks_server=False) as cluster:
        _show_placement(prepared.experiment, cluster.hosts)


def has_same_placement(experiment: Experiment, hosts: Sequence[str], directory: Path) -> bool:
    """Return True if each device has run on the same host in the run that is in `directory`."""
    earlier = {host.name: set(host.devices) for host in read_hosts(directory)}
    for host, devices in place_devices(experiment, hosts).items():
        if not earlier.get(Destination.parse(host).name, set()).issuperset(devices):
            return False
    return True


@asynccontextmanager
async def _connected(
    prepared: PreparedRun, entries: Sequence[str], options: DeviceOptions, *, forks_server: bool
) -> AsyncIterator[_Cluster]:
    """Prepare all hosts up to the start of their processes, and disconnect after the block."""
    _check_this_machine()
    plans = plan_hosts(prepared, entries, options)

    async with AsyncExitStack() as stack:
        scratch = Path(stack.enter_context(_private_directory()))
        marking = stack.enter_context(watchdog(scratch=str(scratch)))
        fork_server = None
        if forks_server:  # the server's imports then overlap with the logins
            fork_server = stack.enter_context(closing(ForkServer(marking)))
            fork_server.warm_up(libraries_of(prepared.experiment))

        authority = RunAuthority(scratch / "server")
        packer = Packer()
        logins = asyncio.Semaphore(_SIMULTANEOUS_LOGINS)
        port = ServerPort()
        hosts = []
        for index, plan in enumerate(plans):
            marker = f"COMLAD_HOST_{secrets.token_hex(8)}"
            setup = HostSetup(plan, packer, authority, server_port=port, marker=marker)
            hosts.append(Host(setup, scratch / f"ssh-{index}", marking, logins))

        stack.push_async_callback(_close_all, hosts)
        async with port.standing_in():
            await _connect_all(hosts)
        server_options = [f"--listen={port.address}", f"--keys={authority.server_keys}"]
        yield _Cluster(hosts, server_options, marking, fork_server)


async def _connect_all(hosts: Sequence[Host]) -> None:
    """Raise one ConfigError with the reason for each unusable host."""
    problems = {}

    async def connect(host: Host) -> None:
        try:
            await host.connect()
        except HostError as error:
            problems[host.name] = str(error)

    await _gather([connect(host) for host in hosts])
    if problems:
        in_order = {host.name: problems[host.name] for host in hosts if host.name in problems}
        heading = f"cannot use {len(problems)} of {len(hosts)} hosts"
        raise ConfigError(_with_reasons(heading, in_order), key="--hosts", code="unavailable")


async def _close_all(hosts: Sequence[Host]) -> None:
    await _gather([host.close() for host in hosts])


async def _gather(steps: Sequence[Coroutine[Any, Any, None]]) -> None:
    """Run steps concurrently. If one raises an exception, cancel the others and pass it on."""
    try:
        async with asyncio.TaskGroup() as group:
            for step in steps:
                group.create_task(step)
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


@asynccontextmanager
async def _running(
    server: ServerProcess, cluster: _Cluster, options: Sequence[str]
) -> AsyncIterator[None]:
    """Start the server and then the devices. Afterward, stop the server."""
    log = LogFile()
    log_level = "debug" if logger.isEnabledFor(logging.DEBUG) else "info"
    followers: list[asyncio.Task[None]] = []
    try:
        await server.start(
            [*options, *cluster.server_options, f"--log-level={log_level}"],
            variables=cluster.marking,
            fork_server=cluster.fork_server,
            log=log.write,
        )
        log.save_in(log_path(server.directory, host=None))
        followers = [asyncio.create_task(host.run(server.directory)) for host in cluster.hosts]
        yield
    finally:
        for follower in followers:
            follower.cancel()
        await server.stop()
        for result in await asyncio.gather(*followers, return_exceptions=True):
            if isinstance(result, Exception):
                raise result


async def _follow(server: ServerProcess, cluster: _Cluster, supervision: Supervision) -> None:
    """Pass on the server's events until it exits; raises ProcessError if it waits in vain."""
    events = asyncio.create_task(server.pass_events())
    logs = log_path(server.directory, host=None).parent
    try:
        while not events.done():
            await asyncio.wait([events], timeout=_POLL_S)
            if not server.has_started:
                if problems := supervision.start_problems(cluster.statuses, time.monotonic()):
                    heading = f"cannot start the devices on all hosts (see {logs})"
                    raise ProcessError(_with_reasons(heading, problems))
                continue

            for host in cluster.hosts:
                host.report_failures(server.directory)
            if problems := supervision.hopeless_wait(cluster.statuses):
                summary = read_summary(server.directory)
                if summary is None:
                    heading = f"too few devices remain; fix them, and pass --resume (see {logs})"
                    raise ProcessError(_with_reasons(heading, problems))
                if summary.provisional:
                    server.terminate()  # only ends the server's wait for the final model
                await events
        events.result()
    finally:
        events.cancel()


async def _wait_for_devices(
    experiment: Experiment, summary: Summary, hosts: Sequence[Host]
) -> None:
    """Let the processes exit by themselves, for a limited time."""
    saving: set[int] = set()
    if experiment.uses_scripts and summary.final_model is not None:
        saving.update(summary.final_model.received)

    wait = FinalWait(experiment.devices, time.monotonic())
    while True:
        running = {device for host in hosts for device in host.running_devices}
        if wait.is_over(running, saving, time.monotonic()):
            break
        await asyncio.sleep(_POLL_S)

    if experiment.uses_scripts and running:
        ids = tuple(sorted(running))
        fix = "if scripts need more time after the last round, set devices.final_wait_s"
        text = f"stopping the unfinished script of {describe_devices(ids)}; {fix}"
        log_notice(logger, Notice("unfinished-script-stopped", text, devices=ids))


def _show_placement(experiment: Experiment, hosts: Sequence[Host]) -> None:
    for host in hosts:
        print(host.describe(), file=sys.stderr, flush=True)
    if warning := tolerance_warning(experiment, [host.plan for host in hosts]):
        log_notice(logger, warning)


def _check_this_machine() -> None:
    require_posix("--hosts", "use WSL, or invite the hosts with comlad keys --invite")
    require_packages("--hosts", "uv", key="--hosts")
    if shutil.which("ssh") is None:
        message = "--hosts requires OpenSSH; install the package openssh-client"
        raise ConfigError(message, key="--hosts", code="not-installed")


def _private_directory() -> tempfile.TemporaryDirectory[str]:
    is_short = len(tempfile.gettempdir()) <= _MAX_TEMPORARY_PATH_LENGTH
    return tempfile.TemporaryDirectory(prefix="comlad-", dir=None if is_short else "/tmp")


def _with_reasons(heading: str, problems: Mapping[str, str]) -> str:
    lines = [f"  {name}: {reason}" for name, reason in problems.items()]
    return "\n".join([f"{heading}:", *lines])
