"""Signals that end a run at a point where its results are complete."""

import asyncio
import signal
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any, TypeVar

from comlad.process.signals import handle_signals

__all__ = ["defer_interrupts", "interrupt_on_signals", "run_until_signal"]

T = TypeVar("T")


@contextmanager
def defer_interrupts() -> Iterator[Callable[[], None]]:
    """Defer signals until the function that this yields is called; it raises KeyboardInterrupt.

    A second signal raises KeyboardInterrupt at once. It is raised only once, so that further
    signals do not stop an interrupted run from writing its results.
    """
    received = raised = False

    def handle(number: int) -> None:
        nonlocal received
        if received:
            interrupt()
        received = True

    def check() -> None:
        if received:
            interrupt()

    def interrupt() -> None:
        nonlocal raised
        if not raised:
            raised = True
            raise KeyboardInterrupt

    with handle_signals(handle):
        yield check


def interrupt_on_signals() -> AbstractContextManager[None]:
    """Raise KeyboardInterrupt on SIGTERM and SIGHUP, too, and not only on Ctrl-C."""
    return handle_signals(lambda number: signal.default_int_handler(number, None))


def run_until_signal(work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine; the first signal cancels it, and a further Ctrl-C its cleaning up.

    Raises:
        KeyboardInterrupt: It was cancelled.
    """
    canceller: Future[Callable[[], object]] = Future()

    async def run() -> T:
        task = asyncio.ensure_future(work)

        def cancel(number: int) -> None:
            if number == signal.SIGINT or not task.cancelling():
                task.cancel()

        canceller.set_result(lambda: task.get_loop().call_soon_threadsafe(cancel, signal.SIGINT))
        try:
            with handle_signals(
                lambda number: task.get_loop().call_soon_threadsafe(cancel, number)
            ):
                return await task
        except asyncio.CancelledError as error:
            raise KeyboardInterrupt from error

    if not _has_loop():
        return asyncio.run(run())
    with ThreadPoolExecutor(1) as thread:  # that of a notebook has an event loop already
        try:
            return thread.submit(asyncio.run, run()).result()
        except KeyboardInterrupt:
            with suppress(RuntimeError):  # it has just ended
                canceller.result()()
            raise


def _has_loop() -> bool:
    with suppress(RuntimeError):
        return asyncio.get_running_loop().is_running()
    return False
