"""The simulated operating system: a virtual clock, processes that can be killed, and entropy.

A thread runs to its end as soon as it is started. Its result arrives after the virtual time for
which it has slept, so a slow computation costs no real time.
"""

import asyncio
import random
import sys
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar, copy_context
from functools import cache
from types import ModuleType, SimpleNamespace
from typing import Any, TypeVarTuple
from unittest.mock import patch
from uuid import uuid4

from threadpoolctl import threadpool_info, threadpool_limits

from comlad.rounds.arithmetic import describe_build
from comlad_server.network.connections.streams import Stream
from comlad_server.storage.result_files import versions

_Arguments = TypeVarTuple("_Arguments")

# Every iteration of the event loop takes this long, so that time advances even if nobody sleeps.
_ITERATION_S = 1e-6
_THREAD_START_S = 1e-3
# A correct run needs far fewer, even if the server's clock beats through a hang of ten hours.
_MAX_ITERATIONS = 600_000


class StuckError(Exception):
    """The simulation is in a busy loop, or nothing is left that could wake it up."""


class Process:
    """The tasks of one start of a program. Tasks that they create belong to the same process."""

    def __init__(self) -> None:
        self.is_alive = True
        self.tasks: dict[asyncio.Task[Any], None] = {}  # an ordered set

    @property
    def is_current(self) -> bool:
        """True in the code of this process."""
        return _PROCESS.get() is self

    def spawn(self, coroutine: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        context = copy_context()
        context.run(_PROCESS.set, self)
        return asyncio.get_running_loop().create_task(coroutine, context=context)

    def kill(self) -> None:
        """Cancel all tasks. Their cleanup still runs, so first detach the disk and the network."""
        self.is_alive = False
        for task in self.tasks:
            task.cancel()


_PROCESS: ContextVar[Process | None] = ContextVar("process", default=None)


def is_alive() -> bool:
    """Return False in the cleanup code of a killed process, which would not run in reality."""
    process = _PROCESS.get()
    return process is None or process.is_alive


def now() -> float:
    """The virtual seconds since the start of the simulation."""
    return asyncio.get_running_loop().time()


def running_time() -> float:
    """The virtual seconds in which the server was not suspended."""
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    return loop.running_time()


class VirtualLoop(asyncio.BaseEventLoop):
    """An event loop without I/O, which jumps to its next timer instead of waiting for it."""

    def __init__(self) -> None:
        super().__init__()
        self._now = 0.0
        self._thread_s: float | None = None  # the time that the running thread has slept
        self._iterations = 0
        self._selector = self
        self._suspensions: list[tuple[float, float]] = []  # the start and the end of each

    def time(self) -> float:
        return self._now + (self._thread_s or 0.0)

    def running_time(self) -> float:
        time = self.time()
        return time - sum(min(end, time) - start for start, end in self._suspensions)

    def suspend_all(self, seconds: float) -> None:
        self._suspensions.append((self._now, self._now + seconds))
        self._now += seconds

    async def suspend(self, process: Process, seconds: float, rng: random.Random) -> None:
        """Hold back the callbacks of a process, and then run them in a random order."""
        held: list[Any] = []
        run = asyncio.Handle._run

        def run_or_hold(handle: Any) -> None:
            if process.is_alive and handle._context.get(_PROCESS) is process:
                held.append(handle)
            else:
                run(handle)

        start = self._now
        self._suspensions.append((start, start + seconds))
        try:
            with patch.object(asyncio.Handle, "_run", run_or_hold):
                while process.is_alive and self._now < start + seconds:
                    await asyncio.sleep(min(start + seconds - self._now, 0.1))
        finally:
            self._suspensions[-1] = (start, self._now)
            rng.shuffle(held)
            vars(self)["_ready"].extend(held)

    def sleep(self, seconds: float) -> None:
        """Replace `time.sleep`. Outside of threads, computations take no time."""
        if self._thread_s is not None:
            self._thread_s += seconds

    def select(self, timeout: float | None) -> list[Any]:
        """Advance the clock; the base class calls this in place of waiting for sockets."""
        self._iterations += 1
        if timeout is None:
            raise StuckError("all tasks wait forever")
        if self._iterations % _MAX_ITERATIONS == 0:
            raise StuckError(f"the event loop is still busy after {_MAX_ITERATIONS} iterations")
        self._now += timeout + _ITERATION_S
        return []

    def run_in_executor(
        self, executor: Any, func: Callable[[*_Arguments], Any], *args: *_Arguments
    ) -> Any:
        future = self.create_future()
        finish: Callable[[Any], None] = future.set_result
        self._thread_s = _THREAD_START_S
        try:
            outcome = func(*args)
        except Exception as error:
            outcome = error
            finish = future.set_exception
        seconds = self._thread_s
        self._thread_s = None

        def deliver() -> None:
            if not future.cancelled():
                finish(outcome)

        self.call_later(seconds, deliver)
        return future

    def create_task(self, coro: Any, **options: Any) -> Any:
        task = super().create_task(coro, **options)
        context = options.get("context")
        process = _PROCESS.get() if context is None else context.get(_PROCESS)
        if process is not None:
            process.tasks[task] = None
            task.add_done_callback(process.tasks.pop)
        return task

    def _process_events(self, events: list[Any]) -> None:
        pass

    def _write_to_self(self) -> None:
        pass


@contextmanager
def virtual_machine(seed: int) -> Iterator[VirtualLoop]:
    """Yield a loop, and replace the clocks and the entropy of this process during the block."""
    loop = VirtualLoop()
    entropy = random.Random(f"entropy {seed}")
    replacements: dict[str, Any] = {
        "time.monotonic": loop.time,
        "time.perf_counter": loop.time,
        "time.thread_time": loop.running_time,
        "time.sleep": loop.sleep,
        "random.uniform": entropy.uniform,
        "secrets.randbits": entropy.getrandbits,
        "secrets.token_bytes": entropy.randbytes,
        # Markers name real processes. Two runs of one seed must not kill each other's filters.
        "comlad.system.watchdog.secrets": SimpleNamespace(
            token_hex=lambda size: entropy.randbytes(size).hex() + uuid4().hex
        ),
        "os.fsync": lambda _: None,
    }
    # The product imports these by name. The last three are replaced only because they are slow.
    imported: dict[Any, Any] = {
        time.monotonic: loop.time,
        # The real description depends on the loaded libraries, and its length affects the timing.
        describe_build: lambda: "simulated build",
        threadpool_limits: lambda _: None,
        threadpool_info: _cached_threadpool_info,
        versions: _cached_versions,
    }

    with ExitStack() as stack:
        stack.callback(loop.close)
        for original, replacement in imported.items():
            for module in _importers(original):
                stack.enter_context(patch.object(module, original.__name__, replacement))
        for name, replacement in replacements.items():
            stack.enter_context(patch(name, replacement))
        # Otherwise the order of a set of streams would depend on their addresses in memory.
        stack.enter_context(patch.object(Stream, "__hash__", _hash_token))
        yield loop


_cached_threadpool_info = cache(threadpool_info)
_cached_versions = cache(versions)


def _hash_token(stream: Stream) -> int:
    return int.from_bytes(stream.token[:7])


@cache
def _importers(function: Callable[..., Any]) -> list[ModuleType]:
    """The modules of the product in which a function is a global name."""
    return [
        module
        for name, module in sys.modules.items()
        if name.startswith("comlad") and vars(module).get(function.__name__) is function
    ]
