"""The processes engine: run the server and the devices as processes on this machine."""

import asyncio
import errno
import json
import logging
import os
import re
import shutil
import signal
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from comlad.config import require, write_ids
from comlad.errors import ComladError, ConfigError
from comlad.experiment import Command, Experiment, Prepared, code_directories, process_groups
from comlad.runs import made_no_step
from comlad_deploy.networks import Network
from comlad_server.audit_files import read_findings
from comlad_server.result_files import write_experiment_file
from comlad_server.side_process import process_environment

__all__ = ["ProcessError", "device_command", "process_count", "run_processes", "server_command"]

logger = logging.getLogger(__name__)

# How long a process may take to exit after SIGTERM before it is killed.
_GRACE_S = 10.0

# How long devices may take to exit after the server. One that failed in the last rounds may
# still be exiting then.
_LAST_EXIT_S = 3.0

# Replaced by the server's address in a device's command, once it is known.
_ADDRESS = "{address}"

Watch = Callable[[dict[str, Any]], None]
_Process = asyncio.subprocess.Process


class ProcessError(ComladError):
    """A server or device process failed; `status` is the exit status for the command."""

    def __init__(self, reason: str, status: int = 1) -> None:
        super().__init__(reason)
        self.status = status


async def run_processes(
    prepared: Prepared,
    directory: Path,
    per_process: int = 1,
    watch: Watch = lambda _: None,
    network: Network | None = None,
    *,
    server_options: Sequence[str] = ("--checkpoint-every", "0"),
    state: Path | None = None,
) -> dict[str, Any]:
    """Run an experiment, and return the contents of summary.json.

    All processes are ended when this coroutine ends or is cancelled; the server first writes its
    results so far.

    Args:
        directory: Where the server writes its results.
        per_process: Number of devices in a process.
        watch: Called with the server's events.
        network: One link for each of `process_count` device processes; None: loopback.
        server_options: Options of comlad-server.
        state: The directory in which devices with an optimizer keep their state; None: none.

    Raises:
        ConfigError: The program of `[attack] command` cannot be started.
        ProcessError: The server or a device process failed.
    """
    experiment = prepared.experiment
    devices = _device_commands(prepared, per_process, directory, state)
    cluster = _Cluster(network)
    try:
        # Not in `directory`: a server that refuses to start must leave that unchanged.
        with TemporaryDirectory(prefix="comlad-") as scratch:
            file = write_experiment_file(Path(scratch), experiment)
            watch(await cluster.start_server(file, directory, server_options))
        for index, device in enumerate(devices):
            await cluster.start_device(index, device)
        await cluster.follow(watch, experiment.rounds, directory / "summary.json")
    finally:
        await cluster.end()
    summary: dict[str, Any] = json.loads((directory / "summary.json").read_text("utf-8"))
    return summary


def process_count(experiment: Experiment, per_process: int = 1) -> int:
    """Number of device processes that `run_processes` starts.

    With `[attack] command` every Byzantine device is a process.
    """
    honest, byzantine = process_groups(experiment.devices, experiment.seed, per_process)
    is_command = isinstance(experiment.attack, Command)
    return len(honest) + (sum(map(len, byzantine)) if is_command else len(byzantine))


@dataclass(frozen=True, slots=True)
class _DeviceCommand:
    """The command line and environment of a device process; `ids` are its devices."""

    ids: tuple[int, ...]
    arguments: list[str]
    environment: dict[str, str] = field(default_factory=dict)

    @property
    def name(self) -> str:
        return f"device{'s' if len(self.ids) > 1 else ''} {write_ids(self.ids)}"


class _Cluster:
    """The processes of a run."""

    def __init__(self, network: Network | None) -> None:
        self._network = network
        self._server: _Process | None = None
        self._server_exit: asyncio.Task[str | None]
        self._port = ""
        self._devices: list[_Process] = []
        self._exits: list[asyncio.Task[str | None]] = []
        self._has_begun = False
        self._directory: Path  # the run's

    async def start_server(
        self, experiment: Path, directory: Path, server_options: Sequence[str]
    ) -> dict[str, Any]:
        """Start the server on a free port; returns its first event, with its address."""
        self._directory = directory
        command = server_command(experiment, directory, server_options)
        if self._network is None:
            command += ["--listen", "127.0.0.1:0"]
        else:
            # No other process is in these namespaces.
            command += ["--listen", "0.0.0.0:0", "--insecure", "--count-link"]
            command = self._network.on_server(command)
        self._server = await _start(command, asyncio.subprocess.PIPE)
        self._server_exit = asyncio.ensure_future(_failure("the server", self._server))
        event = await _next_event(self._server)
        if event is None:
            await self._check_server()
            raise ProcessError("the server exited before the run began")
        self._port = event["address"].rpartition(":")[2]
        return event

    async def start_device(self, index: int, device: _DeviceCommand) -> None:
        """Start a device process on the network's link `index`."""
        host = "127.0.0.1" if self._network is None else self._network.server_host(index)
        address = f"{host}:{self._port}"
        command = [address if word == _ADDRESS else word for word in device.arguments]
        if self._network is not None:
            command = self._network.on_device(index, command)
        try:
            # The server is on this machine, also for a program that is not ours.
            variables = {**device.environment, "COMLAD_SERVER": address, "no_grpc_proxy": host}
            process = await _start(command, asyncio.subprocess.DEVNULL, **variables)
        except OSError as error:
            if error.errno == errno.EMFILE:
                reason = f"{device.name} cannot be started: too many open files"
                raise ProcessError(f"{reason}; raise ulimit -n, or --per-process") from error
            raise ConfigError(f"[attack] command = {command!r}: cannot start ({error})") from error
        self._devices.append(process)
        self._exits.append(asyncio.ensure_future(self._device_failure(device, process)))

    async def follow(self, watch: Watch, rounds: int, summary: Path) -> None:
        """Pass the server's events to `watch` until the run is over.

        Raises:
            ProcessError: The server or a device process failed.
        """
        assert self._server is not None
        events = asyncio.ensure_future(self._pass_events(self._server, watch, rounds))
        failure = asyncio.ensure_future(self._first_failure())
        try:
            await asyncio.wait({events, failure}, return_when=asyncio.FIRST_COMPLETED)
            # The server writes the summary before it closes the streams, which can make devices
            # fail. So once there is a summary, only the server's exit status counts.
            if not events.done() and not summary.exists() and (reason := failure.result()):
                raise ProcessError(reason)
            await events
            if summary.exists() and made_no_step(json.loads(summary.read_text("utf-8"))):
                await self._server_exit  # with 1, but the results are complete
            else:
                await self._check_server()
            await asyncio.wait([failure], timeout=_LAST_EXIT_S)
            if failure.done() and (reason := failure.result()):
                raise ProcessError(reason)
        finally:
            events.cancel()
            failure.cancel()

    async def end(self) -> None:
        """End all processes, the server first so that it writes its results; if cancelled, now."""
        server = [] if self._server is None else [self._server]
        try:
            await _end(server)
            await _end(self._devices)
        except asyncio.CancelledError:
            await _end([*server, *self._devices], signal.SIGKILL)
            raise

    async def _check_server(self) -> None:
        """Wait until the server has exited; raise ProcessError if it failed."""
        assert self._server is not None
        if (reason := await self._server_exit) is not None:
            raise ProcessError(reason, max(self._server.returncode or 1, 1))

    async def _pass_events(self, server: _Process, watch: Watch, rounds: int) -> None:
        while (event := await _next_event(server)) is not None:
            match event:
                case {"event": "waiting", "devices": [first, *others]}:
                    count = 1 + len(others)
                    logger.warning("still waiting for %d devices, the first is %d", count, first)
                    continue
                case {"event": "started"}:
                    self._has_begun = True
                case {"event": "resumed", "round": round}:
                    self._has_begun = round >= rounds  # then it ends without another round
            watch(event)

    async def _first_failure(self) -> str | None:
        """Wait until a device process has failed; None if all exit without failure."""
        for process_exit in asyncio.as_completed(self._exits):
            if (reason := await process_exit) is not None:
                return reason
        return None

    async def _device_failure(self, device: _DeviceCommand, process: _Process) -> str | None:
        reason = await _failure(device.name, process)
        if reason is None and self._has_begun:
            return None
        # The server writes a finding before it ends the stream; its event may not be read yet.
        out = {finding.device for finding in read_findings(self._directory) if finding.out}
        if out.issuperset(device.ids):
            return None
        return reason or f"{device.name} exited before the run began"


async def _failure(name: str, process: _Process) -> str | None:
    """Wait until a process has exited; returns the reason if it failed.

    Copies its stderr, except for the last line of a process that failed: that is the reason.
    """
    last = ""
    async for line in _lines(process.stderr):
        if last:
            print(last, file=sys.stderr)
        last = line
    status = await process.wait()
    if status == 0:
        if last:
            print(last, file=sys.stderr)
        return None
    if status < 0:
        reason = f"killed by {signal.Signals(-status).name}"
    else:
        reason = re.sub("^comlad-[a-z]+: ", "", last) or f"exit status {status}"
    # An AttackError already names the device.
    return reason if re.match(r"device \d+ failed: ", reason) else f"{name} failed: {reason}"


async def _lines(stream: asyncio.StreamReader | None) -> AsyncIterator[str]:
    assert stream is not None
    while True:
        try:
            line = await stream.readline()
        except ValueError:  # longer than the stream's buffer
            continue
        if not line:
            return
        if text := line.decode(errors="replace").rstrip():
            yield text


def _device_commands(
    prepared: Prepared, per_process: int, directory: Path, state: Path | None
) -> list[_DeviceCommand]:
    experiment = prepared.experiment
    require(per_process >= 1, "--per-process", per_process, "must be at least 1")
    honest, byzantine = process_groups(experiment.devices, experiment.seed, per_process)
    options = _code_options(experiment)
    if experiment.local.optimizer is not None:
        options += ["--state", str(state or "none")]
    prepared.check_device_data()
    if prepared.device_data:
        options += ["--data", prepared.device_source]
    honest_options = [*options, "--report"] if prepared.reporting else options
    if experiment.privacy is not None:
        honest_options = [*honest_options, "--simulate-privacy"]
    commands = [
        _DeviceCommand(ids, _device_program("comlad_device", ids, honest_options)) for ids in honest
    ]
    if isinstance(attack := experiment.attack, Command):
        if shutil.which(attack.command[0]) is None:
            command = list(attack.command)
            raise ConfigError(f"[attack] command = {command!r}: must be an executable program")
        return commands + [
            _DeviceCommand((device,), list(attack.command), {"COMLAD_DEVICE": str(device)})
            for ids in byzantine
            for device in ids
        ]
    attack_options = [*options, "--experiment", str(directory / "experiment.toml")]
    for ids in byzantine:
        program = _device_program("comlad_device.byzantine", ids, attack_options)
        commands.append(_DeviceCommand(ids, program))
    return commands


def server_command(experiment: Path, out: Path, options: Sequence[str]) -> list[str]:
    """The command line of a server that prints its events as JSON, and exits after the run."""
    files = "--experiment", str(experiment), "--out", str(out)
    return _program("comlad_server", "--json", "--stay=0", *files, *options)


def device_command(module: str, address: str, options: Sequence[str]) -> list[str]:
    """The command line of comlad_device or comlad_device.byzantine, for a server at HOST:PORT."""
    return _program(module, "--server", address, *options)


def _device_program(module: str, ids: tuple[int, ...], options: list[str]) -> list[str]:
    return device_command(module, _ADDRESS, ["--device", write_ids(ids), "--insecure", *options])


def _code_options(experiment: Experiment) -> list[str]:
    """--code options for the directories of the experiment's Python files and models."""
    directories = map(str, code_directories(experiment))
    return [word for directory in directories for word in ("--code", directory)]


def _program(module: str, *options: str) -> list[str]:
    """The command line of a program of comlad."""
    # -P: import plug-ins as this process does, and not from the current directory.
    level = "debug" if logger.isEnabledFor(logging.DEBUG) else "error"
    return [sys.executable, "-P", "-m", module, "--log-level", level, *options]


async def _start(command: Sequence[str], stdout: int, **variables: str) -> _Process:
    return await asyncio.create_subprocess_exec(
        *command,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=stdout,
        stderr=asyncio.subprocess.PIPE,
        env=process_environment() | variables,
        start_new_session=True,  # Ctrl-C reaches only this process, which ends the others
    )


async def _next_event(server: _Process) -> dict[str, Any] | None:
    """The server's next event; None if its stdout is closed."""
    assert server.stdout is not None
    line = await server.stdout.readline()
    event: dict[str, Any] | None = json.loads(line) if line else None
    return event


async def _end(processes: list[_Process], first: signal.Signals = signal.SIGTERM) -> None:
    """End processes and their children by a signal, and after `_GRACE_S` by SIGKILL."""
    running = {
        asyncio.ensure_future(process.wait()): process
        for process in processes
        if process.returncode is None
    }
    for process in running.values():
        _signal(process, first)
    if running:
        _, late = await asyncio.wait(running, timeout=_GRACE_S)
        for wait in late:
            _signal(running[wait], signal.SIGKILL)
        await asyncio.wait(running)


def _signal(process: _Process, number: signal.Signals) -> None:
    with suppress(ProcessLookupError):  # each process leads a process group
        os.killpg(process.pid, number)
