"""Runs with device processes whose server is watched from outside."""

import asyncio
import json
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

from comlad.experiment import prepare, read_experiment
from comlad_deploy.processes import run_processes

__all__ = ["WatchedServer", "round_seconds", "run"]


class WatchedServer:
    """The server of a run, known from its events.

    Attributes:
        address: HOST:PORT; empty before it listens.
        closed: The number of closed rounds at its latest event.
        idle_memory: Resident bytes before the first device connected.
        memory: Resident bytes at the latest event.
        peak_memory: The most resident bytes so far.
        round_seconds: The duration of each round; set by `run`.
        result_bytes: The size of its files, of hard links once; set by `run`.
        cpu_seconds: Its processor time so far, by the number of closed rounds.
    """

    address = ""
    closed = idle_memory = memory = peak_memory = result_bytes = 0
    round_seconds: Sequence[float] = ()

    def observe(self, event: dict[str, Any]) -> None:
        """Take an event of `run_processes`."""
        if event["event"] == "listening":
            self.address = event["address"]
            children = psutil.Process().children()  # the newest, since devices start later
            self._process = max(children, key=psutil.Process.create_time)
            self.cpu_seconds: dict[int, float] = {}
            self.idle_memory = self._process.memory_info().rss
        elif event["event"] == "round":
            self.closed = event["round"] + 1
        with suppress(psutil.NoSuchProcess, FileNotFoundError):
            self.memory = self._process.memory_info().rss or self.memory
            self.cpu_seconds[self.closed] = sum(self._process.cpu_times()[:2])
            status = Path(f"/proc/{self._process.pid}/status").read_text()
            if "VmHWM:" in status:  # not of a process that has exited
                self.peak_memory = 1024 * int(status.partition("VmHWM:")[2].split()[0])


def run(
    tables: dict[str, Any],
    per_process: int = 1,
    server: WatchedServer | None = None,
    options: tuple[str, ...] = ("--checkpoint-every", "0"),
) -> dict[str, Any]:
    """Run an experiment with a server and device processes; returns its summary.

    Args:
        tables: The experiment.
        per_process: Devices in a process.
        server: Gets the events of the run.
        options: Options of comlad-server.
    """
    prepared, watch = prepare(read_experiment(tables)), (server or WatchedServer()).observe
    with tempfile.TemporaryDirectory() as directory:
        work = run_processes(prepared, Path(directory), per_process, watch, server_options=options)
        summary = asyncio.run(work)
        if server is not None:
            server.round_seconds = round_seconds(Path(directory))
            files = map(Path.stat, Path(directory).rglob("*.*"))
            server.result_bytes = sum({file.st_ino: file.st_size for file in files}.values())
    return summary


def round_seconds(directory: Path) -> list[float]:
    """The duration of each round of the run in a directory."""
    lines = (directory / "rounds.jsonl").read_text().splitlines()
    return [json.loads(line)["seconds"] for line in lines]
