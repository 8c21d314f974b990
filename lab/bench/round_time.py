"""Measure the CPU time per round of small models, side by side with a baseline checkout.

The time is the sum over the server and all device processes, without the first and the last rounds.
It is less sensitive to a busy machine than the wall-clock time. This benchmark requires Linux.
"""

import argparse
import asyncio
import os
import subprocess
import sys
import time
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

import psutil

from comlad.experiment import read_experiment
from comlad_deploy.processes import run_processes
from comlad_lab.engines.inprocess import Simulation
from comlad_server.events import Event
from comlad_server.events.training import RoundProgress
from comlad_server.setup import prepare

_CHECKOUT = Path(__file__).resolve().parents[2]
_PACKAGE_DIRECTORIES = ("common", "server", "device", "deploy", "lab")
_WARMUP_ROUNDS = 10
_ROBUST = {
    "aggregator": {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]},
    "attack": {"kind": "sign-flip"},
    "step": {"learning_rate": 0.05},
}
_CNN = _ROBUST | {
    "rounds": 50,
    "devices": {"count": 13, "byzantine": 3},
    "problem": {
        "kind": "torch",
        "model": "cnn",
        "data": "fashion-mnist",
        "split": "label",
        "device": "cpu",
    },
    "sampling": {"batch_size": 25},
    "evaluation": {"every": 10**6, "samples": 200},  # only after the last round
}
_DIGITS = _ROBUST | {
    "rounds": 500,
    "devices": {"count": 5, "byzantine": 1},
    "problem": {"kind": "softmax-regression", "data": "digits", "split": "label"},
}
_WORKLOADS = ("cnn", "digits", "digits-inprocess")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.round_time", description=__doc__)
    parser.add_argument("--baseline", type=Path, help="a built checkout to measure side by side")
    parser.add_argument("--only", nargs="+", choices=_WORKLOADS, default=_WORKLOADS)
    parser.add_argument("--repeat", type=int, default=3, help="the number of runs of each")
    parser.add_argument("--worker", choices=_WORKLOADS, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        print(_measure(options.worker))
        return

    # Only the main process may import `bench`, because a worker runs with the baseline's code.
    from bench.harness import describe_machine, markdown

    checkouts = [_CHECKOUT] if options.baseline is None else [options.baseline.resolve(), _CHECKOUT]
    columns = (
        ["this checkout"] if options.baseline is None else ["baseline", "this checkout", "ratio"]
    )
    rows: list[list[Any]] = [["CPU ms per round", *columns]]
    for workload in options.only:
        runs = [[_in_checkout(workload, path) for path in checkouts] for _ in range(options.repeat)]
        times = [1e3 * median(seconds) for seconds in zip(*runs, strict=True)]
        ratio = [] if options.baseline is None else [times[1] / times[0]]
        rows.append([workload, *times, *ratio])
    print(f"{markdown(iter(rows))}\n\n{describe_machine()}")


def _in_checkout(workload: str, checkout: Path) -> float:
    search_path = os.pathsep.join(str(checkout / part) for part in _PACKAGE_DIRECTORIES)
    environment = os.environ | {"PYTHONPATH": search_path, "OMP_NUM_THREADS": "1"}
    command = [sys.executable, "-P", __file__, "--worker", workload]
    return float(subprocess.check_output(command, env=environment))


def _measure(workload: str) -> float:
    """The CPU seconds per round."""
    if workload == "digits-inprocess":
        return _in_one_process(_DIGITS)
    return _with_processes(_CNN if workload == "cnn" else _DIGITS)


def _in_one_process(tables: dict[str, Any]) -> float:
    simulation = Simulation(prepare(read_experiment(tables)))
    seconds = []
    for _ in range(tables["rounds"]):
        started = time.process_time()
        simulation.record(simulation.run_round())
        seconds.append(time.process_time() - started)
    return median(seconds)


def _with_processes(tables: dict[str, Any]) -> float:
    first = _WARMUP_ROUNDS
    last = tables["rounds"] - _WARMUP_ROUNDS
    totals = {}

    def observe(event: Event) -> None:
        if isinstance(event, RoundProgress) and first <= event.round <= last:
            times = [child.cpu_times() for child in psutil.Process().children(recursive=True)]
            totals[event.round] = sum(each.user + each.system for each in times)

    prepared = prepare(read_experiment(tables))
    options = ("--checkpoint-every", "0")
    with TemporaryDirectory() as directory:
        asyncio.run(run_processes(prepared, Path(directory), 1, observe, server_options=options))
    first, last = min(totals), max(totals)  # a fast run does not announce every round
    return float((totals[last] - totals[first]) / (last - first))


if __name__ == "__main__":
    main()
