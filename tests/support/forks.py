"""Start comlad's programs from a fork server, which saves about a CPU-second for each process."""

import atexit
import io
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import cache
from pathlib import Path
from typing import IO, Any, Self

from comlad_deploy.fork_server import RUN_MODULE, ForkServer
from comlad_deploy.fork_server_main import ForkRequest, parse_exit_status, parse_pid

__all__ = ["Fork", "can_fork"]

# A stream argument of `subprocess.Popen`.
Stream = int | IO[Any] | None

# Variables with these prefixes are read at start-up, so a fork would ignore their new values.
_START_UP_PREFIXES = ("PYTHON", "LD_", "LC_", "LANG", "TZ", "NPY_", "OPENBLAS_", "OMP_", "MALLOC_")
_INITIAL_ENVIRONMENT = dict(os.environ)


def can_fork(command: Sequence[str], environment: Mapping[str, str]) -> bool:
    """Return True if a fork would behave like a new process with this command and environment."""
    if sys.platform != "linux" or tuple(command[: len(RUN_MODULE)]) != RUN_MODULE:
        return False
    # This process's variables count too, because the fork server may start only now.
    initial = _start_up_variables(_INITIAL_ENVIRONMENT)
    return _start_up_variables(environment) == _start_up_variables(os.environ) == initial


class Fork:
    """A forked process, with the interface of a `subprocess.Popen` in text mode."""

    def __init__(
        self,
        command: Sequence[str],
        *,
        env: Mapping[str, str],
        cwd: str | Path = ".",
        stdout: Stream = None,
        stderr: Stream = None,
    ) -> None:
        self.args = command
        self.returncode: int | Any = None
        module, *arguments = command[len(RUN_MODULE) :]
        request = ForkRequest(
            module, arguments, name=module, environment=dict(env), directory=os.path.abspath(cwd)
        )

        with ExitStack() as child_ends:
            self._status, status_end = _pipe(child_ends)
            self.stdout, stdout_end = _connect(1 if stdout is None else stdout, child_ends)
            if stderr == subprocess.STDOUT:
                stderr = stdout_end
            self.stderr, stderr_end = _connect(2 if stderr is None else stderr, child_ends)
            _fork_server().send(request, status=status_end, stdout=stdout_end, stderr=stderr_end)

        pid = parse_pid(self._status.readline())
        assert pid is not None, f"cannot fork {command}"
        self.pid = pid
        self._output = {pipe: b"" for pipe in (self.stdout, self.stderr) if pipe is not None}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for pipe in self._output:
            pipe.close()
        with self._status:
            self.wait()

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            self._wait_until_readable([self._status], timeout)
            self.returncode = parse_exit_status(self._status.readline())
        return self.returncode

    def poll(self) -> int | None:
        with suppress(subprocess.TimeoutExpired):
            return self.wait(0)
        return None

    def communicate(self, *, timeout: float | None = None) -> tuple[str, str]:
        """Wait for the exit, and return stdout and stderr. A stream without a pipe gives ""."""
        started = time.monotonic()

        def remaining_s() -> float | None:
            return None if timeout is None else max(started + timeout - time.monotonic(), 0)

        while open_pipes := [pipe for pipe in self._output if not pipe.closed]:
            for pipe in self._wait_until_readable(open_pipes, remaining_s()):
                data = os.read(pipe.fileno(), 2**16)
                self._output[pipe] += data
                if not data:
                    pipe.close()

        self.wait(remaining_s())
        return self._text_of(self.stdout), self._text_of(self.stderr)

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def _text_of(self, pipe: IO[str] | None) -> str:
        return "" if pipe is None else self._output[pipe].decode()

    def _wait_until_readable(self, pipes: list[IO[Any]], timeout: float | None) -> list[IO[Any]]:
        poller = select.poll()  # `select.select` fails in tests with over 1,024 open files
        for pipe in pipes:
            poller.register(pipe, select.POLLIN)

        ready = dict(poller.poll(None if timeout is None else 1000 * timeout))
        if not ready:
            raise subprocess.TimeoutExpired(self.args, timeout or 0)
        return [pipe for pipe in pipes if pipe.fileno() in ready]


@cache
def _fork_server() -> ForkServer:
    """The fork server of this pytest worker. Its children end even if the worker is killed."""
    server = ForkServer()
    server.warm_up(("comlad_cli.commands.run",))
    atexit.register(server.close)
    return server


def _start_up_variables(environment: Mapping[str, str]) -> dict[str, str]:
    return {key: value for key, value in environment.items() if key.startswith(_START_UP_PREFIXES)}


def _connect(stream: int | IO[Any], child_ends: ExitStack) -> tuple[IO[str] | None, int]:
    """Return the reading end of a stream if it is a pipe, and the child's file descriptor."""
    if stream == subprocess.PIPE:
        reader, descriptor = _pipe(child_ends)
        return io.TextIOWrapper(io.BufferedReader(reader), "utf-8"), descriptor
    if stream == subprocess.DEVNULL:
        stream = child_ends.enter_context(io.FileIO(os.devnull, "w"))
    return None, stream if isinstance(stream, int) else stream.fileno()


def _pipe(child_ends: ExitStack) -> tuple[io.FileIO, int]:
    reading_end, writing_end = os.pipe()
    child_ends.callback(os.close, writing_end)
    return io.FileIO(reading_end), writing_end
