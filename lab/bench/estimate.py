"""Compare the estimates of `comlad bandwidth --parameters` with runs of real processes.

`bytes` runs every preset on loopback. With random updates, the bytes may differ by 3%. With
--updates digits, the devices train a network, and the differences are only reported.

`times` runs every preset on emulated links, which requires Linux. Times above a second may differ
by 20%. The mean computation time is subtracted from the measured rounds, but a busy machine still
lengthens them.

A difference is estimate / measurement − 1. The exit status is 1 if a comparison fails.
"""

import argparse
import asyncio
import json
import sys
import time
from collections.abc import Sequence
from itertools import product
from pathlib import Path
from statistics import mean
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple, get_args

import numpy as np

import comlad
from bench import estimate_script
from bench.estimate_script import Workload, initial_model
from bench.harness import describe_machine
from comlad.experiment import PRESETS, read_experiment
from comlad.experiment.network import Network
from comlad.wire import readable_bytes
from comlad_deploy.processes import run_processes
from comlad_lab.bandwidth import TransferTimes
from comlad_lab.bandwidth.estimate import estimate_bandwidth
from comlad_server.events import Event
from comlad_server.events.training import RoundProgress
from comlad_server.records import RunReader
from comlad_server.setup import prepare

MAX_BYTES_ERROR = 0.03
_MAX_TIME_ERROR = 0.2
_MIN_SECONDS = 1.0
# These presets run with f = 1, and therefore with a robust aggregator.
_ROBUST_PRESETS = ("low-bandwidth", "validated-fedavg", "robust-fine-tuning")
# The published runs with trained updates use the papers' settings, which affect their downloads.
_TRAINING_SETTINGS: dict[str, dict[str, Any]] = {
    "diloco": {"step": {"momentum": 0.9}},
    "sparseloco": {"estimator": {"into": "update"}},
}
_DEFAULT_SIZES = {"bytes": (1e5, 1e6, 1e7), "times": (1e6,)}


class Comparison(NamedTuple):
    """An estimate and its measurement, in bytes or seconds."""

    estimated: float
    measured: float

    @property
    def error(self) -> float:
        return self.estimated / self.measured - 1


class Trial(NamedTuple):
    """The settings of one run."""

    preset: str
    parameters: int
    devices: int = 3
    rounds: int = 4
    updates: Workload = "noise"
    link: str | None = None


class Comparisons(NamedTuple):
    """The message bytes per device and the seconds of a run. There are no seconds on loopback."""

    bytes: dict[str, Comparison]
    seconds: dict[str, Comparison]


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("comparison", choices=("bytes", "times"))
    parser.add_argument("--parameters", type=float, nargs="+", metavar="Q")
    parser.add_argument("--presets", nargs="+", default=list(PRESETS.builtin), metavar="NAME")
    parser.add_argument("--devices", type=int, default=3, metavar="N")
    parser.add_argument("--rounds", type=int, default=4, metavar="T")
    parser.add_argument("--updates", choices=get_args(Workload), default="noise")
    parser.add_argument("--links", nargs="+", default=["lte", "cable"], metavar="PROFILE")
    options = parser.parse_args()

    sizes = options.parameters or _DEFAULT_SIZES[options.comparison]
    links = options.links if options.comparison == "times" else [None]
    trials = [
        Trial(preset, int(size), options.devices, options.rounds, options.updates, link)
        for link, size, preset in product(links, sizes, options.presets)
    ]
    agree = _print_times(trials) if options.comparison == "times" else _print_bytes(trials)
    print(f"\n{describe_machine()}")
    return 0 if agree else 1


def compare(trial: Trial) -> Comparisons:
    """Estimate a run from its initial file, then run it. Rounds after the first are averaged."""
    with TemporaryDirectory() as name:
        directory = Path(name)
        tables = _write_experiment(trial, directory)
        links = [trial.link or "lan"]
        report = estimate_bandwidth(
            tables["problem"]["initial"], trial.devices, links, as_json=True
        )
        summary, closed_at = _run(tables, directory / "out")
        first, *later = RunReader(directory / "out").read()
        final_seconds = float((directory / "finished_at").read_text()) - closed_at

    estimate = json.loads(report)["presets"][trial.preset]
    sizes = estimate["bytes"]
    measured = {
        "up": mean(record.bytes["up"]["message"] for record in later) / trial.devices,
        "down": mean(record.bytes["down"]["message"] for record in later) / trial.devices,
        "first": first.bytes["down"]["message"] / trial.devices,
        "final": summary["final_model"]["bytes"],
    }
    byte_counts = {name: Comparison(sizes[name], size) for name, size in measured.items()}
    if trial.link is None:
        return Comparisons(byte_counts, {})

    links_seconds = [link["seconds"] for link in summary["network"]["links"]]
    computation_s = max(parts["computation"] for parts in links_seconds)
    first_s, *later_s = [record.phases["replies"] - computation_s for record in (first, *later)]

    # The first download can be timed only together with the upload that follows it.
    seconds = estimate["seconds"][trial.link]
    times = TransferTimes.of(Network(profile=trial.link), trial.devices)
    first_round = times.round(sizes["first"], sizes["up"], is_new_connection=True)
    durations = {
        "round": Comparison(seconds["round"], mean(later_s)),
        "first": Comparison(first_round, first_s),
        "final": Comparison(seconds["final"], final_seconds),
    }
    return Comparisons(byte_counts, durations)


def _run(tables: dict[str, Any], out: Path) -> tuple[dict[str, Any], float]:
    """Return the summary of a run, and the monotonic time at which its last round closed."""
    closing_times = []

    def watch(event: Event) -> None:
        if isinstance(event, RoundProgress):
            closing_times.append(time.monotonic())

    out.mkdir()
    summary = asyncio.run(run_processes(prepare(read_experiment(tables)), out, watch=watch))
    return summary.to_json(), closing_times[-1]


def _write_experiment(trial: Trial, directory: Path) -> dict[str, Any]:
    """Write the initial model and the data, and return the tables of the experiment."""
    initial = directory / "initial.safetensors"
    comlad.save_initial(initial_model(trial.updates, trial.parameters), initial)
    if trial.updates == "digits":
        from sklearn.datasets import load_digits

        images, labels = load_digits(return_X_y=True)
        np.savez(directory / "digits.npz", images=(images / 16).astype(np.float32), labels=labels)

    script = estimate_script.__file__
    tables: dict[str, Any] = {
        "preset": trial.preset,
        "rounds": trial.rounds,
        "problem": {"kind": "script", "initial": str(initial)},
        "devices": {
            "count": trial.devices,
            "command": [sys.executable, script, trial.updates, str(trial.parameters)],
            "directory": str(directory),
        },
    }
    if trial.preset in _ROBUST_PRESETS and trial.devices > 2:
        tables["devices"]["tolerate"] = 1
    if trial.preset == "validated-fedavg":
        tables["problem"]["validation"] = f"{script}:validation"
    if trial.updates == "digits":
        tables |= _TRAINING_SETTINGS.get(trial.preset, {})
    if trial.link is not None:
        tables["network"] = {"profile": trial.link}
    return tables


def _print_bytes(trials: Sequence[Trial]) -> bool:
    print("| Parameters | Preset | Up | Down | First download | Final download |")
    print("|--:|---|--:|--:|--:|--:|")
    agree = True
    for trial in trials:
        comparisons = compare(trial).bytes.values()
        cells = [f"{readable_bytes(each.measured)} ({each.error:+.2%})" for each in comparisons]
        print(f"| {trial.parameters:,} | {trial.preset} | {' | '.join(cells)} |", flush=True)
        if trial.updates == "noise":
            agree &= all(abs(each.error) <= MAX_BYTES_ERROR for each in comparisons)
    return agree


def _print_times(trials: Sequence[Trial]) -> bool:
    print("| Link | Parameters | Preset | Round | First round | Final download |")
    print("|---|--:|---|--:|--:|--:|")
    agree = True
    for trial in trials:
        comparisons = compare(trial).seconds.values()
        cells = [f"{each.measured:.2f} s ({each.error:+.0%})" for each in comparisons]
        settings = f"{trial.link} | {trial.parameters:,} | {trial.preset}"
        print(f"| {settings} | {' | '.join(cells)} |", flush=True)
        long_enough = [each for each in comparisons if each.measured > _MIN_SECONDS]
        agree &= all(abs(each.error) <= _MAX_TIME_ERROR for each in long_enough)
    return agree


if __name__ == "__main__":
    sys.exit(main())
