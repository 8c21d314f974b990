"""A helper process of a run, such as the dashboard or a tracker.

It has a low priority, and its failure does not affect the run. It ignores the signals that stop the
run, so that it can show the last rounds. It has a socket that closes when the run ends.
"""

import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from tempfile import TemporaryFile
from threading import Thread
from typing import IO

from comlad.errors import describe_exception
from comlad.system.programs import (
    SIGNAL_POLL_S,
    accept_sigterm,
    kill_group,
    lower_priority,
    received_sockets,
    send_signal,
    start_with_sockets,
)


class SideProcess:
    """Starts a process whose module calls `run_side_process`.

    Args:
        command: The name of the module, followed by its arguments.
        warn: Called with the reason if the process fails.
        communicate: Called in a thread with the socket to the process. It must return when the
            socket closes.
        sockets: Further sockets for the process.
    """

    def __init__(
        self,
        command: Sequence[str],
        warn: Callable[[str], object],
        communicate: Callable[[socket.socket], object] = lambda link: link.recv(1),
        sockets: Sequence[socket.socket] = (),
    ) -> None:
        self._warn = warn
        self._is_stopped = False
        self._process: subprocess.Popen[bytes] | None = None
        self._files = ExitStack()
        try:
            self._link, self._child_link = socket.socketpair()
            self._files.enter_context(self._link)
            self._files.enter_context(self._child_link)
            self._output = self._output_file()
            self._errors = self._output_file()
            self._process = start_with_sockets(
                ["-P", "-m", *command],
                [self._child_link, *sockets],
                stdout=self._output,
                stderr=self._errors,
            )
        except OSError as error:
            self._files.close()
            warn(str(error))
            return

        self._threads = [
            Thread(target=self._communicate, args=[communicate], daemon=True),
            Thread(target=self._watch, args=[self._process], daemon=True),
        ]
        for thread in self._threads:
            thread.start()

    def wait(self) -> None:
        while self._process is not None and self._process.poll() is None:
            time.sleep(SIGNAL_POLL_S)

    def terminate(self) -> None:
        """Send SIGTERM to the process if it is running; its exit then is not a failure."""
        if self._process is not None and self._process.poll() is None:
            self._is_stopped = True
            send_signal(self._process.pid, signal.SIGTERM)

    def end(self, timeout_s: float) -> str:
        """Tell the process that the run is over, wait for it, and return its stdout."""
        if self._process is None:
            return ""
        with self._files:
            # This ends `communicate`. On Windows, shutting down its own end would not wake it.
            with suppress(OSError):
                self._child_link.shutdown(socket.SHUT_WR)
            try:
                self._process.wait(timeout_s)
            except subprocess.TimeoutExpired:
                self._warn(f"did not finish within {timeout_s:g} s after the run")
            finally:  # even after Ctrl-C
                if self._process.poll() is None:
                    self._is_stopped = True
                    kill_group(self._process.pid)
                for thread in self._threads:
                    thread.join()
            self._output.seek(0)
            return self._output.read()

    def _communicate(self, communicate: Callable[[socket.socket], object]) -> None:
        with suppress(OSError):  # the process has failed
            communicate(self._link)
            self._link.shutdown(socket.SHUT_WR)

    def _watch(self, process: subprocess.Popen[bytes]) -> None:
        status = process.wait()
        self._child_link.close()
        if status != 0 and not self._is_stopped:
            self._errors.seek(0)
            errors = self._errors.read().strip() or "no reason given"
            self._warn(errors.splitlines()[-1])

    def _output_file(self) -> IO[str]:
        return self._files.enter_context(TemporaryFile("w+", encoding="utf-8", errors="replace"))


def run_side_process(main: Callable[..., object], niceness: int) -> None:
    """Call the main function of a side process with its sockets and its arguments."""
    # systemd signals all processes at once, but this one must outlive the run.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    accept_sigterm()
    lower_priority(niceness)
    try:
        main(*received_sockets(), *sys.argv[1:])
    except Exception as error:
        sys.exit(describe_exception(error))
