"""Handle signals so that an interrupted run still writes complete results."""

import asyncio
import signal
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any

from comlad.system.programs import SIGNAL_POLL_S, run_coroutine
from comlad.system.signals import handle_signals


@contextmanager
def defer_interrupts() -> Iterator[Callable[[], None]]:
    """Defer signals until the caller reaches a point at which it can stop safely.

    Yields a function that raises KeyboardInterrupt if a signal has arrived. A second signal raises
    KeyboardInterrupt immediately. The exception is raised only once, so that further signals cannot
    stop an interrupted run from writing its results.
    """
    received = False
    raised = False

    def handle(number: int) -> None:
        nonlocal received
        check()
        received = True

    def check() -> None:
        nonlocal raised
        if received and not raised:
            raised = True
            raise KeyboardInterrupt

    with handle_signals(handle):
        yield check


def interrupt_on_signals() -> AbstractContextManager[None]:
    """Raise KeyboardInterrupt on SIGTERM and SIGHUP as well as on Ctrl-C."""
    return handle_signals(lambda number: signal.default_int_handler(number, None))


def run_until_signal[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine to completion, and return its result.

    The first signal cancels the coroutine and raises KeyboardInterrupt. Pressing Ctrl-C again also
    cancels the coroutine's cleanup.
    """
    # Once the work has started, this future holds a function with which another thread can cancel
    # it.
    canceller: Future[Callable[[], object]] = Future()

    async def run() -> T:
        task = asyncio.ensure_future(work)

        def cancel(number: int) -> None:
            if number == signal.SIGINT or not task.cancelling():
                task.cancel()

        call_soon = task.get_loop().call_soon_threadsafe
        canceller.set_result(lambda: call_soon(cancel, signal.SIGINT))
        try:
            with handle_signals(lambda number: call_soon(cancel, number)):
                return await task
        except asyncio.CancelledError as error:
            raise KeyboardInterrupt from error

    if not _has_running_loop():
        return run_coroutine(run())
    with ThreadPoolExecutor(1) as thread:  # a notebook's main thread already runs an event loop
        try:
            future = thread.submit(run_coroutine, run())
            while not future.done():
                wait([future], timeout=SIGNAL_POLL_S)
            return future.result()
        except KeyboardInterrupt:
            with suppress(RuntimeError):  # the loop has just closed
                cancel_work = canceller.result()
                cancel_work()
            raise


def _has_running_loop() -> bool:
    with suppress(RuntimeError):
        return asyncio.get_running_loop().is_running()
    return False
