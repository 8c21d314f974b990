"""The time overhead of audits and of differential privacy."""

import json
from collections.abc import Callable, Iterator
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
from threadpoolctl import threadpool_limits

import comlad
from bench.harness import Rows, median_seconds, run, running, serving
from comlad.datasets import Data
from comlad.problems import Torch
from comlad.process.allocator import keep_freed_memory
from comlad_lab.split import split_data

# Nobody attacks, because excluding devices would make the audited run faster.
_DIGITS: dict[str, Any] = {
    "rounds": 400,
    "devices": {"count": 10, "tolerate": 3},
    "problem": {"kind": "softmax-regression"},
    "coding": {"tasks": "redrawn"},
    "compressor": {"kind": "random-sparsification", "keep": 0.3},
    "aggregator": {"kind": "mean", "before": [{"kind": "arc"}]},
    "step": {"learning_rate": 0.1},
}
_CNN = _DIGITS | {
    "rounds": 60,
    "devices": {"count": 13, "tolerate": 3},
    "problem": {"kind": "torch", "model": "cnn", "data": "digits", "device": "cpu"},
    "sampling": {"batch_size": 25},
}
_DEVICES = 5
_PRIVATE: dict[str, Any] = {
    "rounds": 300,
    "devices": {"count": _DEVICES, "tolerate": 1},
    "problem": {"kind": "softmax-regression"},
    "aggregator": {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]},
    "step": {"learning_rate": 0.1},
}


def measure_audits() -> Rows:
    keep_freed_memory()  # as in `comlad run`
    yield "", "ms per round without", "ms per round with", "ratio"
    for name, tables, per_process in ("digits", _DIGITS, 1), ("cnn", _CNN, 7):
        for engine in ("inprocess", "processes"):
            milliseconds = [0.0, 0.0]
            in_process = engine == "inprocess"
            for audited in (False, True, True, False):
                each = tables | ({"audit": {"per_round": 1}} if audited else {})
                summary = comlad.run(each).summary if in_process else run(each, per_process)
                milliseconds[audited] += 1e3 * summary["wall_seconds"] / tables["rounds"] / 2
            yield f"{name}, {engine}", *milliseconds, milliseconds[1] / milliseconds[0]


def measure_privacy() -> Rows:
    sides = _PRIVATE, _PRIVATE | {"privacy": {"epsilon": 8}}
    in_process = median_seconds([partial(comlad.run, side) for side in sides], 3)
    seconds = {
        "simulated, in one process": [each / _PRIVATE["rounds"] for each in in_process],
        "protected, over gRPC": [*map(_round_over_grpc, sides)],
    }
    if find_spec("torch"):
        with threadpool_limits(1):
            seconds |= {name: median_seconds([*_gradients(name)], 3) for name in ("mlp", "cnn")}
    yield "", "ms without", "ms with", "ratio"
    for name, (bare, private) in seconds.items():
        yield name, 1e3 * bare, 1e3 * private, private / bare


def _round_over_grpc(tables: dict[str, Any]) -> float:
    """Return the seconds per round with local data on the devices."""
    # The ledgers must be on disk, and /tmp may be in memory.
    with TemporaryDirectory(dir=".") as name:
        directory = Path(name).absolute()
        split_data("digits", _DEVICES, [], directory)
        (test,) = directory.glob("held-out.*")
        problem = tables["problem"] | {"data": "devices", "test": str(test), "standardize": False}
        with serving(tables | {"problem": problem}, f"--out={directory}/out") as server:
            device = ["-m", "comlad_device", "--log-level=error", "--server", server.address]
            devices = []
            for i in range(_DEVICES):
                devices.append([*device, f"--device={i}", f"--data={name}/device-{i}{test.suffix}"])
                if "privacy" in tables:
                    devices[i] += [f"--ledger={name}/{i}.jsonl", "--max-epsilon=10"]
            with running(*devices):
                server.process.wait(120)
        summary = json.loads((directory / "out" / "summary.json").read_text("utf-8"))
    return float(summary["wall_seconds"] / summary["rounds"])


def _gradients(name: str, count: int = 512) -> Iterator[Callable[[], object]]:
    """Functions that compute a network's gradient, without and with clipping."""
    rng = np.random.default_rng(0)
    first = np.zeros(1, np.intp)
    images = rng.integers(256, size=(count, 28, 28), dtype=np.uint8)
    data = Data({"features": images, "labels": np.arange(count) % 10, "sizes": np.array([count])})
    objective: Any = Torch(model=name, device="cpu").objective(data)
    model = objective.initial(rng)
    yield partial(objective.gradients, model, first)
    yield partial(objective.clipped_gradients, model, first, np.ones(count))
