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

    `warn` gets the reason if it fails. `communicate` uses its socket, in a thread, until it closes.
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
            self._link, other = map(self._files.enter_context, socket.socketpair())
            self._output = self._files.enter_context(TemporaryFile("w+"))  # noqa: SIM115  # see `end`
            self._errors = self._files.enter_context(TemporaryFile("w+"))  # noqa: SIM115  # see `end`
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-m", *command],
                stdin=other.fileno(),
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
        other.close()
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
        """Tell the process that the run is over, and wait for it; returns its stdout."""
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
        if status > 0 or (status < 0 and not self._is_killed):  # negative: by a signal
            self._errors.seek(0)
            self._warn((self._errors.read().strip() or "no reason given").splitlines()[-1])


def run_side_process(main: Callable[..., object], niceness: int) -> None:
    """Call the main function of a side process with its socket and its arguments."""
    # systemd signals all processes at once, but this one must outlive the run.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    with suppress(OSError):  # not allowed in some sandboxes
        os.nice(niceness)
    try:
        main(socket.socket(fileno=os.dup(0)), *sys.argv[1:])
    except Exception as error:
        sys.exit(describe_exception(error))


def process_environment() -> dict[str, str]:
    """The environment for a child process, with one BLAS thread to save memory."""
    return {**os.environ, "OPENBLAS_NUM_THREADS": "1", "OMP_NUM_THREADS": "1"}
