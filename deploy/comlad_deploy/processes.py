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
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from comlad.config import require, write_ids
from comlad.engine import Devices, process_groups
from comlad.errors import ComladError, ConfigError
from comlad.experiment import Experiment, ExternalAttack, Prepared, code_directories
from comlad.process.portability import require_posix
from comlad.runs import RunReader, made_no_step
from comlad_deploy.emulation import Emulator, emulate, summarize
from comlad_deploy.files import write_file
from comlad_deploy.scripts import ScriptFailures, script_environment
from comlad_device import ATTACK_FAILED, SCRIPT_FAILED
from comlad_server.audit_files import read_findings
from comlad_server.result_files import write_experiment_file
from comlad_server.side_process import process_environment

logger = logging.getLogger(__name__)

_GRACE_S = 10.0  # between SIGTERM and SIGKILL
# How long to wait for the devices after the server has exited, in case one failed near the end.
_LAST_EXIT_S = 3.0
_PROGRESS_LINE = re.compile(r"\S+ \S+ (DEBUG|INFO|WARNING) ")
_STDERR = 2  # where scripts print, because standard output is reserved for the results

Watch = Callable[[dict[str, Any]], None]
_Process = asyncio.subprocess.Process
_Groups = tuple[tuple[int, ...], ...]


class ProcessError(ComladError):
    """A server or device process failed; `status` is the exit status to pass on."""

    def __init__(self, reason: str, status: int = 1) -> None:
        super().__init__(reason)
        self.status = status


async def run_processes(
    prepared: Prepared,
    directory: Path,
    per_process: int = 1,
    watch: Watch = lambda _: None,
    network: Emulator | None = None,
    *,
    server_options: Sequence[str] = ("--checkpoint-every", "0"),
    state: Path | None = None,
    keys: Path | None = None,
    strict: bool = False,
) -> dict[str, Any]:
    """Run an experiment, and return the contents of summary.json.

    All processes are stopped when this coroutine returns or is cancelled. The server first writes
    its results so far.

    Args:
        watch: Called with each server event.
        network: Provides a link for each of the device processes (default: the links of the
            experiment's [network] table, or loopback if it has none).
        state: The directory in which devices save their optimizer state (default: not saved).
        keys: The directory of `comlad keys`; enables mutual TLS.
        strict: As for `ScriptFailures`.
    """
    check_platform()
    experiment = prepared.experiment
    devices = _device_commands(prepared, per_process, directory, state, keys)
    ids = [device.ids for device in devices]
    with ExitStack() as stack:
        if network is None and experiment.network is not None:
            network = stack.enter_context(emulate(experiment.network, ids, experiment.seed))
        cluster = _Cluster(directory, watch, network, keys, ScriptFailures(experiment, strict))
        try:
            # If the server refuses to start, `directory` must remain unchanged.
            with TemporaryDirectory(prefix="comlad-") as scratch:
                file = write_experiment_file(Path(scratch), experiment)
                port = await cluster.start_server(file, server_options)
            for index, device in enumerate(devices):
                await cluster.start_device(index, device, port)
            await cluster.follow(experiment.rounds)
        finally:
            await cluster.end()
        summary = _read_summary(directory)
        if network is not None:
            records = islice(RunReader(directory).read(), cluster.first_round, None)
            summary |= summarize(network.measure(), ids, summary, records)
            write_file(directory / "summary.json", json.dumps(summary, indent=2) + "\n")
    return summary


def check_platform() -> None:
    """Raise ConfigError unless `run_processes` can stop its processes without losing results."""
    require_posix('the engine "processes"', 'use the engine "inprocess" (--engine inprocess)')


def device_processes(experiment: Experiment, per_process: int = 1) -> tuple[_Groups, _Groups]:
    """The device IDs of each honest process, and of each Byzantine process."""
    honest, byzantine = process_groups(experiment.devices, experiment.seed, per_process)
    if isinstance(experiment.attack, ExternalAttack):
        byzantine = tuple((device,) for ids in byzantine for device in ids)
    if experiment.network is None:
        return honest, byzantine
    return experiment.network.split(honest), experiment.network.split(byzantine)


@dataclass(frozen=True, eq=False)
class _DeviceCommand:
    """A device process to start. `program` is empty for an external `[attack] command`."""

    ids: tuple[int, ...]
    arguments: list[str]
    program: str = ""
    script: Devices | None = None  # the table with the command, if the process runs a script

    @property
    def name(self) -> str:
        return _name(self.ids)


@dataclass
class _Cluster:
    """The processes of a run."""

    _directory: Path
    _watch: Watch
    _network: Emulator | None
    _keys: Path | None
    _failures: ScriptFailures
    first_round: int = 0
    _has_started: bool = False
    _processes: list[_Process] = field(default_factory=list)  # the server, then the devices
    _exits: dict[_DeviceCommand, asyncio.Task[str | None]] = field(default_factory=dict)

    async def start_server(self, experiment: Path, options: Sequence[str]) -> str:
        """Start the server on a free port, and return the port."""
        command = server_command(experiment, self._directory, options)
        if self._keys or self._network:
            command += _security(self._keys)
        if self._network is None:
            command += ["--listen", "127.0.0.1:0"]
        else:
            # The namespaces are private, so all link traffic is ours.
            command += ["--listen", "0.0.0.0:0", "--count-link"]
            command = self._network.on_server(command)
        self._processes.append(server := await _start(command, asyncio.subprocess.PIPE))
        self._server_exit = asyncio.create_task(_failure("the server", "comlad-server", server))
        if (event := await _next_event(server)) is None:
            await self._check_server()
            raise ProcessError("the server exited before the run started")
        self._watch(event)
        return str(event["address"].rpartition(":")[2])

    async def start_device(self, index: int, device: _DeviceCommand, port: str) -> None:
        """Start a device process on the network's link `index`."""
        host = "127.0.0.1" if self._network is None else self._network.server_host(index)
        address = f"{host}:{port}"
        command = [*device.arguments, *(["--server", address] if device.program else [])]
        if self._network is not None:
            command = self._network.on_device(index, command)
        variables = {"COMLAD_SERVER": address, "no_grpc_proxy": host}  # the server is local
        variables["COMLAD_CACHE"] = "none"  # so that every run has the same setup bytes
        if not device.program:
            variables["COMLAD_DEVICE"] = write_ids(device.ids)
            variables |= {} if self._keys is None else {"COMLAD_KEYS": str(self._keys)}
        output, directory = asyncio.subprocess.DEVNULL, None
        if device.script is not None:
            command += ["--", *(device.script.command or ())]
            variables |= script_environment(device.script, *device.ids)
            output, directory = _STDERR, device.script.directory
        try:
            process = await _start(command, output, directory, **variables)
        except OSError as error:
            if error.errno == errno.EMFILE:
                reason = f"cannot start {device.name}: too many open files"
                raise ProcessError(f"{reason}; increase ulimit -n or --per-process") from error
            reason = f"cannot start [attack] command {command!r} ({error})"
            raise ConfigError(reason, key="attack.command", code="unavailable") from error
        self._processes.append(process)
        self._exits[device] = asyncio.create_task(self._device_failure(device, process))

    async def follow(self, rounds: int) -> None:
        """Pass on the server's events until the run ends or a process fails."""
        summary = self._directory / "summary.json"
        events = asyncio.create_task(self._pass_events(rounds))
        failure = asyncio.create_task(self._first_failure())
        try:
            while not (events.done() or failure.done()):
                await asyncio.wait({events, failure}, timeout=1, return_when="FIRST_COMPLETED")
                if self._network is not None:
                    self._network.check()
            # The server writes the summary before it closes the streams, which can make devices
            # fail. So once there is a summary, only the server's exit status counts.
            if not events.done() and not summary.exists() and (reason := failure.result()):
                raise ProcessError(reason)
            await events
            if summary.exists() and made_no_step(_read_summary(self._directory)):
                await self._server_exit  # its status is 1, but the results are complete
            else:
                await self._check_server()
            await self._wait_for_scripts()
            await asyncio.wait([failure], timeout=_LAST_EXIT_S)
            if failure.done() and (reason := failure.result()):
                raise ProcessError(reason)
        finally:
            events.cancel()
            failure.cancel()

    async def _wait_for_scripts(self) -> None:
        """Give the scripts that have confirmed the final model any time to save it."""
        received = _read_summary(self._directory).get("final_model", {}).get("received", ())
        scripts = {each.ids[0]: task for each, task in self._exits.items() if each.script}
        for device, process_exit in scripts.items():
            if device in received:
                await asyncio.wait([process_exit])
            elif not process_exit.done():
                fix = "if its script needs more time, increase devices.final_wait_s"
                logger.warning("stopping device %d, which has not finished; %s", device, fix)

    async def end(self) -> None:
        """Stop the server first, so that it writes its results. If cancelled, kill everything."""
        try:
            await _end(self._processes[:1])
            await _end(self._processes[1:])
        except asyncio.CancelledError:
            await _end(self._processes, signal.SIGKILL)
            raise

    async def _check_server(self) -> None:
        """Wait until the server has exited; raise ProcessError if it failed."""
        if (reason := await self._server_exit) is not None:
            raise ProcessError(reason, max(self._processes[0].returncode or 1, 1))

    async def _pass_events(self, rounds: int) -> None:
        while (event := await _next_event(self._processes[0])) is not None:
            match event:
                case {"event": "waiting", "devices": ids} if ids:
                    logger.warning("still waiting for %s to connect", _name(ids))
                    continue
                case {"event": "downloading", "mb": sent, "of_mb": total}:
                    if sent < total:  # otherwise the devices are only loading their model
                        logger.warning("sending the dataset: %.2f of %.2f MB", sent, total)
                    continue
                case {"event": "started"}:
                    self._has_started = True
                    if self._network is not None:
                        self._network.start_clock()
                case {"event": "resumed", "round": round}:
                    self._has_started = round >= rounds  # a finished run has no "started" event
                    self.first_round = round
            self._watch(event)

    async def _first_failure(self) -> str | None:
        """Wait for the first device failure and return its reason; None if all exit normally."""
        for process_exit in asyncio.as_completed(self._exits.values()):
            if (reason := await process_exit) is not None:
                return reason
        return None

    async def _device_failure(self, device: _DeviceCommand, process: _Process) -> str | None:
        with ExitStack() as stack:
            if device.script:
                stack.callback(asyncio.ensure_future(_end_orphans(process)).cancel)
            reason = await _failure(device.name, device.program, process, bool(device.script))
        if reason is None and self._has_started:
            return None
        is_running = self._has_started and not (self._directory / "summary.json").exists()
        # A failed attack must end the run, which would otherwise appear to withstand it.
        has_left = (status := process.returncode or 0) == SCRIPT_FAILED or status < 0
        if reason and device.script and has_left and is_running:
            return None if self._failures.tolerates(device.ids[0], reason) else reason
        # An excluded device is expected to exit. Check the files, since the event may arrive later.
        excluded = {finding.device for finding in read_findings(self._directory) if finding.out}
        if excluded.issuperset(device.ids):
            return None
        return reason or f"{device.name} exited before the run started"


def _name(ids: Sequence[int]) -> str:
    return f"device{'s' if len(ids) > 1 else ''} {write_ids(ids)}"


def _read_summary(directory: Path) -> dict[str, Any]:
    return dict(json.loads((directory / "summary.json").read_text("utf-8")))


async def _end_orphans(process: _Process) -> None:
    """Kill the children that outlive a process, since they keep its stderr open."""
    while process.returncode is None:  # `wait` would wait for the pipe too
        await asyncio.sleep(1)
    await asyncio.sleep(_GRACE_S)
    _signal(process, signal.SIGKILL)


async def _failure(
    name: str, program: str, process: _Process, has_script: bool = False
) -> str | None:
    """Wait for a process to exit, and return the reason if it failed.

    Its stderr is forwarded, except for the last line of a failed process, which becomes the reason.
    """
    assert process.stderr is not None
    last = ""
    while not process.stderr.at_eof():
        with suppress(ValueError):  # the line is longer than the stream's buffer
            if line := (await process.stderr.readline()).decode(errors="replace").rstrip():
                if last:
                    print(last, file=sys.stderr)
                last = line
                if _PROGRESS_LINE.match(line):  # never the reason, so it need not be held back
                    print(f"{name}: {line}", file=sys.stderr)
                    last = ""
                elif has_script and not line.startswith(f"{program}: "):  # the script's output
                    print(line, file=sys.stderr)
                    last = ""
    status = await process.wait()
    if status == 0:
        if last:
            print(last, file=sys.stderr)
        return None
    if status < 0:
        return f"{name} failed: killed by {signal.Signals(-status).name}"
    reason = last.removeprefix(f"{program}: ") or f"exit status {status}"
    if (program, status) == ("comlad-byzantine", ATTACK_FAILED):
        return reason  # already identifies the device
    return f"{name} failed: {reason}"


def _device_commands(
    prepared: Prepared, per_process: int, directory: Path, state: Path | None, keys: Path | None
) -> list[_DeviceCommand]:
    experiment = prepared.experiment
    require(per_process >= 1, "--per-process", per_process, "must be at least 1")
    is_valid, hint = per_process == 1 or not experiment.uses_scripts, "each script is one device"
    require(is_valid, "--per-process", per_process, "must be 1", hint, code="conflict")
    experiment.check_compatibility("processes")
    honest, byzantine = device_processes(experiment, per_process)
    options = [*_security(keys), *(f"--code={path}" for path in code_directories(experiment))]
    if experiment.local.optimizer is not None:
        options += ["--state", str(state or "none")]
    prepared.check_device_data()
    if prepared.device_source:
        options += ["--data", prepared.device_source]
    # All data is on this machine, so any privacy noise may be simulated.
    honest_options = [*options, "--simulate-privacy", *["--report"] * bool(prepared.reporting)]
    commands = [_device("comlad-device", ids, honest_options, prepared) for ids in honest]
    if isinstance(attack := experiment.attack, ExternalAttack):
        command = list(attack.command)
        is_found = shutil.which(command[0]) is not None
        require(is_found, "[attack] command", command, "must start with an executable program")
        if (fleet := prepared.fleet) and any(fleet.computers[i].seconds for (i,) in byzantine):
            logger.warning("[network] compute_s does not slow down the [attack] command")
        return commands + [_DeviceCommand(ids, command) for ids in byzantine]
    attack_options = [*options, "--experiment", str(directory.absolute() / "experiment.toml")]
    attackers = [_device("comlad-byzantine", x, attack_options, prepared) for x in byzantine]
    return commands + attackers


def _security(keys: Path | None) -> list[str]:
    return ["--insecure"] if keys is None else [f"--keys={keys.absolute()}"]


def server_command(experiment: Path, out: Path, options: Sequence[str]) -> list[str]:
    """The command line of a server that prints its events as JSON, and exits after the run."""
    files = "--experiment", str(experiment), "--out", str(out)
    return _program("comlad_server", "--json", "--stay=0", *files, *options)


def device_command(module: str, address: str, options: Sequence[str]) -> list[str]:
    """The command line of comlad_device or comlad_device.byzantine, for a server at HOST:PORT."""
    return _program(module, "--server", address, *options)


def _device(
    program: str, ids: tuple[int, ...], options: list[str], prepared: Prepared
) -> _DeviceCommand:
    if (fleet := prepared.fleet) is not None:
        fleet.network.check_emulated()
        seconds, jitter = max(fleet.computers[i][:2] for i in ids)  # the slowest sets the pace
        if seconds:
            options = [*options, f"--step-seconds={seconds * fleet.gradients}"]
            options.append(f"--step-jitter={jitter}")
    module = "comlad_device" if program == "comlad-device" else "comlad_device.byzantine"
    command = _program(module, "--device", write_ids(ids), *options)
    devices = prepared.experiment.devices
    return _DeviceCommand(ids, command, program, devices if devices.command else None)


def _program(module: str, *options: str) -> list[str]:
    # -P keeps the current directory off sys.path, so plug-ins resolve as they do in this process.
    level = "info" if logger.isEnabledFor(logging.INFO) else "error"
    level = "debug" if logger.isEnabledFor(logging.DEBUG) else level
    return [sys.executable, "-P", "-m", module, "--log-level", level, *options]


async def _start(
    command: Sequence[str], stdout: int, directory: str | None = None, **variables: str
) -> _Process:
    return await asyncio.create_subprocess_exec(
        *command,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=stdout,
        stderr=asyncio.subprocess.PIPE,
        cwd=directory,
        env=process_environment() | variables,
        start_new_session=True,  # Ctrl-C reaches only this process, which stops the others
    )


async def _next_event(server: _Process) -> dict[str, Any] | None:
    """The server's next event; None if its stdout is closed."""
    assert server.stdout is not None
    return dict(json.loads(line)) if (line := await server.stdout.readline()) else None


async def _end(processes: list[_Process], first: signal.Signals = signal.SIGTERM) -> None:
    """Signal processes and their children, and kill any that still run after `_GRACE_S`."""
    running = {asyncio.create_task(p.wait()): p for p in processes if p.returncode is None}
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
