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
from subprocess import DEVNULL, PIPE
from tempfile import TemporaryDirectory
from typing import Any

from comlad.config import require, write_ids
from comlad.errors import ComladError, ConfigError
from comlad.experiment import Experiment, ExternalAttack, Prepared, code_directories
from comlad.files import write_file
from comlad.process.portability import require_posix
from comlad.rounds import Devices, process_groups
from comlad.runs import RunReader, made_no_step
from comlad_deploy.emulation import Emulator, emulate, summarize
from comlad_deploy.scripts import STDERR, ScriptFailures, script_environment
from comlad_device import ATTACK_FAILED, SCRIPT_FAILED
from comlad_server.audit_files import read_findings
from comlad_server.result_files import write_experiment_file
from comlad_server.side_process import process_environment

logger = logging.getLogger(__name__)

_GRACE_S = 10.0  # between SIGTERM and SIGKILL
_LAST_EXIT_S = 3.0  # the wait for devices after the server has exited, in case one has failed
_PROGRESS_LINE = re.compile(r"\S+ \S+ (DEBUG|INFO|WARNING) ")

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

    All processes are stopped when this coroutine returns or is cancelled; see `_Cluster.end`.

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
    ids: tuple[int, ...]
    arguments: list[str]
    program: str = ""  # empty for an external [attack] command
    script: Devices | None = None  # the table with the command, if the process runs a script


@dataclass
class _Cluster:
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
        else:  # the namespaces are private, so all link traffic is ours
            command = self._network.on_server([*command, "--listen", "0.0.0.0:0", "--count-link"])
        self._processes.append(server := await _start(command, PIPE, None))
        failure = _failure("the server", "comlad-server", server, has_script=False)
        self._server_exit = asyncio.create_task(failure)
        assert server.stdout is not None
        self._events = (json.loads(line) async for line in server.stdout)
        if (event := await anext(self._events, None)) is None:
            await self._check_server()
            raise ProcessError("the server exited before the run started")
        self._watch(event)
        return str(event["address"].rpartition(":")[2])

    async def start_device(self, index: int, device: _DeviceCommand, port: str) -> None:
        host = "127.0.0.1" if self._network is None else self._network.server_host(index)
        command = [*device.arguments, *([f"--server={host}:{port}"] if device.program else [])]
        if self._network is not None:
            command = self._network.on_device(index, command)
        variables = {"COMLAD_SERVER": f"{host}:{port}", "no_grpc_proxy": host}  # it is local
        variables["COMLAD_CACHE"] = "none"  # so that every run has the same setup bytes
        if not device.program:
            variables["COMLAD_DEVICE"] = write_ids(device.ids)
            variables |= {} if self._keys is None else {"COMLAD_KEYS": str(self._keys)}
        output = DEVNULL
        directory = None
        if device.script is not None:
            command += ["--", *(device.script.command or ())]
            variables = script_environment(device.script, *device.ids) | variables
            output = STDERR
            directory = device.script.directory
        try:
            process = await _start(command, output, directory, **variables)
        except OSError as error:
            if error.errno == errno.EMFILE:
                reason = f"cannot start {_name(device.ids)}: too many open files"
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
        for device, process_exit in self._exits.items():
            if device.script and device.ids[0] in received:
                await asyncio.wait([process_exit])
            elif device.script and not process_exit.done():
                fix = "if its script needs more time, increase devices.final_wait_s"
                logger.warning("stopping %s, which has not finished; %s", _name(device.ids), fix)

    async def end(self) -> None:
        """Stop the server first, so that it writes its results. If cancelled, kill everything."""
        try:
            await _end(self._processes[:1])
            await _end(self._processes[1:])
        except asyncio.CancelledError:
            await _end(self._processes, signal.SIGKILL)
            raise

    async def _check_server(self) -> None:
        if (reason := await self._server_exit) is not None:
            raise ProcessError(reason, max(self._processes[0].returncode or 1, 1))

    async def _pass_events(self, rounds: int) -> None:
        async for event in self._events:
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
        for process_exit in asyncio.as_completed(self._exits.values()):
            if (reason := await process_exit) is not None:
                return reason
        return None

    async def _device_failure(self, device: _DeviceCommand, process: _Process) -> str | None:
        with ExitStack() as stack:
            if has_script := bool(device.script):
                stack.callback(asyncio.ensure_future(_end_orphans(process)).cancel)
            reason = await _failure(_name(device.ids), device.program, process, has_script)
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
        return reason or f"{_name(device.ids)} exited before the run started"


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


async def _failure(name: str, program: str, process: _Process, has_script: bool) -> str | None:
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
    if (status := await process.wait()) == 0:
        if last:
            print(last, file=sys.stderr)
        return None
    if status < 0:
        names = {each.value: each.name for each in signal.Signals}  # real-time signals have none
        return f"{name} failed: killed by {names.get(-status, f'signal {-status}')}"
    reason = last.removeprefix(f"{program}: ") or f"exit status {status}"
    names_device = (program, status) == ("comlad-byzantine", ATTACK_FAILED)
    return reason if names_device else f"{name} failed: {reason}"


def _device_commands(
    prepared: Prepared, per_process: int, directory: Path, state: Path | None, keys: Path | None
) -> list[_DeviceCommand]:
    experiment = prepared.experiment
    devices = prepared.experiment.devices
    require(per_process >= 1, "--per-process", per_process, "must be at least 1")
    is_valid = per_process == 1 or not experiment.uses_scripts
    hint = "each script is one device"
    require(is_valid, "--per-process", per_process, "must be 1", hint, code="conflict")
    experiment.check_compatibility("processes")
    if (fleet := prepared.fleet) is not None:
        fleet.network.check_emulated()
    honest, byzantine = device_processes(experiment, per_process)
    options = [*_security(keys), *(f"--code={path}" for path in code_directories(experiment))]
    if experiment.local.optimizer is not None:
        options += ["--state", str(state or "none")]
    prepared.check_device_data()
    if prepared.device_source:
        options += ["--data", prepared.device_source]

    def command(program: str, ids: tuple[int, ...], *more: str) -> _DeviceCommand:
        module = "comlad_device" if program == "comlad-device" else "comlad_device.byzantine"
        words = module_command(module, "--device", write_ids(ids), *options, *more)
        if fleet is not None:
            seconds, jitter = max(fleet.computers[i][:2] for i in ids)  # the slowest sets the pace
            if seconds:
                words += f"--step-seconds={seconds * fleet.gradients}", f"--step-jitter={jitter}"
        return _DeviceCommand(ids, words, program, devices if devices.command else None)

    # All data is on this machine, so any privacy noise may be simulated.
    flags = ["--simulate-privacy", *["--report"] * bool(prepared.reporting)]
    commands = [command("comlad-device", ids, *flags) for ids in honest]
    if not isinstance(attack := experiment.attack, ExternalAttack):
        file = f"--experiment={directory.absolute() / 'experiment.toml'}"
        return commands + [command("comlad-byzantine", ids, file) for ids in byzantine]
    words = list(attack.command)
    is_found = shutil.which(words[0]) is not None
    require(is_found, "[attack] command", words, "must start with an executable program")
    if fleet and any(fleet.computers[i].seconds for (i,) in byzantine):
        logger.warning("[network] compute_s does not slow down the [attack] command")
    return commands + [_DeviceCommand(ids, words) for ids in byzantine]


def _security(keys: Path | None) -> list[str]:
    return ["--insecure"] if keys is None else [f"--keys={keys.absolute()}"]


def server_command(experiment: Path, out: Path, options: Sequence[str]) -> list[str]:
    """The command line of a server that prints its events as JSON, and exits after the run."""
    files = "--experiment", str(experiment), "--out", str(out)
    return module_command("comlad_server", "--json", "--stay=0", *files, *options)


def module_command(module: str, *options: str) -> list[str]:
    """The command line of one of our programs. With -P, plug-ins resolve as in this process."""
    level = "info" if logger.isEnabledFor(logging.INFO) else "error"
    level = "debug" if logger.isEnabledFor(logging.DEBUG) else level
    return [sys.executable, "-P", "-m", module, "--log-level", level, *options]


async def _start(command: list[str], stdout: int, cwd: str | None, **variables: str) -> _Process:
    return await asyncio.create_subprocess_exec(
        *command,
        stdin=DEVNULL,
        stdout=stdout,
        stderr=PIPE,
        cwd=cwd,
        env=process_environment() | variables,
        start_new_session=True,  # Ctrl-C reaches only this process, which stops the others
    )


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
