"""Start servers and devices by forking a process that has already imported comlad (Linux only).

A new interpreter needs almost a CPU-second to import numpy, gRPC and comlad, and a study starts one
for every device of every run. A fork takes milliseconds, and is just as separate a process.

The *owner* sends each request to the fork server over a socket, together with three descriptors:
the child's stdout, its stderr, and a status pipe. The status pipe carries the child's PID, and
later its exit status. When the socket closes, even because the owner was killed, the fork server
ends the remaining children and exits.

The fork server of `multiprocessing` does not fit: a program has only one, its environment cannot be
chosen, and its children skip their exit handlers.
"""

import asyncio
import atexit
import gc
import importlib
import io
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import BinaryIO

import numpy as np

from comlad.system.grpc_settings import configure_grpc
from comlad.system.watchdog import end_descendants
from comlad_server.side_process import process_environment

# Importing these modules must start no thread, because threads do not survive a fork. gRPC starts
# its threads only with the first channel or server.
_PRELOADED = (
    "comlad_server.cli",
    "comlad_server._server",
    "comlad_device.cli",
    "comlad_device.client",
)
_MAX_REQUEST_BYTES = 2**18


@dataclass(frozen=True)
class _Request:
    """A request to run `python -m module arguments` with additional environment variables."""

    module: str
    arguments: list[str]
    variables: dict[str, str]


class ForkedProcess:
    """A child of the fork server, with the attributes of an `asyncio.subprocess.Process`."""

    def __init__(
        self,
        pid: int,
        status: asyncio.StreamReader,
        stdout: asyncio.StreamReader | None,
        stderr: asyncio.StreamReader,
    ) -> None:
        self.pid = pid
        self.stdout = stdout
        self.stderr = stderr
        self.returncode: int | None = None
        self._exit = asyncio.create_task(self._read_exit_status(status))

    async def wait(self) -> int:
        """Wait for the exit status, which is negative if a signal ended the process."""
        return await asyncio.shield(self._exit)

    def terminate(self) -> None:
        if self.returncode is None:
            os.kill(self.pid, signal.SIGTERM)

    async def _read_exit_status(self, status: asyncio.StreamReader) -> int:
        line = await status.read()
        if line:
            self.returncode = int(line.removeprefix(b"exit "))
        else:  # the fork server was killed, so nobody else would end this process
            with suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)
            self.returncode = -signal.SIGKILL
        return self.returncode


class ForkServer:
    """The owner's handle of a fork server, which starts with the first request.

    Children get the environment and the working directory that the owner had at that time.
    """

    def __init__(self) -> None:
        self._link: socket.socket | None = None
        self._process: subprocess.Popen[bytes] | None = None

    def warm_up(self) -> None:
        """Start the fork server unless it is running; it imports comlad in the background."""
        if self._process is not None and self._process.poll() is None:
            return
        self.close()
        # On macOS, system libraries are not safe to use after a fork.
        if sys.platform != "linux":
            return

        with suppress(OSError):  # `start` then returns None
            self._link, child_link = socket.socketpair(type=socket.SOCK_SEQPACKET)
            with child_link:
                self._process = subprocess.Popen(
                    [sys.executable, "-P", "-m", __name__],
                    stdin=child_link.fileno(),
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                    env=process_environment(),
                    start_new_session=True,
                )

    async def start(
        self,
        module: str,
        arguments: Sequence[str],
        *,
        variables: Mapping[str, str],
        has_stdout: bool,
    ) -> ForkedProcess | None:
        """Run `python -m module` in a new session, with a pipe as its stderr.

        Args:
            module: The name of the module.
            arguments: Its command-line arguments.
            variables: Additional environment variables.
            has_stdout: Whether stdout is a pipe too; otherwise it is discarded.

        Returns:
            The process, or None if it cannot be forked. The caller should then start a new
            interpreter, which reports the reason if it fails as well.
        """
        self.warm_up()
        if self._link is None:
            return None

        request = _Request(module, list(arguments), dict(variables))
        message = json.dumps(asdict(request)).encode()
        try:
            with ExitStack() as child_ends:
                status, status_end = await _pipe(child_ends)
                stderr, stderr_end = await _pipe(child_ends)
                if has_stdout:
                    stdout, stdout_end = await _pipe(child_ends)
                else:
                    stdout = None
                    stdout_end = child_ends.enter_context(open(os.devnull, "wb"))
                descriptors = [end.fileno() for end in (status_end, stdout_end, stderr_end)]
                socket.send_fds(self._link, [message], descriptors)
        except OSError:
            return None

        line = await status.readline()
        if not line.startswith(b"pid "):
            return None
        return ForkedProcess(int(line.removeprefix(b"pid ")), status, stdout, stderr)

    def close(self) -> None:
        """End the fork server and its remaining children, and wait for them."""
        if self._link is not None:
            self._link.close()
            self._link = None
        if self._process is not None:
            self._process.wait()
            self._process = None


async def _pipe(child_ends: ExitStack) -> tuple[asyncio.StreamReader, BinaryIO]:
    """Return a new pipe's reader and its writing end, which `child_ends` closes."""
    read_descriptor, write_descriptor = os.pipe()
    writing_end = child_ends.enter_context(open(write_descriptor, "wb"))  # noqa: SIM115
    reading_end = open(read_descriptor, "rb")  # noqa: SIM115  # closed by the transport

    reader = asyncio.StreamReader()
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), reading_end)
    return reader, writing_end


def main() -> None:
    """Run the fork server, whose stdin is the socket. Each child continues with its module."""
    request = _serve()
    if request is None:
        end_descendants()
        return

    for name in ("stdout", "stderr"):
        _reopen_stream(name)
    os.environ.update(request.variables)
    np.random.seed()  # noqa: NPY002  # otherwise all devices would draw the same unseeded numbers
    with suppress(OSError):  # only names the process in ps and top
        Path("/proc/self/comm").write_text(request.module)
    sys.argv[1:] = request.arguments
    runpy.run_module(request.module, run_name="__main__", alter_sys=True)


def _serve() -> _Request | None:
    """Fork for each request. Return the request in a child, and None once the owner is gone."""
    with ExitStack() as server_only:  # a child undoes all of this before it runs its module
        # Schedulers signal all processes of a job, and the children then need time to save.
        for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
            previous_handler = signal.signal(number, signal.SIG_IGN)
            server_only.callback(signal.signal, number, previous_handler)
        link = server_only.enter_context(socket.socket(fileno=os.dup(0)))
        child_exits = _watch_child_exits(server_only)
        _preload()

        status_pipes: dict[int, int] = {}  # by PID
        while True:
            ready, _, _ = select.select([link, child_exits], [], [])
            if child_exits in ready:
                child_exits.recv(4096)
                _report_exits(status_pipes)
                continue

            message, descriptors, _, _ = socket.recv_fds(link, _MAX_REQUEST_BYTES, maxfds=3)
            if not message:
                return None
            status, stdout, stderr = descriptors
            try:
                pid = os.fork()
            except OSError:  # without a PID, the owner starts the process itself
                _close_all(descriptors)
                continue
            if pid == 0:
                break
            status_pipes[pid] = status
            _close_all([stdout, stderr])

    # The owner may signal the child's process group as soon as it knows the PID.
    os.setsid()
    os.write(status, f"pid {os.getpid()}\n".encode())
    stdin = os.open(os.devnull, os.O_RDONLY)
    for standard_descriptor, descriptor in enumerate([stdin, stdout, stderr]):
        os.dup2(descriptor, standard_descriptor)
    _close_all([stdin, *descriptors, *status_pipes.values()])
    return _Request(**json.loads(message))


def _preload() -> None:
    configure_grpc()
    for module in _PRELOADED:
        importlib.import_module(module)

    # A child must copy each page of memory that it writes to, even for a reference count. So it
    # should neither scan these modules for garbage, nor take them apart when it exits.
    gc.freeze()
    preloaded = sys.modules.keys() - {"__main__", "builtins", "sys"}
    atexit.register(_hide_modules, preloaded)


def _hide_modules(names: Iterable[str]) -> None:
    """Remove modules from `sys.modules`, where Python looks for the modules to clean up at exit."""
    for name in names:
        sys.modules.pop(name, None)


def _watch_child_exits(stack: ExitStack) -> socket.socket:
    """Return a socket that becomes readable when a child exits, until `stack` closes."""
    reader, writer = map(stack.enter_context, socket.socketpair())
    writer.setblocking(False)
    previous_descriptor = signal.set_wakeup_fd(writer.fileno())
    stack.callback(signal.set_wakeup_fd, previous_descriptor)

    previous_handler = signal.signal(signal.SIGCHLD, lambda *_: None)
    stack.callback(signal.signal, signal.SIGCHLD, previous_handler)
    return reader


def _report_exits(status_pipes: dict[int, int]) -> None:
    """Send the exit status of each child that has exited, and forget the child."""
    for pid in list(status_pipes):
        exited, status = os.waitpid(pid, os.WNOHANG)
        if exited:
            pipe = status_pipes.pop(pid)
            with suppress(BrokenPipeError):  # the owner no longer waits for this child
                os.write(pipe, f"exit {os.waitstatus_to_exitcode(status)}\n".encode())
            os.close(pipe)


def _reopen_stream(name: str) -> None:
    """Replace a stream in `sys`, because it remembers whether its previous file could seek."""
    old = getattr(sys, name)
    buffering = 0 if old.write_through else -1
    file = open(old.fileno(), "wb", buffering, closefd=False)  # noqa: SIM115  # stays open
    stream = io.TextIOWrapper(
        file,
        encoding=old.encoding,
        errors=old.errors,
        line_buffering=old.line_buffering,
        write_through=old.write_through,
    )
    setattr(sys, name, stream)
    setattr(sys, f"__{name}__", stream)


def _close_all(descriptors: Sequence[int]) -> None:
    for descriptor in descriptors:
        os.close(descriptor)


if __name__ == "__main__":
    main()
