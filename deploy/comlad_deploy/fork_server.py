"""Start servers and devices by forking a process that has already imported comlad (Linux only).

A new interpreter needs almost a CPU-second to import numpy, gRPC and comlad, and a run would start
one for every device. A fork takes milliseconds, and is just as separate a process.

This module is the side of the *owner*, the process that requests the forks. `fork_server_main.py`
is the fork server itself, and describes the protocol.

The fork server of `multiprocessing` does not fit: a program has only one, its environment cannot be
chosen, and its children skip their exit handlers.
"""

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from dataclasses import asdict

from comlad.system.programs import OWN_GROUP, closed_in_forks, kill_group, process_environment
from comlad_deploy.fork_server_main import ForkRequest, parse_exit_status, parse_pid

# The start of a command that runs a module. Python's option -P keeps the working directory out of
# `sys.path`, so that the new process resolves plugins in the same way as this one.
RUN_MODULE = (sys.executable, "-P", "-m")
# A launcher runs these modules with its own interpreter, whose environment need not be activated.
PROGRAM_MODULES = {"comlad-device": "comlad_device", "comlad-byzantine": "comlad_device.byzantine"}
_MAIN_MODULE = "comlad_deploy.fork_server_main"
# A child writes its command line over that of the fork server. This argument reserves the space.
_COMMAND_LINE_PADDING = " " * 1024


class ForkServer:
    """The owner's handle of a fork server, which starts with the first request.

    Children inherit the resource limits that the owner had at that time. The same holds for the
    effects of variables that are read at start-up, such as PYTHONPATH.

    Args:
        watchdog_variables: Mark all children for a watchdog. A request's variables cannot do that,
            because /proc shows the environment of the fork server for every fork.
    """

    def __init__(self, watchdog_variables: Mapping[str, str] | None = None) -> None:
        self._watchdog_variables = dict(watchdog_variables or {})
        self._link: socket.socket | None = None
        self._process: subprocess.Popen[bytes] | None = None
        self._libraries: tuple[str, ...] = ()

    def warm_up(self, libraries: tuple[str, ...] = ()) -> None:
        """Start the fork server unless it is running; it imports comlad in the background.

        Args:
            libraries: Additional modules to import. A fork server with different libraries is
                closed and replaced, so that a run never depends on the runs before it.
        """
        is_running = self._process is not None and self._process.poll() is None
        if is_running and libraries == self._libraries:
            return
        self.close()
        self._libraries = libraries
        # On macOS, system libraries are not safe to use after a fork.
        if sys.platform != "linux":
            return

        with suppress(OSError):  # requests then fail
            self._link, child_link = socket.socketpair(type=socket.SOCK_SEQPACKET)
            closed_in_forks().add(self._link)
            with child_link:
                self._process = subprocess.Popen(
                    [*RUN_MODULE, _MAIN_MODULE, *libraries, _COMMAND_LINE_PADDING],
                    stdin=child_link.fileno(),
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                    env=process_environment() | self._watchdog_variables,
                    **OWN_GROUP,
                )

    async def start(self, request: ForkRequest, *, stdout: int) -> ForkedProcess | None:
        """Start a process in a new session, with a pipe as its stderr.

        Args:
            request: The module to run, and its settings.
            stdout: A file descriptor, `PIPE` or `DEVNULL`.

        Returns:
            The process, or None if it cannot be forked. The caller should then start a new
            interpreter, which reports the reason if it fails as well.
        """
        self.warm_up(self._libraries)
        if self._link is None:
            return None

        with suppress(OSError), ExitStack() as own_ends:
            with ExitStack() as child_ends:
                status, status_end = await _pipe(own_ends, child_ends)
                errors, errors_end = await _pipe(own_ends, child_ends)
                output = None
                if stdout == subprocess.PIPE:
                    output, stdout = await _pipe(own_ends, child_ends)
                elif stdout == subprocess.DEVNULL:
                    stdout = child_ends.enter_context(open(os.devnull, "wb")).fileno()
                self.send(request, status=status_end, stdout=stdout, stderr=errors_end)

            pid = parse_pid(await status.readline())
            if pid is not None:
                return ForkedProcess(pid, status, output, errors, pipes=own_ends.pop_all())
        return None

    def send(self, request: ForkRequest, *, status: int, stdout: int, stderr: int) -> None:
        """After `warm_up`, send a request with the child's descriptors, without closing them.

        Raises:
            OSError: The fork server has exited, or the request is too large.
        """
        assert self._link is not None
        message = json.dumps(asdict(request)).encode()
        socket.send_fds(self._link, [message], [status, stdout, stderr])

    def close(self) -> None:
        """End the fork server and its remaining children, and wait for them."""
        if self._link is not None:
            self._link.close()
            closed_in_forks().discard(self._link)
            self._link = None
        if self._process is not None:
            self._process.terminate()  # cuts its imports short; afterwards it blocks the signal
            self._process.wait()
            self._process = None


class ForkedProcess:
    """A child of the fork server, with the attributes of an `asyncio.subprocess.Process`."""

    def __init__(
        self,
        pid: int,
        status: asyncio.StreamReader,
        stdout: asyncio.StreamReader | None,
        stderr: asyncio.StreamReader,
        pipes: ExitStack,
    ) -> None:
        self.pid = pid
        self.stdout = stdout
        self.stderr = stderr
        self.returncode: int | None = None
        self._pipes = pipes
        self._exit = asyncio.create_task(self._read_exit_status(status))

    async def wait(self) -> int:
        """Wait for the exit status, which is negative if a signal ended the process."""
        return await asyncio.shield(self._exit)

    def close(self) -> None:
        """Close the pipes of a process that has exited, even if its children keep them open."""
        self._pipes.close()

    async def _read_exit_status(self, status: asyncio.StreamReader) -> int:
        line = await status.read()
        if line:
            self.returncode = parse_exit_status(line)
        else:  # the fork server was killed, so nobody else would end this process
            kill_group(self.pid)
            self.returncode = -signal.SIGKILL
        return self.returncode


async def _pipe(own_ends: ExitStack, child_ends: ExitStack) -> tuple[asyncio.StreamReader, int]:
    """Return a new pipe's reader and its writing end. Each stack closes its side's end."""
    read_descriptor, write_descriptor = os.pipe()
    child_ends.callback(os.close, write_descriptor)
    reading_end = open(read_descriptor, "rb")  # noqa: SIM115  # closed by the transport

    reader = asyncio.StreamReader()
    loop = asyncio.get_running_loop()
    protocol = asyncio.StreamReaderProtocol(reader)
    transport, _ = await loop.connect_read_pipe(lambda: protocol, reading_end)
    own_ends.callback(transport.close)
    return reader, write_descriptor
