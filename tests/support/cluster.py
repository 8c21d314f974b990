"""Servers and devices as processes, for integration tests."""

import json
import secrets
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil
import tomli_w

from comlad.system.locks import lock
from comlad.system.programs import process_environment
from comlad_deploy.local import module_command, server_command
from support.forks import Fork, can_fork

Process = subprocess.Popen[str] | Fork

# Timeout of every wait in a test; far longer than any wait takes.
PATIENCE_S = 60.0
# Timeout of a whole run or of a cluster's start, which can take a minute on an overloaded machine.
LONG_PATIENCE_S = 5 * PATIENCE_S
# A deadline that a test waits out. An honest device meets it even on a heavily loaded machine.
SAFE_DEADLINE_S = 3.0
_WITH_CONSTANTS = """
from comlad_deploy.hosts import connection, host, supervision
from comlad_cli.main import main
{assignments}
main()
"""

DIGITS: dict[str, Any] = {
    "name": "digits",
    "rounds": 25,
    "devices": {"count": 10, "byzantine": 3},
    "problem": {"kind": "softmax-regression", "split": "label"},
    "coding": {"kind": "cyclic", "load": 3},
    "compressor": {"kind": "random-sparsification", "keep": 0.3},
    "aggregator": {"kind": "trimmed-mean", "trim": 0.2, "before": [{"kind": "nnm"}]},
    "attack": {"kind": "sign-flip", "factor": -2.0},
    "step": {"learning_rate": 0.5},
}

SMALL: dict[str, Any] = {
    "name": "small",
    "rounds": 10,
    "devices": {"count": 4, "deadline_s": PATIENCE_S},
    "problem": {"kind": "linear-regression", "dimension": 20},
    "step": {"learning_rate": 1e-6},
}


def write_experiment_file(directory: Path, tables: dict[str, Any]) -> Path:
    """Write an experiment file and return its path."""
    path = directory / f"{tables['name']}.toml"
    path.write_text(tomli_w.dumps(tables), "utf-8")
    return path


def comlad(*arguments: object) -> list[str]:
    """The comlad command. As in the installed program, -P keeps the directory off sys.path."""
    return [sys.executable, "-P", "-m", "comlad_cli.main", *map(str, arguments)]


def comlad_with_constants(assignments: str, *arguments: object) -> list[str]:
    """Like `comlad`, with different limits for hosts, as in "connection.SILENCE_S = 12"."""
    program = _WITH_CONSTANTS.format(assignments=assignments)
    return [sys.executable, "-P", "-c", program, *map(str, arguments)]


def run_comlad(*arguments: object, **options: Any) -> subprocess.CompletedProcess[str]:
    """Run comlad until it exits."""
    command = comlad(*arguments)
    with running(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, **options) as process:
        output, errors = process.communicate()
    return subprocess.CompletedProcess(command, process.returncode, output, errors)


def run_summary(experiment: Path, out: Path, *arguments: object) -> dict[str, Any]:
    """Run an experiment file and return its summary."""
    done = run_comlad("run", experiment, "--out", out, "--json", *arguments)
    assert done.returncode == 0, done.stderr
    summary: dict[str, Any] = json.loads(done.stdout)
    return summary


def read_rounds(out: Path) -> list[dict[str, Any]]:
    """The lines of rounds.jsonl."""
    return [json.loads(line) for line in (out / "rounds.jsonl").read_text().splitlines()]


def summary_in(out: Path) -> dict[str, Any]:
    """The contents of summary.json."""
    return dict(json.loads((out / "summary.json").read_text()))


def free_address() -> str:
    """HOST:PORT of a free port, for a server that restarts or starts after its devices.

    The port is below the ephemeral range, so the kernel never assigns it to another program.
    """
    while True:
        port = 10_000 + secrets.randbelow(20_000)
        with socket.socket() as probe, suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return f"127.0.0.1:{port}"


def wait_until(condition: Callable[[], bool], what: str, timeout_s: float = PATIENCE_S) -> None:
    """Poll a condition until it holds; `what` names it in the error."""
    end = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < end, f"timeout while waiting for {what}"
        time.sleep(0.01)


def wait_for_count(count: Callable[[], int], target: int, what: str) -> None:
    """Poll a growing count until it reaches the target; fail only if it stops growing."""
    highest = count()
    while highest < target:
        timeout_s = LONG_PATIENCE_S if highest == 0 else PATIENCE_S
        wait_until(lambda: count() > highest, f"{what} {highest + 1}", timeout_s)  # noqa: B023 (called at once)
        highest = max(highest + 1, count())


def wait_for_released_states(root: Path, still_running: int = 0) -> None:
    """Wait until at most `still_running` devices hold a state directory in `root`.

    The device process of a killed script exits a moment later, and first restores deleted files.
    """

    def is_held(directory: Path) -> bool:
        try:
            lock(directory).close()
        except BlockingIOError:
            return True
        return False

    wait_until(lambda: sum(map(is_held, root.iterdir())) <= still_running, "a device's exit")


class Server:
    """A comlad-server process.

    Args:
        process: Writes its events to server.jsonl, and its log to server.log.
        directory: Contains both files, and the results in `out`.
    """

    def __init__(self, process: Process, directory: Path) -> None:
        self.process = process
        self.out = directory / "out"
        self._log = directory / "server.log"
        self._events = directory / "server.jsonl"
        wait_until(
            lambda: self.process.poll() is not None or bool(self.events()),
            "its address",
            LONG_PATIENCE_S,
        )
        self.address: str = self.events()[0]["address"] if self.events() else ""

    def finish(self) -> dict[str, Any]:
        """Wait until the run has finished, and return its summary."""
        status, errors = self.end()
        assert status == 0, errors
        return summary_in(self.out)

    def end(self) -> tuple[int, str]:
        """Wait until the process has exited, and return its status and stderr."""
        self.process.communicate(timeout=LONG_PATIENCE_S)
        return self.process.returncode, self.log()

    def says(self, text: str) -> bool:
        """Return True if the server's stderr contains this text."""
        return text in self.log()

    def log(self) -> str:
        """Its stderr so far."""
        return self._log.read_text("utf-8")

    def logged(self, event: str, **fields: Any) -> list[dict[str, Any]]:
        """The log entries of an event with these field values; requires --log-format json."""
        lines = self.log().splitlines(keepends=True)
        entries = [json.loads(line) for line in lines if line[0] == "{" and line[-1] == "\n"]
        return [each for each in entries if each.items() >= {"event": event, **fields}.items()]

    def events(self) -> list[dict[str, Any]]:
        """The events on its stdout so far."""
        lines = self._events.read_text().splitlines(keepends=True)
        return [json.loads(line) for line in lines if line.endswith("\n")]

    def rounds_closed(self) -> int:
        path = self.out / "rounds.jsonl"
        return path.read_text().count("\n") if path.exists() else 0


@contextmanager
def serving(
    tables: dict[str, Any],
    directory: Path,
    *options: object,
    listen: str = "127.0.0.1:0",
    keys: Path | None = None,
    fresh: bool = False,
) -> Iterator[Server]:
    """A server for an experiment; killed at the end of the block."""
    file = write_experiment_file(directory, tables)
    words = ["--listen", listen, "--log-level", "warning", *map(str, options)]
    command = server_command(file, directory / "out", words)
    with (  # files, since a server blocks if nobody empties a pipe
        (directory / "server.log").open("w") as log,
        (directory / "server.jsonl").open("w") as events,
        running(command, keys, fresh=fresh, stdout=events, stderr=log) as process,
    ):
        yield Server(process, directory)


@contextmanager
def devices(
    address: str,
    *ids: object,
    options: Sequence[object] = (),
    keys: Path | None = None,
    program: str = "comlad_device",
) -> Iterator[list[Process]]:
    """A device process for each value of --device; None omits the option."""
    command = module_command(program, "--server", address, "--log-level=info", *map(str, options))
    commands = [command if i is None else [*command, "--device", str(i)] for i in ids]
    with ExitStack() as stack:
        yield [stack.enter_context(running(c, keys, stderr=subprocess.PIPE)) for c in commands]


@contextmanager
def running(
    command: list[str],
    keys: Path | None = None,
    *,
    env: Mapping[str, str] | None = None,
    fresh: bool = False,
    **options: Any,
) -> Iterator[Process]:
    """A process in a new session; killed at the end of the block, even if the test fails.

    Args:
        command: It is forked if it comes from `comlad` or `module_command`.
        keys: The value of --keys, if any.
        env: All environment variables (default: those of this process).
        fresh: Start a new interpreter, for example to measure its memory.
        options: The `cwd`, `stdout` and `stderr` of `subprocess.Popen`.
    """
    if keys is not None:
        command = [*command, "--keys", str(keys)]
    if env is None:
        env = process_environment()

    process: Process
    if can_fork(command, env) and not fresh:
        process = Fork(command, env=env, **options)
    else:
        env = {"PYTHONIOENCODING": "utf-8", **env}  # a pipe on Windows would have a code page
        process = subprocess.Popen(
            command, env=env, encoding="utf-8", start_new_session=True, **options
        )
    with process:
        try:
            yield process
        finally:
            process.kill()


def descendants_of(process: Process) -> list[psutil.Process]:
    return psutil.Process(process.pid).children(recursive=True)


def has_ended(process: psutil.Process) -> bool:
    """Return True if a process has exited, even if nobody has collected its status yet."""
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def wait_for_exits(processes: Sequence[psutil.Process]) -> None:
    wait_until(lambda: all(map(has_ended, processes)), "the end of all processes")
