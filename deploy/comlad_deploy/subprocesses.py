"""Start a child process in its own process group, forward its stderr, and stop it."""

import asyncio
import logging
import os
import re
import signal
import sys
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import Callable, Collection, Mapping
from subprocess import CompletedProcess
from typing import Any

from comlad.system.programs import (
    OWN_GROUP,
    kill_group,
    process_environment,
    resolve_command,
    send_signal,
)
from comlad.system.watchdog import end_marked_processes
from comlad_deploy.fork_server import RUN_MODULE, ForkedProcess, ForkServer
from comlad_deploy.fork_server_main import ForkRequest
from comlad_deploy.namespaces import command_in
from comlad_device import ATTACK_FAILED

logger = logging.getLogger(__name__)

Process = asyncio.subprocess.Process | ForkedProcess

# Scripts print to this file descriptor, because standard output is reserved for the results.
STDERR = 2
# A process has this many seconds to exit after SIGTERM before it is killed.
GRACE_S = 10.0
# Matches a log line below the level ERROR, which starts with a date and a time.
_LOG_LINE = re.compile(r"\S+ \S+ (DEBUG|INFO|WARNING) ")


async def start(
    command: list[str],
    *,
    stdout: int,
    cwd: str | None,
    variables: Mapping[str, str],
    unset: Collection[str] = (),
    namespace: int | None = None,
    fork_server: ForkServer | None = None,
    name: str = "comlad",
) -> Process:
    """Start a process in its own group, with a pipe as its stderr.

    Args:
        command: The program and its arguments.
        stdout: A file descriptor, `PIPE` or `DEVNULL`.
        cwd: The working directory, or None for the current one.
        variables: Additional environment variables.
        unset: Environment variables that the process must not inherit.
        namespace: The holder PID of a network namespace to run in.
        fork_server: Starts the process if possible. The command must begin with `RUN_MODULE`.
        name: The name of a forked process in `top`.
    """
    inherited = {key: value for key, value in process_environment().items() if key not in unset}
    environment = {**inherited, **variables}

    if fork_server is not None:
        module, *arguments = command[len(RUN_MODULE) :]
        request = ForkRequest(
            module,
            arguments,
            name=name,
            environment=environment,
            # This link works even if the working directory has been deleted.
            directory=os.path.join(f"/proc/{os.getpid()}/cwd", cwd or ""),
            namespace=namespace,
        )
        process = await fork_server.start(request, stdout=stdout)
        if process is not None:
            return process

    if namespace is not None:
        command = command_in(namespace, command)
    return await asyncio.create_subprocess_exec(
        *resolve_command(command, cwd, environment),
        stdin=DEVNULL,
        stdout=stdout,
        stderr=PIPE,
        cwd=cwd,
        env=environment,
        **OWN_GROUP,  # Ctrl-C reaches only this process, which stops the others
    )


async def run_captured(
    program: str, *arguments: str, stderr: int = PIPE, **options: Any
) -> CompletedProcess[bytes]:
    """Run a command to its end, and capture its output. If cancelled, kill its process group."""
    process = await asyncio.create_subprocess_exec(
        program, *arguments, stdin=DEVNULL, stdout=PIPE, stderr=stderr, **OWN_GROUP, **options
    )
    try:
        output, errors = await process.communicate()
    finally:
        if process.returncode is None:
            kill_group(process.pid)  # `wait` would also wait for its children
        status = await process.wait()
    return CompletedProcess([program, *arguments], status, output, errors)


async def wait_for_failure(
    process: Process,
    *,
    name: str,
    program: str,
    has_script: bool,
    log: Callable[[str], None] | None = None,
    watch: Callable[[str], None] = lambda _: None,
) -> str | None:
    """Wait for a process to exit, and return the reason if it failed.

    Its stderr is forwarded, except for the last line of a failed process, which becomes the reason.

    Args:
        process: A process from `start`.
        name: How messages refer to the process, such as "device 3".
        program: The name with which the process prefixes its own errors.
        has_script: Whether a training script also writes to this stderr. If so, only a line with
            the `program` prefix can become the reason.
        log: Receives every line. Log lines below the level ERROR are then forwarded only if this
            process logs at the level INFO.
        watch: Receives every line too, but has no effect on the forwarding.
    """
    last_line = await _forward_stderr(
        process, name=name, program=program, has_script=has_script, log=log, watch=watch
    )
    status = await process.wait()
    if status == 0:
        if last_line:
            print(last_line, file=sys.stderr)
        return None
    if status < 0:
        return f"{name} failed: killed by {_signal_name(-status)}"

    reason = last_line.removeprefix(f"{program}: ") or f"exit status {status}"
    # If a user's attack fails, the message of the attacker program already names the device.
    if program == "comlad-byzantine" and status == ATTACK_FAILED:
        return reason
    return f"{name} failed: {reason}"


async def stop(processes: Collection[Process], *, at_once: bool = False) -> None:
    """Send SIGTERM to each process's group, and kill the group after `GRACE_S`.

    With `at_once`, or if this coroutine is cancelled, the groups are killed without that delay.
    """
    running = [process for process in processes if process.returncode is None]
    exits = {asyncio.create_task(process.wait()): process for process in running}
    try:
        if running and not at_once:
            for process in running:
                send_signal(process.pid, signal.SIGTERM, to_group=True)
            await asyncio.wait(exits, timeout=GRACE_S)
    finally:
        for task, process in exits.items():
            if not task.done() or task.cancelled():  # a closing loop cancels all tasks
                kill_group(process.pid)

        try:
            await asyncio.gather(*(process.wait() for process in running), return_exceptions=True)
        finally:
            for process in processes:
                if isinstance(process, ForkedProcess):
                    process.close()


async def kill_orphans(process: Process, marker: str | None = None) -> None:
    """Wait until a process has exited, wait `GRACE_S` longer, and kill its remaining children.

    Such children would keep the stderr of the process open. On Windows, they can be found only by
    a `marker`, an environment variable that no other process was started with.
    """
    # Poll, because `process.wait()` would also wait until the children have closed the pipe.
    while process.returncode is None:
        await asyncio.sleep(1)
    await asyncio.sleep(GRACE_S)
    kill_group(process.pid)
    if marker is not None:
        end_marked_processes(marker, grace_s=0)


async def _forward_stderr(
    process: Process,
    *,
    name: str,
    program: str,
    has_script: bool,
    log: Callable[[str], None] | None,
    watch: Callable[[str], None],
) -> str:
    """Print the stderr of a process until the pipe closes.

    A line that may be an error message is held back until the next line arrives.

    Returns:
        The last line if it was held back, and therefore not printed. Otherwise the empty string.
    """
    assert process.stderr is not None
    held_back = ""
    while not process.stderr.at_eof():
        try:
            data = await process.stderr.readline()
        except ValueError:  # the line is longer than the stream's buffer, and is dropped
            continue
        line = data.decode(errors="replace").rstrip()
        if not line:
            continue
        watch(line)
        if log is not None:
            log(line)
            if _LOG_LINE.match(line) and not logger.isEnabledFor(logging.INFO):
                continue

        if held_back:
            print(held_back, file=sys.stderr)
            held_back = ""
        if _LOG_LINE.match(line):
            print(f"{name}: {line}", file=sys.stderr)
        elif has_script and not line.startswith(f"{program}: "):  # the script's output
            print(line, file=sys.stderr)
        else:
            held_back = line
    return held_back


def _signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:  # real-time signals have no name
        return f"signal {number}"
