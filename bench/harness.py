"""Run and measure the benchmarks' processes, and format the tables of docs/results/speed.md."""

import asyncio
import json
import os
import platform
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from datetime import date
from multiprocessing import get_context
from pathlib import Path
from pkgutil import resolve_name
from statistics import median
from subprocess import DEVNULL, PIPE, Popen
from tempfile import TemporaryDirectory
from timeit import timeit
from typing import Any

import numpy as np
import psutil

from comlad.experiment import prepare, read_experiment
from comlad_deploy.processes import run_processes, server_command
from comlad_lab.tables import Table
from comlad_server.result_files import write_experiment_file

Rows = Iterator[Sequence[str | float]]  # the first row has the column headings


class WatchedServer:
    """Measurements of a server process, updated on each of its events."""

    address = ""
    closed = 0  # the number of completed rounds
    memory = peak_memory = 0  # resident bytes
    result_bytes = 0  # the size of the output directory, counting hard links once
    round_seconds: Sequence[float] = ()

    def observe(self, event: dict[str, Any]) -> None:
        if event["event"] == "listening":
            self.address = event["address"]
            children = psutil.Process().children()  # the devices have not started yet
            self.process = max(children, key=psutil.Process.create_time)
            self.cpu_seconds: dict[int, float] = {}  # cumulative, by `closed`
        elif event["event"] == "round":
            self.closed = event["round"] + 1
        with suppress(psutil.NoSuchProcess, FileNotFoundError):
            self.memory = self.process.memory_info().rss or self.memory
            self.cpu_seconds[self.closed] = sum(self.process.cpu_times()[:2])
            self.peak_memory = peak_memory(self.process.pid) or self.peak_memory


def run(
    tables: dict[str, Any],
    per_process: int = 1,
    server: WatchedServer | None = None,
    options: tuple[str, ...] = ("--checkpoint-every", "0"),
) -> dict[str, Any]:
    """Run an experiment and return its summary; `options` are passed to comlad-server."""
    prepared = prepare(read_experiment(tables))
    watch = (server or WatchedServer()).observe
    with TemporaryDirectory() as directory:
        work = run_processes(prepared, Path(directory), per_process, watch, server_options=options)
        summary = asyncio.run(work)
        if server is not None:
            lines = Path(directory, "rounds.jsonl").read_text().splitlines()
            server.round_seconds = [json.loads(line)["seconds"] for line in lines]
            files = map(Path.stat, Path(directory).rglob("*.*"))
            server.result_bytes = sum({file.st_ino: file.st_size for file in files}.values())
    return summary


@contextmanager
def serving(tables: dict[str, Any], *options: str) -> Iterator[WatchedServer]:
    """Run a server without devices until the block ends."""
    experiment = read_experiment(tables)
    server = WatchedServer()
    with TemporaryDirectory() as directory:
        file = write_experiment_file(Path(directory), experiment)
        command = server_command(file, Path(directory, "out"), ["--listen=127.0.0.1:0", *options])
        with Popen(command, stdout=PIPE) as process, ThreadPoolExecutor(1) as reader:
            try:
                events = map(json.loads, process.stdout or ())
                server.observe(next(events))
                reader.submit(list, map(server.observe, events))
                yield server
            finally:
                process.kill()


@contextmanager
def running(*commands: list[str]) -> Iterator[None]:
    """Run the Python interpreter with each list of arguments until the block ends."""
    with ExitStack() as stack:
        processes = []
        for arguments in commands:
            processes += [stack.enter_context(Popen([sys.executable, *arguments], stdout=DEVNULL))]
            stack.callback(processes[-1].kill)
        yield
        if failed := [process.args for process in processes if process.poll()]:
            raise RuntimeError(f"the measurement is invalid, because {failed[0]!r} failed")


def peak_memory(pid: int) -> int:
    """The largest resident bytes of a process so far; 0 once it has exited."""
    found = re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
    return 1024 * int(found[1]) if found else 0


def in_new_process(function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a function without the threads and the memory of earlier measurements."""
    with ProcessPoolExecutor(1, get_context("spawn")) as process:
        return process.submit(function, *arguments).result()


def median_seconds(
    functions: Sequence[Callable[[], object]], repeat: int, clock: Any = time.process_time
) -> list[float]:
    """The median time of each function. Calls are interleaved, so noise affects all equally."""
    times = [[timeit(each, timer=clock, number=1) for each in functions] for _ in range(repeat)]
    return [median(column) for column in zip(*times, strict=True)]


def measured_table(function: str) -> str:
    """Run the benchmark MODULE:FUNCTION, and return its table with the date and the machine."""
    return f"{markdown(resolve_name(function)())}\n\n{describe_machine()}"


def markdown(rows: Rows) -> str:
    columns, *cells = ([*map(_format, row)] for row in rows)
    return Table(columns, cells).to_markdown()


def with_table(page: str, title: str, table: str) -> str:
    """Replace a section of a page from its table on, or append a new section."""
    if old := re.search(rf"(?ms)^## {re.escape(title)}\n.*?^(\|.*?)\s*(?=^## |\Z)", page):
        return page[: old.start(1)] + table + page[old.end(1) :]
    return f"{page}\n## {title}\n\n{table}\n"


def describe_machine() -> str:
    info = Path("/proc/cpuinfo")
    names = re.findall(r"model name\s*: (.*)", info.read_text() if info.exists() else "")
    commit = _git("rev-parse", "--short", "HEAD") or "unknown"
    if _git("diff", "--name-only", "HEAD", "--", ":/*.py"):
        commit += "-dirty"
    return (
        f"Measured on {date.today()} with {os.cpu_count()} cores of "
        f"{names[0] if names else platform.machine()}, Python {platform.python_version()} and "
        f"numpy {np.__version__}, at commit {commit}."
    )


def _format(cell: str | float) -> str:
    """Format a float with about three significant digits."""
    if isinstance(cell, float):
        return f"{cell:,.{sum(abs(cell) < limit for limit in (100, 10, 0.1))}f}"
    return cell if isinstance(cell, str) else f"{cell:,}"


def _git(*words: str) -> str:
    command = ["git", "-C", str(Path(__file__).parent), *words]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
