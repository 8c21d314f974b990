"""Thread pools that survive a fork, PyTorch's thread count, and the cores available to them."""

import os
import sys
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import lru_cache

# Once comlad has changed PyTorch's thread count, this list contains the original count.
_original_torch_threads: list[int] = []


def fork_safe_pool(
    workers: int, name: str, initializer: Callable[[], object] | None = None
) -> Callable[[], ThreadPoolExecutor]:
    """Return a function that gets a thread pool, and that creates a new pool after a fork.

    A forked child inherits a pool without its threads, and would wait for them forever.

    Args:
        workers: The maximum number of threads.
        name: The prefix of the threads' names.
        initializer: A function that each thread calls when it starts.
    """

    @lru_cache(1)
    def pool(_pid: int) -> ThreadPoolExecutor:
        return ThreadPoolExecutor(workers, name, initializer)

    pool(os.getpid())  # create it now, so that concurrent first calls cannot create two pools
    return lambda: pool(os.getpid())


def use_torch_threads(count: int) -> None:
    """Set PyTorch's thread count for the calling thread, and for threads that start later.

    PyTorch must already be imported.
    """
    torch = sys.modules["torch"]
    # Reading the count initializes this thread, which would otherwise adopt a later setting.
    before = torch.get_num_threads()
    if before != count:
        if not _original_torch_threads:
            _original_torch_threads.append(before)
        torch.set_num_threads(count)


@contextmanager
def restoring_torch_threads() -> Iterator[None]:
    """Restore PyTorch's thread count after the block, even if the block imports PyTorch first."""
    torch = sys.modules.get("torch")
    count = torch.get_num_threads() if torch else None
    try:
        yield
    finally:
        if count is None and _original_torch_threads:
            count = _original_torch_threads[0]
        if count is not None:
            sys.modules["torch"].set_num_threads(count)


def pin_to_cores(cores: Sequence[int]) -> None:
    """Run this process only on the cores with these IDs, if the system allows that."""
    with suppress(AttributeError, OSError):  # only Linux has it, and a sandbox may forbid it
        os.sched_setaffinity(0, cores)


def available_cores() -> int:
    """The number of cores on which this process may run."""
    return len(usable_cores())


def usable_cores() -> list[int]:
    """The sorted IDs of the cores on which this process may run."""
    with suppress(AttributeError, OSError):  # macOS lacks it, and a sandbox may forbid it
        return sorted(os.sched_getaffinity(0))
    return list(range(os.cpu_count() or 1))
