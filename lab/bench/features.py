"""The time overhead of audits and of differential privacy."""

import json
from collections.abc import Callable
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
from threadpoolctl import threadpool_limits

import comlad
from bench.harness import Rows, median_seconds, run, running, serving
from comlad.problems import Torch
from comlad.problems.datasets import Data
from comlad.system.allocator import keep_freed_memory
from comlad_lab.commands.split import split_data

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
    for name, tables, per_process in (("digits", _DIGITS, 1), ("cnn", _CNN, 7)):
        for engine in ("inprocess", "processes"):
            milliseconds = {False: 0.0, True: 0.0}
            # Average two runs of each, in a symmetric order that cancels drift in the machine.
            for is_audited in (False, True, True, False):
                experiment = dict(tables)
                if is_audited:
                    experiment["audit"] = {"per_round": 1}
                if engine == "inprocess":
                    summary = comlad.run(experiment).summary
                else:
                    summary = run(experiment, per_process)
                milliseconds[is_audited] += 1e3 * summary["wall_seconds"] / tables["rounds"] / 2

            plain = milliseconds[False]
            audited = milliseconds[True]
            yield f"{name}, {engine}", plain, audited, audited / plain


def measure_privacy() -> Rows:
    experiments = (_PRIVATE, _PRIVATE | {"privacy": {"epsilon": 8}})  # without and with privacy
    run_seconds = median_seconds([partial(comlad.run, tables) for tables in experiments], repeat=3)
    seconds = {
        "simulated, in one process": [total / _PRIVATE["rounds"] for total in run_seconds],
        "protected, over gRPC": [_round_over_grpc(tables) for tables in experiments],
    }
    if find_spec("torch"):
        with threadpool_limits(1):
            for name in ("mlp", "cnn"):
                seconds[name] = median_seconds(_gradients(name), repeat=3)

    yield "", "ms without", "ms with", "ratio"
    for name, (bare, private) in seconds.items():
        yield name, 1e3 * bare, 1e3 * private, private / bare


def _round_over_grpc(tables: dict[str, Any]) -> float:
    """Return the seconds per round with local data on the devices."""
    # The ledgers must be on disk, and /tmp may be in memory.
    with TemporaryDirectory(dir=".") as name:
        directory = Path(name).absolute()
        split_data("digits", _DEVICES, [], directory)
        test = next(directory.glob("held-out.*"))
        problem = tables["problem"] | {"data": "devices", "test": str(test), "standardize": False}

        with serving(tables | {"problem": problem}, f"--out={directory}/out") as server:
            devices = []
            for i in range(_DEVICES):
                arguments = ["-m", "comlad_device", "--log-level=error", "--server", server.address]
                arguments += [f"--device={i}", f"--data={name}/device-{i}{test.suffix}"]
                if "privacy" in tables:
                    arguments += [f"--ledger={name}/{i}.jsonl", "--max-epsilon=10"]
                devices.append(arguments)
            with running(*devices):
                server.process.wait(timeout=120)
        summary = json.loads((directory / "out" / "summary.json").read_text("utf-8"))
    return float(summary["wall_seconds"] / summary["rounds"])


def _gradients(name: str, count: int = 512) -> list[Callable[[], object]]:
    """Functions that compute a network's gradient, without and with clipping."""
    rng = np.random.default_rng(0)
    subsets = np.zeros(1, np.intp)  # all samples are in subset 0
    images = rng.integers(256, size=(count, 28, 28), dtype=np.uint8)
    data = Data({"features": images, "labels": np.arange(count) % 10, "sizes": np.array([count])})
    objective: Any = Torch(model=name, device="cpu").objective(data)
    model = objective.initial(rng)
    return [
        partial(objective.gradients, model, subsets),
        partial(objective.clipped_gradients, model, subsets, np.ones(count)),
    ]
