"""The CPU time, memory and bytes of a round over gRPC, on the server and on an honest device."""

import time
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import psutil

from benchmarks.harness import WatchedServer, peak_memory, run
from comlad_server.records.events.base import Event
from comlad_server.records.events.training import RoundProgress


class Usage(NamedTuple):
    """The CPU seconds of a process per round, and its peak resident bytes."""

    cpu_seconds: float
    peak_bytes: float


class RoundCosts(NamedTuple):
    """The costs of a round. Bytes are per device process."""

    seconds: float
    server: Usage
    device: Usage
    bytes_down: float
    bytes_up: float


class _WatchedRun(WatchedServer):
    """Reads the server and the honest device processes after each round."""

    def __init__(self) -> None:
        # The total CPU seconds and the peak bytes so far, by process id and round.
        self.readings: dict[int, dict[int, tuple[float, int]]] = {}

    def observe(self, event: Event) -> None:
        super().observe(event)
        if not isinstance(event, RoundProgress):
            return
        for child in psutil.Process().children():
            with suppress(psutil.Error, OSError):  # the process has ended
                if child == self.process or "comlad_device" in child.cmdline():
                    reading = (_cpu_seconds(child.pid), peak_memory(child.pid))
                    self.readings.setdefault(child.pid, {})[event.round] = reading


def round_costs(tables: dict[str, Any], per_process: int = 1) -> RoundCosts:
    """Run an experiment, and return medians over its rounds and over its honest processes.

    The first round includes the start, and the last one the final evaluation, so neither counts.
    Bytes are TCP payload, and devices keep their states in files.
    """
    watched = _WatchedRun()
    with TemporaryDirectory(dir=".") as state:  # /tmp may be in memory
        run(tables, per_process, watched, state=Path(state).absolute())

    usages = {pid: _usage(each, tables["rounds"]) for pid, each in watched.readings.items()}
    server = usages.pop(watched.process.pid)
    device = Usage(*map(median, zip(*usages.values(), strict=True)))

    lines = watched.round_lines[1:-1]
    processes = tables["devices"]["count"] / per_process
    down, up = (sum(line["bytes"][way]["tcp"] for line in lines) for way in ("down", "up"))
    return RoundCosts(
        seconds=median(line["seconds"] for line in lines),
        server=server,
        device=device,
        bytes_down=down / len(lines) / processes,
        bytes_up=up / len(lines) / processes,
    )


def _usage(readings: dict[int, tuple[float, int]], rounds: int) -> Usage:
    counted = [round for round in readings if round < rounds - 1]
    seconds = [
        (readings[end][0] - readings[start][0]) / (end - start) for start, end in pairwise(counted)
    ]
    return Usage(cpu_seconds=median(seconds), peak_bytes=readings[counted[-1]][1])


def _cpu_seconds(pid: int) -> float:
    """The CPU time of a process, with a finer resolution than psutil's 10 ms."""
    clock_id = (~pid << 3) | 2  # Linux's encoding, which Python has no function for
    return time.clock_gettime(clock_id)
