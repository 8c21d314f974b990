"""Count the bytes that PyTorch copies between the host and any kind of GPU."""

from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch


@dataclass
class Copies:
    """The bytes that were copied to a GPU and from a GPU."""

    uploaded: int = 0
    downloaded: int = 0


@contextmanager
def counting_copies() -> Iterator[Copies]:
    """Count the copies of this thread, of backward passes and of tasks in thread pools.

    This covers `cpu`, `cuda`, `to`, `copy_`, `tolist`, `torch.tensor` and pickling, but not single
    numbers, as from `item`.
    """
    from torch.utils._python_dispatch import TorchDispatchMode

    copies = Copies()
    submit = ThreadPoolExecutor.submit

    class Counter(TorchDispatchMode):  # type: ignore[misc]
        def __torch_dispatch__(
            self, operation: Any, types: Any, arguments: Any = (), options: Any = None
        ) -> Any:
            result = operation(*arguments, **(options or {}))
            _count_operation(copies, operation.overloadpacket.__name__, arguments, result)
            return result

    def submit_counted(
        pool: ThreadPoolExecutor, task: Callable[..., Any], /, *arguments: Any, **options: Any
    ) -> Future[Any]:
        def run() -> Any:
            with Counter():  # a mode applies to one thread
                return task(*arguments, **options)

        return submit(pool, run)

    with Counter(), patch.object(ThreadPoolExecutor, "submit", submit_counted):
        yield copies


def _count_operation(copies: Copies, name: str, arguments: Any, result: Any) -> None:
    if name in ("to", "_to_copy"):
        _count_copy(copies, source=arguments[0], target=result)
    elif name == "copy_":
        _count_copy(copies, source=arguments[1], target=arguments[0])
    elif name == "_foreach_copy_":
        for target, source in zip(arguments[0], arguments[1], strict=True):
            _count_copy(copies, source=source, target=target)
    elif name == "lift_fresh" and not result.is_cpu:  # `torch.tensor` hides its copy
        copies.uploaded += result.nbytes


def _count_copy(copies: Copies, *, source: Any, target: Any) -> None:
    if source.is_cpu and not target.is_cpu:
        copies.uploaded += target.nbytes
    elif target.is_cpu and not source.is_cpu:
        copies.downloaded += source.nbytes
