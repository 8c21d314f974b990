"""Handle termination signals, and limit the time that a program takes to stop.

Python runs signal handlers only between bytecode instructions, so not during a long gradient
computation. A thread therefore reads the signals from the interpreter's wakeup descriptor.
"""

import os
import signal
import socket
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import cache
from threading import Event, Lock, Thread, Timer, current_thread, local, main_thread

from comlad.system.programs import accept_sigterm, at_fork, signal_self

_NAMES = ("SIGINT", "SIGTERM", "SIGHUP", "SIGBREAK")  # the last is Ctrl-Break on Windows
_SIGNALS = [number for number in signal.Signals if number.name in _NAMES]
# After SIGTERM or SIGHUP, a program has this long to stop before it is interrupted. The whole
# shutdown must take less than the 10 s after which Docker kills a container.
_STOP_DEADLINE_S = 8.0
# An interrupted program has this long to clean up before the process exits.
_CLEAN_UP_S = 1.0
# If stopping after Ctrl-C takes this long, tell the user that a second Ctrl-C exits immediately.
_HINT_DELAY_S = 2.0
_STDERR = 2

# Hold this lock during work that must finish even after the SIGTERM deadline, such as writing a
# checkpoint.
POSTPONE_EXIT = Lock()


def handle_signals(
    handler: Callable[[int], object] = lambda _: None,
) -> AbstractContextManager[None]:
    """Call `handler` with the signal number on SIGINT, SIGTERM and SIGHUP inside the block.

    Under nohup, SIGHUP stays ignored. Outside the main thread, this does nothing.
    """
    if current_thread() is main_thread():
        accept_sigterm()
    return replacing_handlers(_NAMES, handler)


@contextmanager
def replacing_handlers(names: Collection[str], handler: Callable[[int], object]) -> Iterator[None]:
    """Like `handle_signals`, for those of the named signals that this system has."""
    with ExitStack() as stack:
        for number in signal.Signals:
            if number.name not in names or current_thread() is not main_thread():
                continue
            is_under_nohup = number.name == "SIGHUP" and signal.getsignal(number) == signal.SIG_IGN
            if not is_under_nohup:
                previous = signal.signal(number, lambda received, _: handler(received))
                stack.callback(signal.signal, number, previous)
        yield


@contextmanager
def exit_in_time(
    status: int,
    report: Callable[[str], object] = lambda _: None,
    stop: Callable[[signal.Signals], object] = lambda _: None,
) -> Iterator[None]:
    """End the process soon after a second Ctrl-C, and within 10 s after SIGTERM or SIGHUP.

    Once a signal has arrived, the deadline stays in force after the block, because Python may still
    wait for threads at exit. With uvloop, enter the block inside a coroutine, because uvloop
    replaces the wakeup descriptor when it starts.

    Args:
        status: The exit status of a forced exit.
        report: Called with a message for the user, such as the reason for a forced exit.
        stop: Called with the first signal, in a different thread.
    """
    if current_thread() is not main_thread():  # only the main thread can handle signals
        yield
        return
    _reset_signals_after_fork()

    reader, sender = socket.socketpair()  # Windows does not accept a pipe as the wakeup descriptor
    reader.setblocking(True)
    sender.setblocking(False)
    writer = sender.detach()
    deadline = _Deadline(status, report, stop)
    Thread(target=deadline.read_signals, args=(reader,), daemon=True).start()
    previous_descriptor = signal.set_wakeup_fd(writer)

    is_interrupted = False
    try:
        yield
    except KeyboardInterrupt:  # this can be raised before the thread has read the signal
        is_interrupted = True
        raise
    finally:
        if not is_interrupted and not deadline.has_received_signal:
            signal.set_wakeup_fd(previous_descriptor)
            socket.close(writer)


class _Deadline:
    """Reads signals in a thread, and forces an exit if the program does not stop in time."""

    def __init__(
        self, status: int, report: Callable[[str], object], stop: Callable[[signal.Signals], object]
    ) -> None:
        self._status = status
        self._report = report
        self._stop = stop
        self.has_received_signal = False
        self._exiting = Lock()

    def read_signals(self, reader: socket.socket) -> None:
        """Handle signals until the socket is closed. Each byte is the number of a signal."""
        with reader:
            while data := reader.recv(1):
                number = data[0]
                if number in _SIGNALS:
                    self._receive(signal.Signals(number))

    def _receive(self, number: signal.Signals) -> None:
        is_first = not self.has_received_signal
        self.has_received_signal = True
        if number != signal.SIGINT:
            # timeout(1) sends its signal twice, so a repeat must not force an immediate exit.
            _call_later(_STOP_DEADLINE_S, self._interrupt)
        elif not is_first:
            self._exit()
        elif os.isatty(_STDERR):
            hint = "stopping; press Ctrl-C again to exit immediately"
            _call_later(_HINT_DELAY_S, lambda: self._report(hint))
        if is_first:
            self._stop(number)

    def _interrupt(self) -> None:
        """Simulate a second Ctrl-C, whose handler can still end child processes or save results."""
        with POSTPONE_EXIT:
            signal_self(signal.SIGINT)
        self._exit()

    def _exit(self) -> None:
        self._exiting.acquire()  # never released, so that only one thread reports
        Event().wait(_CLEAN_UP_S)
        with suppress(OSError, ValueError):  # the terminal may be gone
            self._report("stopped in the middle of a computation; checkpoints are kept")
        os._exit(self._status)


def _call_later(seconds: float, function: Callable[[], object]) -> None:
    timer = Timer(seconds, function)
    timer.daemon = True
    timer.start()


@cache  # once per process
def _reset_signals_after_fork() -> None:
    """Reset the handlers and the wakeup descriptor in forked `multiprocessing` workers.

    A worker would otherwise write its signals to the parent's wakeup descriptor, so the SIGTERM
    with which a pool ends its workers would stop the parent. Signals are blocked during the fork,
    so that none arrives before the reset.
    """
    thread = local()

    def block() -> None:
        thread.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)

    def unblock() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, thread.mask)

    def reset() -> None:
        signal.set_wakeup_fd(-1)
        for number in _SIGNALS:
            if callable(signal.getsignal(number)):
                signal.signal(number, signal.SIG_DFL)
        unblock()

    at_fork(before=block, after_in_parent=unblock, after_in_child=reset)
