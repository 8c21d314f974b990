"""The time overhead of differential privacy, and of per-sample clipping in neural networks."""

import json
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
from threadpoolctl import threadpool_limits

import comlad
from bench.page import Section
from bench.timing import median_seconds
from comlad.datasets import Data
from comlad.experiment import read_experiment
from comlad.problems import Torch
from comlad_deploy.processes import device_command, server_command
from comlad_lab.split import split_data
from comlad_server.result_files import write_experiment_file

_DEVICES = 5
_RUN: dict[str, Any] = {
    "devices": {"count": _DEVICES, "tolerate": 1},
    "problem": {"kind": "softmax-regression"},
    "aggregator": {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]},
    "step": {"learning_rate": 0.1},
}


def measure(quick: bool) -> Section:
    """Time runs and network gradients with and without privacy."""
    rounds = 100 if quick else 300
    sides = [_RUN | {"rounds": rounds} | more for more in ({}, {"privacy": {"epsilon": 8}})]
    in_process = [partial(comlad.run, side) for side in sides]
    seconds = {
        "simulated, in one process": np.divide(median_seconds(in_process, 3), rounds).tolist(),
        "protected, over gRPC": [*map(_round_over_grpc, sides)],
    }
    if not quick and find_spec("torch"):
        with threadpool_limits(1):
            seconds |= {name: median_seconds([*_gradients(name)], 3) for name in ("mlp", "cnn")}
    rows = [(name, 1e3 * bare, 1e3 * own, own / bare) for name, (bare, own) in seconds.items()]
    return Section("Privacy", ("", "ms without", "ms with", "ratio"), rows)


def _round_over_grpc(tables: dict[str, Any]) -> float:
    """Return the seconds per round with local data on the devices."""
    # The ledgers must be on disk, and /tmp may be in memory.
    with TemporaryDirectory(dir=".") as name, ExitStack() as stack:
        directory = Path(name).absolute()
        split_data("digits", _DEVICES, [], directory)
        (test,) = directory.glob("held-out.*")
        problem = tables["problem"] | {"data": "devices", "test": str(test), "standardize": False}
        file = write_experiment_file(directory, read_experiment(tables | {"problem": problem}))

        def start(command: list[str]) -> Any:
            process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
            stack.callback(process.kill)
            return process

        server = start(server_command(file, directory / "out", ["--listen", "127.0.0.1:0"]))
        address = json.loads(server.stdout.readline())["address"]
        for i in range(_DEVICES):
            options = ["--device", str(i), "--data", f"{directory}/device-{i}{test.suffix}"]
            if "privacy" in tables:
                options += ["--ledger", f"{directory}/{i}.jsonl", "--max-epsilon", "10"]
            start(device_command("comlad_device", address, options))
        server.communicate(timeout=120)
        summary = json.loads((directory / "out" / "summary.json").read_text("utf-8"))
    return float(summary["wall_seconds"] / summary["rounds"])


def _gradients(name: str, count: int = 512) -> Iterator[Callable[[], object]]:
    """Functions that compute a network's gradient, without and with clipping."""
    rng, first = np.random.default_rng(0), np.zeros(1, np.intp)
    images = rng.integers(256, size=(count, 28, 28), dtype=np.uint8)
    data = Data({"features": images, "labels": np.arange(count) % 10, "sizes": np.array([count])})
    objective: Any = Torch(model=name, device="cpu").objective(data)
    model = objective.initial(rng)
    yield partial(objective.gradients, model, first)
    yield partial(objective.clipped_gradients, model, first, np.ones(count))
