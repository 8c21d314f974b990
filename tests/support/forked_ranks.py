"""Run a function on several gloo ranks, which are forked after one import of PyTorch."""

import logging
import multiprocessing
import os
from collections.abc import Callable, Mapping
from datetime import timedelta
from logging.handlers import BufferingHandler
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

from support.cluster import PATIENCE_S, free_address


class Outcome(NamedTuple):
    """The return value or the exception of one rank, and comlad's log messages there."""

    value: Any
    error: str
    log: list[str]


def run_ranks(
    function: Callable[..., Any],
    *arguments: Any,
    size: int = 2,
    variables: Mapping[str, str] = {},
) -> list[Outcome]:
    """Call `function(rank, *arguments)` on each rank, with the variables that a launcher sets."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(
        ["comlad_device.script", "torch.distributed.fsdp", "torch._dynamo"]
    )
    host, _, port = free_address().partition(":")
    environment = {**os.environ, "MASTER_ADDR": host, "MASTER_PORT": port, "WORLD_SIZE": str(size)}

    processes = []
    readers = []
    try:
        for rank in range(size):
            reader, writer = context.Pipe(duplex=False)
            own = {**environment, "RANK": str(rank), **variables}
            process = context.Process(target=_main, args=(function, arguments, rank, own, writer))
            process.start()
            writer.close()
            processes.append(process)
            readers.append(reader)
        return [_outcome(reader) for reader in readers]
    finally:
        for process in processes:
            process.kill()
            process.join()


def init_process_group() -> None:
    import torch.distributed as dist

    dist.init_process_group("gloo", timeout=timedelta(seconds=PATIENCE_S))


def _outcome(reader: Connection) -> Outcome:
    with reader:
        assert reader.poll(2 * PATIENCE_S), "a rank hangs"
        try:
            return Outcome(*reader.recv())
        except EOFError:
            return Outcome(None, "killed", [])


def _main(
    function: Callable[..., Any],
    arguments: tuple[Any, ...],
    rank: int,
    environment: dict[str, str],
    writer: Connection,
) -> None:
    os.environ.update(environment)
    handler = BufferingHandler(capacity=1000)
    logging.getLogger("comlad").addHandler(handler)

    value = None
    error = ""
    try:
        value = function(rank, *arguments)
    except BaseException as raised:
        error = f"{type(raised).__name__}: {raised}"
    writer.send((value, error, [record.getMessage() for record in handler.buffer]))
