"""Run and measure the benchmarks' processes, and format the tables of the speed report."""

import asyncio
import json
import os
import platform
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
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

from comlad.config.saved import RESOLVED_FILE
from comlad.experiment.toml_tables import read_experiment
from comlad_cli.output.tables import Table
from comlad_deploy.local import server_command
from comlad_deploy.processes import run_processes
from comlad_server.records.events.base import Event, parse_event
from comlad_server.records.events.startup import ServerListening
from comlad_server.records.events.training import RoundProgress
from comlad_server.setup.prepare import prepare
from comlad_server.storage.result_files import write_experiment_file

Rows = Iterator[Sequence[str | float]]  # the first row has the column headings


class WatchedServer:
    """Measurements of a server process, updated on each of its events."""

    address = ""
    closed = 0  # the number of completed rounds
    memory = 0  # resident bytes
    peak_memory = 0
    result_bytes = 0  # the size of the output directory, counting hard links once
    round_lines: Sequence[dict[str, Any]] = ()  # the contents of rounds.jsonl

    @property
    def round_seconds(self) -> list[float]:
        return [line["seconds"] for line in self.round_lines]

    def observe(self, event: Event) -> None:
        """Record an event from the server's standard output, and measure the process."""
        if isinstance(event, ServerListening):
            self.address = event.address
            children = psutil.Process().children()  # the devices have not started yet
            self.process = max(children, key=lambda child: (child.create_time(), child.pid))
            self.cpu_seconds: dict[int, float] = {}  # cumulative, by `closed`
        elif isinstance(event, RoundProgress):
            self.closed = event.round + 1

        # A process that has exited reports a memory of 0, so keep the last values in that case.
        with suppress(psutil.NoSuchProcess, FileNotFoundError):
            self.memory = self.process.memory_info().rss or self.memory
            times = self.process.cpu_times()
            self.cpu_seconds[self.closed] = times.user + times.system
            self.peak_memory = peak_memory(self.process.pid) or self.peak_memory


def run(
    tables: dict[str, Any],
    per_process: int = 1,
    server: WatchedServer | None = None,
    options: tuple[str, ...] = ("--checkpoint-every", "0"),
    state: Path | None = None,
) -> dict[str, Any]:
    """Run an experiment with a server process and device processes, and return its summary.

    Each process is a new interpreter, as on separate hosts, so that it shares no memory.

    Args:
        tables: The tables of the experiment file.
        per_process: The number of devices in each device process.
        server: If given, it receives the measurements of the server process.
        options: The command-line options of comlad-server.
        state: The directory of the devices' states (default: they stay in memory).
    """
    prepared = prepare(read_experiment(tables))
    watch = (server or WatchedServer()).observe
    with TemporaryDirectory() as name:
        directory = Path(name)
        work = run_processes(
            prepared,
            directory,
            per_process,
            watch,
            server_options=options,
            state=state,
            fresh_interpreters=True,
        )
        summary = asyncio.run(work)
        if server is not None:
            lines = (directory / "rounds.jsonl").read_text().splitlines()
            server.round_lines = [json.loads(line) for line in lines]
            server.result_bytes = _directory_bytes(directory)
    return summary.to_json()


def _directory_bytes(directory: Path) -> int:
    """The total size of the files in a directory, counting hard links once."""
    statuses = [file.stat() for file in directory.rglob("*.*")]
    size_by_inode = {status.st_ino: status.st_size for status in statuses}
    return sum(size_by_inode.values())


@contextmanager
def serving(tables: dict[str, Any], *options: str) -> Iterator[WatchedServer]:
    """Run a server without devices until the block ends."""
    experiment = read_experiment(tables)
    server = WatchedServer()

    def observe_all(lines: Iterable[bytes]) -> None:
        for line in lines:
            server.observe(parse_event(line))

    with TemporaryDirectory() as directory:
        write_experiment_file(Path(directory), experiment)
        file = Path(directory, RESOLVED_FILE)
        command = server_command(file, Path(directory, "out"), ["--listen=127.0.0.1:0", *options])
        with Popen(command, stdout=PIPE) as process, ThreadPoolExecutor(1) as reader:
            try:
                assert process.stdout is not None
                server.observe(parse_event(next(process.stdout)))  # waits until the server listens
                reader.submit(observe_all, process.stdout)
                yield server
            finally:
                process.kill()


@contextmanager
def running(*commands: list[str]) -> Iterator[None]:
    """Run the Python interpreter with each list of arguments until the block ends."""
    with ExitStack() as stack:
        processes = []
        for arguments in commands:
            process = stack.enter_context(Popen([sys.executable, *arguments], stdout=DEVNULL))
            stack.callback(process.kill)
            processes.append(process)
        yield

        # `poll` returns None for a process that still runs, and 0 for one that succeeded.
        failed = [process.args for process in processes if process.poll()]
        if failed:
            raise RuntimeError(f"the measurement is invalid, because {failed[0]!r} failed")


def peak_memory(pid: int) -> int:
    """The largest resident bytes of a process so far; 0 once it has exited."""
    status = Path(f"/proc/{pid}/status").read_text()
    match = re.search(r"VmHWM:\s*(\d+)", status)
    return 1024 * int(match[1]) if match else 0


def in_new_process(function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a function without the threads and the memory of earlier measurements."""
    with ProcessPoolExecutor(1, get_context("spawn")) as process:
        return process.submit(function, *arguments).result()


def median_seconds(
    functions: Sequence[Callable[[], object]], repeat: int, clock: Any = time.process_time
) -> list[float]:
    """The median time of each function. Calls are interleaved, so noise affects all equally."""
    times: list[list[float]] = [[] for _ in functions]
    for _ in range(repeat):
        for function, samples in zip(functions, times, strict=True):
            samples.append(timeit(function, timer=clock, number=1))
    return [median(samples) for samples in times]


def measured_table(function: str) -> str:
    """Run the benchmark MODULE:FUNCTION, and return its table with the date and the machine."""
    measure = resolve_name(function)
    return f"{markdown(measure())}\n\n{describe_machine()}"


def markdown(rows: Rows) -> str:
    """Format a benchmark's rows as a Markdown table."""
    formatted = []
    for row in rows:
        formatted.append([_format(cell) for cell in row])
    return Table(columns=formatted[0], rows=formatted[1:]).to_markdown()


def with_table(document: str, title: str, table: str) -> str:
    """Replace a section of a Markdown document from its table on, or append a new section."""
    # The group extends from the section's first table row to the next heading, or to the end.
    pattern = rf"^## {re.escape(title)}\n.*?^(\|.*?)\s*(?=^##+ |\Z)"
    match = re.search(pattern, document, flags=re.MULTILINE | re.DOTALL)
    if match is None:
        return f"{document}\n## {title}\n\n{table}\n"
    start, end = match.span(1)
    return document[:start] + table + document[end:]


def describe_machine() -> str:
    """A sentence with the date, the CPU, the versions and the commit of a measurement."""
    path = Path("/proc/cpuinfo")
    cpu_info = path.read_text() if path.exists() else ""
    names = re.findall(r"model name\s*: (.*)", cpu_info)
    cpu = names[0] if names else platform.machine()

    commit = _git("rev-parse", "--short", "HEAD") or "unknown"
    if _git("diff", "--name-only", "HEAD", "--", ":/*.py"):
        commit += "-dirty"
    return (
        f"Measured on {date.today()} with {os.cpu_count()} cores of {cpu}, "
        f"Python {platform.python_version()} and numpy {np.__version__}, at commit {commit}."
    )


def _format(cell: str | float) -> str:
    """Format a table cell. A float gets about three significant digits."""
    if isinstance(cell, str):
        return cell
    if not isinstance(cell, float):
        return f"{cell:,}"

    if abs(cell) < 0.1:
        return f"{cell:,.3f}"
    if abs(cell) < 10:
        return f"{cell:,.2f}"
    if abs(cell) < 100:
        return f"{cell:,.1f}"
    return f"{cell:,.0f}"


def _git(*words: str) -> str:
    if shutil.which("git") is None:
        return ""
    command = ["git", "-C", str(Path(__file__).parent), *words]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
