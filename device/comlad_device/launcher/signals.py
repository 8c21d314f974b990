"""Forward a device's signals to its training script, and wait for the script.

- A *termination* (SIGTERM, SIGINT, SIGHUP, SIGQUIT) is forwarded once. The device keeps serving the
  script until the script exits, however long that takes, and then exits too. A further Ctrl-C kills
  the script.
- A *warning* (SIGUSR1, SIGUSR2, SIGURG, SIGXCPU), with which schedulers announce a time limit, is
  forwarded if the script has a handler for it. It never ends the device.

A second signal could interrupt a script while it saves, so the script must get each one only once.
It runs in its own session, where a terminal's Ctrl-C does not reach it. Slurm and systemd can
signal all processes of a job at once; `_Canary` detects that, and nothing is forwarded then. On
Windows, the console sends Ctrl-C to the script too, and SIGTERM kills it.
"""

import logging
import os
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from queue import SimpleQueue
from threading import Event, Thread

import psutil

from comlad.system.programs import OWN_GROUP, SIGNAL_POLL_S, accept_sigterm
from comlad.system.signals import replacing_handlers
from comlad.system.watchdog import end_marked_processes, marked_processes
from comlad_device import INTERRUPTED
from comlad_device.launcher.launcher import ScriptLauncher
from comlad_device.launcher.signal_targets import (
    is_ignored,
    is_running,
    send,
    termination_targets,
    warning_targets,
)

logger = logging.getLogger(__name__)

_TERMINATIONS = ("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT", "SIGBREAK")
_WARNINGS = ("SIGUSR1", "SIGUSR2", "SIGURG", "SIGXCPU")
# The time within which a signal to a whole job reaches all of its processes.
_BROADCAST_S = 0.25
# After the script has exited, the device has this long to deliver its last update.
DELIVERY_S = 60.0
_POLL_S = 0.05


class SignalForwarder:
    """Forwards signals from a thread, so that it does not matter what the device is doing.

    Args:
        scripts: The launcher of the script. A termination closes it.
        marker: The environment variable that all processes of the script have; see `watchdog`.
    """

    def __init__(self, scripts: ScriptLauncher, marker: str) -> None:
        self._scripts = scripts
        self._marker = marker
        self._received: SimpleQueue[signal.Signals | None] = SimpleQueue()
        self._script_has_ended = Event()  # after a termination

    @contextmanager
    def forwarding(self) -> Iterator[None]:
        """Forward signals during the block. After a termination, its end waits for the script."""
        with ExitStack() as stack:
            canary = _Canary()
            stack.callback(canary.close)
            stack.enter_context(replacing_handlers(_TERMINATIONS + _WARNINGS, self._enqueue))
            accept_sigterm()
            Thread(target=self._forward_all, args=[canary], daemon=True).start()
            try:
                yield
            finally:
                while self._scripts.is_closed and not self._script_has_ended.is_set():
                    self._script_has_ended.wait(SIGNAL_POLL_S)
                self._received.put(None)

    def _enqueue(self, number: int) -> None:
        self._received.put(signal.Signals(number))

    def _forward_all(self, canary: _Canary) -> None:
        while (number := self._received.get()) is not None:
            if number.name in _WARNINGS:
                self._warn(number, canary)
            elif not self._scripts.is_closed:
                self._terminate(number, canary)
            elif number == signal.SIGINT:
                end_marked_processes(self._marker, grace_s=0)
                os._exit(INTERRUPTED)

    def _warn(self, number: signal.Signals, canary: _Canary) -> None:
        """Forward a warning signal to the scripts that handle it."""
        self._scripts.allow_time_to_save()
        if canary.has_received(number):
            return

        targets = warning_targets(marked_processes(self._marker), number)
        for process in targets:
            send(process, number)
        logger.info("received %s; script processes that handle it: %d", number.name, len(targets))

    def _terminate(self, number: signal.Signals, canary: _Canary) -> None:
        """Forward a termination signal, and exit after the scripts."""
        self._scripts.close()
        targets = termination_targets(marked_processes(self._marker), number)
        if self._scripts.current is None and not targets:
            os._exit(INTERRUPTED)  # safe, because a device saves its state before each reply

        logger.info("received %s; waiting for the script to exit (Ctrl-C kills it)", number.name)
        is_delivered = canary.has_received(number)
        for process in targets:
            if is_ignored(process, number):
                send(process, signal.SIGTERM)
            elif not is_delivered:
                send(process, number)
        Thread(target=self._exit_after, args=[targets], daemon=True).start()

    def _exit_after(self, targets: Sequence[psutil.Process]) -> None:
        """Wait for the script, and then end the device unless it has ended by itself."""
        try:
            while any(is_running(process) for process in targets):
                time.sleep(_POLL_S)
            end_marked_processes(self._marker)  # any that the script has left behind
        finally:
            self._script_has_ended.set()
        time.sleep(DELIVERY_S)
        os._exit(INTERRUPTED)


class _Canary:
    """An idle process that only a signal to the whole job can reach, and that dies of it."""

    def __init__(self) -> None:
        self._process = self._start()

    def has_received(self, number: signal.Signals) -> bool:
        """Return True if this process is being sent the same signal as the device."""
        if self._process is None:
            return False
        with suppress(subprocess.TimeoutExpired):
            status = self._process.wait(_BROADCAST_S)
            self.close()
            self._process = self._start()
            return status == -number
        return False

    def close(self) -> None:
        if self._process is not None:
            with self._process:
                self._process.kill()

    @staticmethod
    def _start() -> subprocess.Popen[bytes] | None:
        with suppress(OSError):  # a minimal container may lack the program
            return subprocess.Popen(
                ["cat"], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, **OWN_GROUP
            )
        return None


def ignoring_signals(*, terminations: bool) -> AbstractContextManager[None]:
    """Survive warnings, and optionally terminations, in a device that has started no script."""
    names = _WARNINGS + _TERMINATIONS if terminations else _WARNINGS
    return replacing_handlers(names, lambda _: None)
