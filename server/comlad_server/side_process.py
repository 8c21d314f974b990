"""A helper process of a run, such as the dashboard or a tracker.

It has a low priority, and its failure does not affect the run. It ignores the signals that stop the
run, so that it can show the last rounds. Its stdin is a socket that closes when the run ends.
"""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from tempfile import TemporaryFile
from threading import Thread

from comlad.errors import describe_exception


class SideProcess:
    """Starts a process whose module calls `run_side_process`.

    Args:
        command: The name of the module, followed by its arguments.
        warn: Called with the reason if the process fails.
        communicate: Called in a thread with the socket to the process. It must return when the
            socket closes.
        descriptors: File descriptors that the process inherits.
    """

    def __init__(
        self,
        command: Sequence[str],
        warn: Callable[[str], object],
        communicate: Callable[[socket.socket], object] = lambda link: link.recv(1),
        descriptors: Sequence[int] = (),
    ) -> None:
        self._warn = warn
        self._is_killed = False
        self._process: subprocess.Popen[bytes] | None = None
        self._files = ExitStack()
        try:
            self._link, child_link = socket.socketpair()
            self._files.enter_context(self._link)
            self._files.enter_context(child_link)
            self._output = self._files.enter_context(TemporaryFile("w+"))  # noqa: SIM115  # see `end`
            self._errors = self._files.enter_context(TemporaryFile("w+"))  # noqa: SIM115  # see `end`
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-m", *command],
                stdin=child_link.fileno(),
                stdout=self._output,
                stderr=self._errors,
                pass_fds=descriptors,
                env=process_environment(),
                start_new_session=True,
            )
        except OSError as error:
            self._files.close()
            warn(str(error))
            return

        child_link.close()
        self._thread = Thread(target=self._follow, args=(self._process, communicate), daemon=True)
        self._thread.start()

    def wait(self) -> None:
        if self._process is not None:
            self._process.wait()

    def kill(self, number: signal.Signals | None = None) -> None:
        """Kill or signal the process if it is running; its exit then is not a failure."""
        if self._process is not None and self._process.poll() is None:
            self._is_killed = True
            self._process.send_signal(number or signal.SIGKILL)

    def end(self, timeout_s: float) -> str:
        """Tell the process that the run is over, wait for it, and return its stdout."""
        if self._process is None:
            return ""
        with self._files:
            with suppress(OSError):
                self._link.shutdown(socket.SHUT_RD)  # ends `communicate`
            try:
                self._process.wait(timeout_s)
            except subprocess.TimeoutExpired:
                self._warn(f"did not finish within {timeout_s:g} s after the run")
            finally:  # even after Ctrl-C
                self.kill()
                self._thread.join()
            self._output.seek(0)
            return self._output.read()

    def _follow(
        self, process: subprocess.Popen[bytes], communicate: Callable[[socket.socket], object]
    ) -> None:
        with suppress(OSError):  # the process has failed
            communicate(self._link)
            self._link.shutdown(socket.SHUT_WR)

        status = process.wait()
        was_killed_by_others = status < 0 and not self._is_killed  # negative means a signal
        if status > 0 or was_killed_by_others:
            self._errors.seek(0)
            errors = self._errors.read().strip() or "no reason given"
            self._warn(errors.splitlines()[-1])


def run_side_process(main: Callable[..., object], niceness: int) -> None:
    """Call the main function of a side process with its socket and its arguments."""
    # systemd signals all processes at once, but this one must outlive the run.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    with suppress(OSError):  # not allowed in some sandboxes
        os.nice(niceness)
    try:
        link = socket.socket(fileno=os.dup(0))  # stdin
        main(link, *sys.argv[1:])
    except Exception as error:
        sys.exit(describe_exception(error))


def process_environment() -> dict[str, str]:
    """The environment for a child process, with one BLAS thread to save memory."""
    return {**os.environ, "OPENBLAS_NUM_THREADS": "1", "OMP_NUM_THREADS": "1"}
