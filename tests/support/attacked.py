"""A server process with honest devices, and hostile peers that connect to it."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil

from comlad.experiment.toml_tables import read_experiment
from comlad_server.records.reader import RunReader
from comlad_server.setup.prepare import prepare
from comlad_server.training.inbox import transport_bound
from support.cluster import Server, devices, running, serving, wait_until
from support.paths import TESTS

__all__ = ["Attacked", "attacked", "done", "peer"]


class Attacked:
    """A server that hostile peers attack.

    Args:
        server: The server.
        options: Options of `hostile.py` that describe it.
    """

    def __init__(self, server: Server, options: tuple[str, ...]) -> None:
        self.server = server
        self.options = options
        self._process = psutil.Process(server.process.pid)
        self._run = RunReader(server.out)

    def rounds(self) -> list[dict[str, Any]]:
        """The records of the rounds closed since the last call."""
        return [record.to_json() for record in self._run.read()]

    def memory(self) -> int:
        """The server's resident memory in bytes."""
        return int(self._process.memory_info().rss)


@contextmanager
def attacked(tables: dict[str, Any], directory: Path, *honest: object) -> Iterator[Attacked]:
    """A server with these honest devices, after its first round."""
    prepared = prepare(read_experiment(tables))
    options = ("--largest", str(transport_bound(prepared.method)))
    with (
        serving(tables, directory, "--log-format", "json", fresh=True) as server,
        devices(server.address, *honest),
    ):
        wait_until(lambda: server.rounds_closed() > 0, "the first round")
        yield Attacked(server, options)


@contextmanager
def peer(target: Attacked, kind: str, device: int | None) -> Iterator[Path]:
    """A hostile process of `hostile.py`, and the file to which it writes its progress."""
    log = target.server.out.parent / f"{kind}.log"
    command = [sys.executable, "-m", "support.tools.hostile", kind]
    command += [target.server.address, "--device", str(device or 0), *target.options]
    with log.open("w") as output, running(command, stdout=output, cwd=TESTS):
        yield log


def done(log: Path) -> int:
    """The latest number in a hostile process's progress file."""
    return max(map(int, log.read_text().split()), default=0)
