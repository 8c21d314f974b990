"""Study files and synthetic results for the tests of studies."""

import json
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from comlad_cli.study.command import run_studies
from comlad_cli.study.file import Study, read_study
from comlad_cli.study.grid import StudyResults
from comlad_cli.study.run_result import RunResult
from comlad_cli.study.workers import Submit, compute
from comlad_server.ledger.figures import Figure

__all__ = [
    "AXES",
    "EXPERIMENT",
    "GATE",
    "figures",
    "made_up",
    "result",
    "results_of",
    "run_study",
    "study_of",
    "thread",
    "written",
]

# Takes milliseconds.
EXPERIMENT = """
[experiment]
rounds = 4
devices = { count = 6, byzantine = 1 }
problem = { kind = "least-squares", dimension = 20, samples = 12 }
aggregator = { kind = "mean" }
attack = { kind = "sign-flip" }
step = { learning_rate = 0.1 }
"""

AXES = """
[axis.rule]
"mean" = {}
"median" = { aggregator = { kind = "median" } }

[axis.load]
"d = 1" = {}
"d = 2" = { coding.load = 2 }
"""

# An aggregator that blocks until the file "open" exists next to it. While blocked, it creates the
# file "waiting-PID".
GATE = """
import os
import time
from dataclasses import dataclass
from pathlib import Path

HERE = Path(__file__).parent

@dataclass(frozen=True)
class Gate:
    def shortfall(self, n, f):
        pass

    def __call__(self, vectors, context):
        if not (HERE / "open").exists():
            (HERE / f"waiting-{os.getpid()}").touch()
        while not (HERE / "open").exists():
            time.sleep(0.01)
        return vectors.mean(axis=0)
"""


def written(directory: Path, tables: str = "", name: str = "rules", **keys: Any) -> Path:
    """Write the small experiment with further `tables` and top-level `keys`; return the path."""
    path = directory / f"{name}.toml"
    head = "\n".join(f"{key} = {json.dumps(value)}" for key, value in ({"seeds": 2} | keys).items())
    path.write_text(f"{head}\n{EXPERIMENT}{tables}", "utf-8")
    return path


def study_of(directory: Path, tables: str = "", **keys: Any) -> Study:
    """The study that `written` writes."""
    return read_study(written(directory, tables, **keys))


def run_study(path: Path, out: Path, dry_run: bool = False, **options: Any) -> None:
    """`comlad study`, but its exceptions propagate."""
    options = dict.fromkeys(["jobs", "on", "shard", "hosts"]) | options
    run_studies([path], out=out, dry_run=dry_run, as_json=False, **options)


def figures(**layers: float) -> dict[str, Figure]:
    """The figures of one direction, if all devices have these bytes."""
    return {layer: Figure(median=size, low=size, high=size) for layer, size in layers.items()}


def result(devices: int = 10, **metrics: Sequence[float]) -> RunResult:
    """A result with these metrics after 0, 1, 2, … rounds; each takes 100 bytes and 0.5 s."""
    rounds = list(range(len(next(iter(metrics.values())))))
    sent = 100 * rounds[-1]
    layers = {"payload": sent // 2, "message": sent, "tcp": 2 * sent}
    per_round = figures(payload=50 / devices, message=100 / devices, tcp=200 / devices)
    return RunResult(
        rounds=rounds,
        metrics=metrics,
        uplink=[100 * number for number in rounds],
        seconds=[number / 2 for number in rounds],
        bytes={"up": layers, "down": layers},
        round_bytes={"up": per_round, "down": per_round},
        traffic=[400 * number for number in rounds],
        members=devices,
    )


def made_up(study: Study, outcome: Callable[..., RunResult]) -> StudyResults:
    """Synthetic results: each run is `outcome(*labels, seed)`."""
    runs = {}
    for variant in study.variants():
        labels = tuple(variant.labels.values())
        runs[labels] = [outcome(*labels, seed) for seed in study.seeds]
    return StudyResults(study, runs)


def results_of(**runs: Sequence[RunResult]) -> StudyResults:
    """The results of a study with the axis "rule", given each rule's run for each seed."""
    (seeds,) = {len(own) for own in runs.values()}
    study = read_study({"seeds": seeds, "axis": {"rule": {label: {} for label in runs}}})
    return StudyResults(study, {(label,): own for label, own in runs.items()})


@contextmanager
def thread(count: int, _gpus: object = ()) -> Iterator[Submit]:
    """A faster replacement for `worker_processes` that computes the runs in this process."""
    with ThreadPoolExecutor(count) as threads:
        yield lambda job: threads.submit(compute, job)
