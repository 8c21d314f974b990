"""Exchange messages with long-lived programs through their standard input and output (POSIX only).

A reply must start with the header of its request, and have a known size. This detects a program
that also prints text, or that has lost track of the messages.
"""

import os
import select
import subprocess
from collections import deque
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from threading import Lock
from weakref import finalize

from comlad.system.programs import OWN_GROUP, kill_group, program_search_path
from comlad.system.watchdog import end_marked_processes, watchdog

# A program has this long to exit after its input has been closed.
_EXIT_WAIT_S = 1.0
_SHOWN_BYTES = 32


class FilterError(Exception):
    """A program has failed. The message continues a sentence whose subject is the program."""


class FilterPrograms:
    """The running instances of one command, one per device. Each starts with its first request.

    The instances end with `close`, or else when this object or its process does.

    Args:
        command: The program and its arguments.
        directory: The working directory of the program.
        timeout_s: The time for which a program may neither read nor write during an exchange.
    """

    def __init__(self, command: Sequence[str], directory: Path, timeout_s: float) -> None:
        self._command = command
        self._directory = directory
        self._timeout_s = timeout_s
        self._lock = Lock()
        self._programs: dict[int, _Program] = {}
        self._watchdog_variables: dict[str, str] | None = None
        self._cleanup = ExitStack()
        finalize(self, self._cleanup.close)

    def exchange(
        self, device: int, header: bytes, request: Sequence[memoryview], reply: memoryview
    ) -> None:
        """Send a header and the parts of a request, and fill `reply` with the body of the reply.

        Raises:
            FilterError: The program cannot start, has exited, has stalled, or has written something
                other than the header and `reply.nbytes` bytes.
        """
        with self._lock:
            if device not in self._programs:
                self._programs[device] = self._start()
            try:
                self._programs[device].exchange(header, request, reply)
            except BaseException:
                # Its pipes may hold half a message, so the next request needs a new instance.
                self._programs.pop(device).kill()
                raise

    def close(self) -> None:
        """End all instances. A later request starts a new one."""
        with self._lock:
            for program in self._programs.values():
                program.close_input()  # lets the instances exit at the same time
            self._cleanup.close()
            self._programs.clear()
            self._watchdog_variables = None

    def _start(self) -> _Program:
        if self._watchdog_variables is None:
            self._watchdog_variables = self._cleanup.enter_context(watchdog())
            # A child in its own session survives the end of its program's process group.
            (marker,) = self._watchdog_variables
            self._cleanup.callback(end_marked_processes, marker, _EXIT_WAIT_S)

        try:
            process = subprocess.Popen(
                self._command,
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                cwd=self._directory,
                env={**os.environ, **self._watchdog_variables, "PATH": program_search_path()},
                # Ctrl-C must not reach the program, because a run first completes its round.
                **OWN_GROUP,
            )
        except OSError as error:
            raise FilterError(f"cannot be started: {error.strerror}") from error

        program = _Program(process, self._timeout_s)
        self._cleanup.callback(program.stop)
        return program


class _Program:
    """One running instance, with non-blocking pipes."""

    def __init__(self, process: subprocess.Popen[bytes], timeout_s: float) -> None:
        assert process.stdin is not None
        assert process.stdout is not None
        self._process = process
        self._input = process.stdin
        self._output = process.stdout
        self._timeout_s = timeout_s
        os.set_blocking(self._input.fileno(), False)
        os.set_blocking(self._output.fileno(), False)

    def exchange(self, header: bytes, request: Sequence[memoryview], reply: memoryview) -> None:
        """Write and read at the same time, because a program may reply before it has read all."""
        unsent = deque(part.cast("B") for part in (memoryview(header), *request))
        incoming = _IncomingReply(header, reply)

        while unsent or not incoming.is_complete:
            can_write, can_read = self._wait(wants_to_write=bool(unsent))
            if can_read:
                self._read(incoming)
            elif can_write:
                self._write(unsent, incoming)
            else:
                raise self._stalled(incoming)

    def _wait(self, *, wants_to_write: bool) -> tuple[bool, bool]:
        """Return whether the input and the output are ready; after the timeout, neither is."""
        poller = select.poll()
        poller.register(self._output, select.POLLIN)
        if wants_to_write:
            poller.register(self._input, select.POLLOUT)

        ready = {descriptor for descriptor, _ in poller.poll(1000 * self._timeout_s)}
        return self._input.fileno() in ready, self._output.fileno() in ready

    def _write(self, unsent: deque[memoryview], incoming: _IncomingReply) -> None:
        try:
            count = os.writev(self._input.fileno(), unsent)
        except BlockingIOError:
            return
        except BrokenPipeError:
            raise self._ended(incoming) from None

        while unsent and count >= len(unsent[0]):
            count -= len(unsent.popleft())
        if count:
            unsent[0] = unsent[0][count:]

    def _read(self, incoming: _IncomingReply) -> None:
        count = os.readv(self._output.fileno(), incoming.free_space())
        if count == 0:
            raise self._ended(incoming)
        incoming.advance(count)

    def _stalled(self, incoming: _IncomingReply) -> FilterError:
        return FilterError(
            f"has been silent for {self._timeout_s:g} s {incoming.progress()}; read the whole "
            "request, write one 8-byte number per value, and flush the standard output, or "
            "increase attack.timeout_s"
        )

    def _ended(self, incoming: _IncomingReply) -> FilterError:
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(_EXIT_WAIT_S)
        return FilterError(
            f"closed a pipe {incoming.progress()} (exit status: {self._process.returncode}); it "
            "must answer requests until its input ends"
        )

    def close_input(self) -> None:
        self._input.close()

    def stop(self) -> None:
        """Give the program a moment to exit by itself, and then kill it."""
        self.close_input()
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(_EXIT_WAIT_S)
        self.kill()

    def kill(self) -> None:
        """Kill the program and its children. Further calls do nothing."""
        if self._output.closed:
            return
        kill_group(self._process.pid)
        self._process.wait()
        self._input.close()
        self._output.close()


class _IncomingReply:
    """The buffers of one reply, which are checked as they fill up."""

    def __init__(self, header: bytes, body: memoryview) -> None:
        self._expected_header = header
        self._header = bytearray(len(header))
        self._body = body.cast("B")
        self._size = len(header) + body.nbytes
        self.received = 0  # bytes

    @property
    def is_complete(self) -> bool:
        return self.received == self._size

    def progress(self) -> str:
        return f"after writing {self.received:,} of the reply's {self._size:,} bytes"

    def free_space(self) -> list[memoryview]:
        """The buffers for the next read. The last one catches output beyond the reply's end."""
        body_received = max(self.received - len(self._header), 0)
        return [
            memoryview(self._header)[self.received :],
            self._body[body_received:],
            memoryview(bytearray(1)),
        ]

    def advance(self, count: int) -> None:
        """Accept `count` bytes that were read into `free_space`; raises FilterError if wrong."""
        self.received += count

        if not self._expected_header.startswith(self._header[: self.received]):
            start = bytes(self._header) + bytes(self._body[:_SHOWN_BYTES])
            shown = start[: min(self.received, _SHOWN_BYTES)]
            raise FilterError(
                f"wrote {shown!r} instead of the request's header; write only the unchanged header "
                "and the values, and print messages to the standard error"
            )
        if self.received > self._size:
            raise FilterError(
                f"wrote more than the reply's {self._size:,} bytes; write only the header and one "
                "8-byte number per value, and print messages to the standard error"
            )
