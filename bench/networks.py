"""Round time with a neural network, compared with its gradients alone and with ByzFL."""

import os
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from statistics import mean
from typing import Any

from threadpoolctl import threadpool_limits

from bench.byzfl import Training, load_byzfl
from bench.cluster import WatchedServer, run
from bench.page import Section
from bench.timing import median_seconds
from comlad.errors import ConfigError
from comlad.experiment import prepare, read_experiment
from comlad.process.allocator import keep_freed_memory
from comlad.session import Simulation

_DEVICES, _BYZANTINE, _BATCH, _RATE = 13, 3, 25, 0.05
_CORES = os.cpu_count() or 1
_WARMUP = 3  # rounds in which libraries allocate memory and start threads
_EXPERIMENT: dict[str, Any] = {
    "devices": {"count": _DEVICES, "byzantine": _BYZANTINE},
    "problem": {"kind": "torch", "model": "cnn", "data": "fashion-mnist", "device": "cpu"},
    "sampling": {"batch_size": _BATCH},
    "aggregator": {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]},
    "attack": {"kind": "sign-flip"},
    "step": {"learning_rate": _RATE},
    "evaluation": {"every": 10**6, "samples": 200},  # only after the last round
}

_Function = Callable[[], object]
_Batches = list[tuple[Any, Any]]


def measure(quick: bool) -> Section | str:
    """Time both engines, ByzFL, and the gradients alone."""
    keep_freed_memory()  # as in `comlad run`
    rounds = _WARMUP + (5 if quick else 40)
    tables = _EXPERIMENT | {"rounds": rounds}
    try:
        prepared = prepare(read_experiment(tables))
    except ConfigError as error:  # PyTorch or the dataset is missing
        return str(error)
    batches, simulation = _batches(prepared.data.train), Simulation(prepared)
    gradients = _gradient_loops(batches)
    byzfl = _byzfl_loops(batches) if find_spec("byzfl") else []
    functions = [lambda: simulation.record(simulation.run_round()), *gradients, *byzfl]
    with threadpool_limits(1):
        in_process, *others = median_seconds(functions, rounds, time.perf_counter)
    run(tables, server=(server := WatchedServer()))
    baseline = min(others[: len(gradients)])
    times = {
        "baseline: gradients alone": baseline,
        "comlad, one process": in_process,
        f"comlad, {_DEVICES} device processes": mean(server.round_seconds[_WARMUP:]),
    }
    if byzfl:
        times["ByzFL"] = min(others[len(gradients) :])
    rows = [(name, 1e3 * seconds, seconds / baseline) for name, seconds in times.items()]
    return Section("Neural networks", ("", "ms per round", "time / baseline"), rows)


def _gradient_loops(batches: _Batches) -> list[_Function]:
    """Two ways to compute all gradients: with PyTorch's threads, or with one batch per thread."""
    import torch

    from comlad.problems._pytorch.modules import cnn

    modules = [cnn((1, 28, 28), 10) for _ in batches]

    def gradient(module: Any, batch: tuple[Any, Any]) -> None:
        module.zero_grad()
        torch.nn.functional.cross_entropy(module(batch[0]), batch[1]).backward()

    def sequential() -> None:
        for batch in batches:
            gradient(modules[0], batch)

    threads = ThreadPoolExecutor(_CORES, initializer=torch.set_num_threads, initargs=(1,))
    return [_with_threads(_CORES, sequential), lambda: [*threads.map(gradient, modules, batches)]]


def _byzfl_loops(batches: _Batches) -> list[_Function]:
    """One round of ByzFL's training loop, with one thread and with all cores."""
    load_byzfl()
    from torch.utils.data import DataLoader, TensorDataset

    loaders = [DataLoader(TensorDataset(*batch), _BATCH, shuffle=True) for batch in batches]
    settings = {
        "model_name": "cnn_mnist",
        "loss_name": "NLLLoss",
        "learning_rate": _RATE,
        "test_loader": loaders[0],
    }
    training = Training(loaders[_BYZANTINE:], "NNM + TrMean", "SignFlipping", _BYZANTINE, settings)
    return [_with_threads(count, training.run_round) for count in (1, _CORES)]


def _with_threads(count: int, function: _Function) -> _Function:
    """Run a function in a separate thread, in which PyTorch uses `count` threads."""
    import torch

    pool = ThreadPoolExecutor(1, initializer=torch.set_num_threads, initargs=(count,))
    return lambda: pool.submit(function).result()


def _batches(data: Any) -> _Batches:
    import torch

    images = torch.tensor(data["features"][: _DEVICES * _BATCH]).unsqueeze(1) / 255
    labels = torch.tensor(data["labels"][: _DEVICES * _BATCH], dtype=torch.int64)
    return list(zip(images.split(_BATCH), labels.split(_BATCH), strict=True))
