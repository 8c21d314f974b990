"""An event loop that skips its waits, for tests of long timeouts."""

import asyncio
from collections.abc import Coroutine
from selectors import SelectSelector
from typing import Any

from comlad_server.network.connections.clock import RunningClock


class SkippingSelector(SelectSelector):
    """Advances a clock instead of waiting."""

    now = 0.0

    def select(self, timeout: float | None = None) -> list[Any]:
        assert timeout is not None, "deadlock"
        self.now += timeout
        return []


class FakeClock:
    """A monotonic clock that stands still until a test sets `now`."""

    def __init__(self) -> None:
        self.now = 0.0

    def __call__(self) -> float:
        return self.now


def loop_clock() -> RunningClock:
    """A clock that follows the running loop, and thus the time of `simulate`."""
    return RunningClock(lambda: asyncio.get_running_loop().time())


def suspend(seconds: float) -> None:
    """Let time pass in `simulate` without running anything, like SIGSTOP."""
    loop: Any = asyncio.get_running_loop()
    loop._selector.now += seconds


def simulate(coroutine: Coroutine[Any, Any, Any]) -> float:
    """Run a coroutine, and return the simulated seconds."""
    selector = SkippingSelector()

    class Loop(asyncio.SelectorEventLoop):
        def time(self) -> float:
            return selector.now

    with asyncio.Runner(loop_factory=lambda: Loop(selector)) as runner:
        runner.run(coroutine)
    return selector.now
