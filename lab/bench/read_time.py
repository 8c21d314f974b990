"""Measure the CPU time of reading a finished run, side by side with a baseline checkout.

Both checkouts read the same files in turns. The table has the shortest time of each, without the
start of Python and the imports.
"""

import argparse
import contextlib
import io
import json
import subprocess
import sys
import time
from collections.abc import Callable
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory

_EXPERIMENT = Path(__file__).resolve().parents[2] / "examples/digits/digits.toml"
# The modules of the reader, the dashboard and `comlad report`, before and after they were moved.
_OLD_MODULES = ("comlad.runs", "comlad_server.dashboard._contents", "comlad_lab.view.report")
_MODULES = (
    "comlad_server.records",
    "comlad_server.dashboard._contents",
    "comlad_lab.commands.report",
)
_OLD_LOADER = "comlad.results"
_REPEATS_PER_TURN = 2


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.read_time", description=__doc__)
    parser.add_argument("--baseline", type=Path, help="a checkout with its own .venv")
    parser.add_argument("--run", type=Path, help="read this run instead of a new digits run")
    parser.add_argument("--rounds", type=int, default=10_000, help="of the new run")
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--child", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.child:
        print(json.dumps(_measure(options.run)))
        return

    pythons = [Path(sys.executable)]
    if options.baseline is not None:
        pythons.append(options.baseline / ".venv/bin/python")
    with TemporaryDirectory() as directory:
        run = options.run or _new_run(Path(directory), options.rounds)
        turns = [[_measure_with(python, run) for python in pythons] for _ in range(options.turns)]

    print(f"{'':16}{'CPU ms':>8}" + (f"{'baseline':>10}{'ratio':>7}" if options.baseline else ""))
    for task in turns[0][0]:
        seconds = [min(turn[i][task] for turn in turns) for i in range(len(pythons))]
        line = f"{task:16}{1000 * seconds[0]:8.0f}"
        if options.baseline:
            line += f"{1000 * seconds[1]:10.0f}{seconds[0] / seconds[1]:7.2f}"
        print(line)


def _new_run(directory: Path, rounds: int) -> Path:
    run = directory / "run"
    command = [str(Path(sys.executable).with_name("comlad")), "run", str(_EXPERIMENT)]
    command += ["--engine", "inprocess", "--set", f"rounds={rounds}", "--out", str(run)]
    subprocess.run(command, check=True, capture_output=True)
    return run


def _measure_with(python: Path, run: Path) -> dict[str, float]:
    # -P keeps the other benchmarks in this folder from hiding installed modules.
    command = [str(python), "-P", __file__, "--child", "--run", str(run)]
    return dict(json.loads(subprocess.check_output(command)))


def _measure(run: Path) -> dict[str, float]:
    """The CPU seconds of each task that users wait for, with the installed comlad."""
    names = _MODULES if find_spec("comlad_server.records") else _OLD_MODULES
    records, dashboard, report = (import_module(name) for name in names)
    comlad = import_module("comlad")
    load_results = comlad.load_results if names == _MODULES else import_module(_OLD_LOADER).load
    report_options = {"replay": False, "data": None, "as_json": False}
    if names == _OLD_MODULES:
        report_options["wait"] = False

    def read_status() -> None:
        reader = records.RunReader(run)
        for _ in reader.read():
            pass
        reader.status()

    with TemporaryDirectory() as out, contextlib.redirect_stdout(io.StringIO()):
        tasks: dict[str, Callable[[], object]] = {
            "status": read_status,
            "rows": lambda: records.RunReader(run).rows(),
            "load_results": lambda: load_results(run),
            "dashboard": lambda: dashboard.RunContents(run).view(),
            "report": lambda: report.report(run, Path(out), **report_options),
        }
        return {name: _shortest_time(task) for name, task in tasks.items()}


def _shortest_time(task: Callable[[], object]) -> float:
    seconds = []
    for _ in range(_REPEATS_PER_TURN):
        started = time.process_time()
        task()
        seconds.append(time.process_time() - started)
    return min(seconds)


if __name__ == "__main__":
    main()
