"""Run experiments with real processes, and monitor the server's memory and CPU time."""

import asyncio
import json
import re
import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from subprocess import DEVNULL, PIPE, Popen
from typing import Any

import psutil

from comlad.experiment import prepare, read_experiment
from comlad_deploy.processes import Watch, run_processes, server_command
from comlad_server.result_files import write_experiment_file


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
            self.peak_memory = peak_memory(self._process.pid) or self.peak_memory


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


@contextmanager
def serving(
    tables: dict[str, Any], directory: Path, *options: str, watch: Watch = lambda _: None
) -> Iterator[tuple[Popen[bytes], str]]:
    """Start a server without devices, and yield it and its address. It writes to directory/out."""
    file = write_experiment_file(directory, read_experiment(tables))
    command = server_command(file, directory / "out", ["--listen=127.0.0.1:0", *options])
    with Popen(command, stdout=PIPE) as server, ThreadPoolExecutor(1) as reader:
        try:
            events = map(json.loads, server.stdout or ())
            watch(listening := next(events))
            reader.submit(list, map(watch, events))
            yield server, listening["address"]
        finally:
            server.kill()


@contextmanager
def running(*commands: list[str]) -> Iterator[None]:
    """Run programs until the block ends."""
    with ExitStack() as stack:
        for command in commands:
            stack.callback(stack.enter_context(Popen(command, stdout=DEVNULL)).kill)
        yield


def peak_memory(pid: int) -> int:
    """The largest resident bytes of a process so far; 0 once it has exited."""
    found = re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
    return 1024 * int(found[1]) if found else 0
