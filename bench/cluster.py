"""Run an experiment with device processes, and monitor the server's memory and CPU time."""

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


class WatchedServer:
    """Measurements of a server process, updated on each of its events.

    Attributes:
        closed: The number of completed rounds.
        memory: The current resident bytes.
        cpu_seconds: The cumulative CPU time, by the number of completed rounds.
        result_bytes: The size of the output directory, counting hard links once.
    """

    address = ""
    closed = memory = peak_memory = result_bytes = 0
    round_seconds: Sequence[float] = ()

    def observe(self, event: dict[str, Any]) -> None:
        if event["event"] == "listening":
            self.address = event["address"]
            children = psutil.Process().children()  # the devices have not started yet
            self._process = max(children, key=psutil.Process.create_time)
            self.cpu_seconds: dict[int, float] = {}
        elif event["event"] == "round":
            self.closed = event["round"] + 1
        with suppress(psutil.NoSuchProcess, FileNotFoundError):
            self.memory = self._process.memory_info().rss or self.memory
            self.cpu_seconds[self.closed] = sum(self._process.cpu_times()[:2])
            status = Path(f"/proc/{self._process.pid}/status").read_text()
            if "VmHWM:" in status:  # absent once the process has exited
                self.peak_memory = 1024 * int(status.partition("VmHWM:")[2].split()[0])


def run(
    tables: dict[str, Any],
    per_process: int = 1,
    server: WatchedServer | None = None,
    options: tuple[str, ...] = ("--checkpoint-every", "0"),
) -> dict[str, Any]:
    """Run an experiment and return its summary; `options` are passed to comlad-server."""
    prepared, watch = prepare(read_experiment(tables)), (server or WatchedServer()).observe
    with tempfile.TemporaryDirectory() as directory:
        work = run_processes(prepared, Path(directory), per_process, watch, server_options=options)
        summary = asyncio.run(work)
        if server is not None:
            lines = Path(directory, "rounds.jsonl").read_text().splitlines()
            server.round_seconds = [json.loads(line)["seconds"] for line in lines]
            files = map(Path.stat, Path(directory).rglob("*.*"))
            server.result_bytes = sum({file.st_ino: file.st_size for file in files}.values())
    return summary
