"""Round time with a neural network, compared with its gradients alone and with ByzFL."""

import os
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from statistics import mean
from typing import Any

import torch
from threadpoolctl import threadpool_limits
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.byzfl import Training, load_byzfl
from benchmarks.harness import Rows, WatchedServer, median_seconds, run
from comlad.experiment.toml_tables import read_experiment
from comlad.problems._pytorch.modules import cnn
from comlad.problems.datasets import Arrays
from comlad.system.allocator import keep_freed_memory
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.setup.prepare import prepare

_DEVICES = 13
_BYZANTINE = 3
_BATCH = 25
_RATE = 0.05
_CORES = os.cpu_count() or 1
_WARMUP = 3  # rounds in which libraries allocate memory and start threads
_EXPERIMENT: dict[str, Any] = {
    "rounds": _WARMUP + 40,
    "devices": {"count": _DEVICES, "byzantine": _BYZANTINE},
    "problem": {
        "kind": "torch",
        "model": "cnn",
        "data": "fashion-mnist",
        "split": "label",
        "device": "cpu",
    },
    "sampling": {"batch_size": _BATCH},
    "aggregator": {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]},
    "attack": {"kind": "sign-flip"},
    "step": {"learning_rate": _RATE},
    "evaluation": {"every": 10**6, "samples": 200},  # only after the last round
}

_Function = Callable[[], object]
_Batches = list[tuple[Any, Any]]


def measure() -> Rows:
    keep_freed_memory()  # as in `comlad run`
    prepared = prepare(read_experiment(_EXPERIMENT))
    simulation = Simulation(prepared)
    batches = _batches(prepared.data.train)
    gradient_loops = _gradient_loops(batches)
    byzfl_loops = _byzfl_loops(batches) if find_spec("byzfl") else []

    def simulate_round() -> None:
        simulation.record(simulation.run_round())

    functions = [simulate_round, *gradient_loops, *byzfl_loops]
    with threadpool_limits(1):
        in_process, *others = median_seconds(
            functions, repeat=_EXPERIMENT["rounds"], clock=time.perf_counter
        )
    baseline = min(others[: len(gradient_loops)])
    byzfl_seconds = others[len(gradient_loops) :]

    server = WatchedServer()
    run(_EXPERIMENT, server=server)

    times = {
        "baseline: gradients alone": baseline,
        "comlad, one process": in_process,
        f"comlad, {_DEVICES} device processes": mean(server.round_seconds[_WARMUP:]),
    }
    if byzfl_seconds:
        times["ByzFL"] = min(byzfl_seconds)
    yield "", "ms per round", "time / baseline"
    for name, seconds in times.items():
        yield name, 1e3 * seconds, seconds / baseline


def _batches(data: Arrays) -> _Batches:
    """One batch of images and labels for each device."""
    count = _DEVICES * _BATCH
    images = torch.tensor(data["features"][:count]).unsqueeze(1) / 255
    labels = torch.tensor(data["labels"][:count], dtype=torch.int64)
    return list(zip(images.split(_BATCH), labels.split(_BATCH), strict=True))


def _gradient_loops(batches: _Batches) -> list[_Function]:
    """Two ways to compute all gradients: with PyTorch's threads, or with one batch per thread."""
    modules = [cnn((1, 28, 28), 10) for _ in batches]

    def gradient(module: Any, batch: tuple[Any, Any]) -> None:
        images, labels = batch
        module.zero_grad()
        loss = torch.nn.functional.cross_entropy(module(images), labels)
        loss.backward()

    def sequential() -> None:
        for batch in batches:
            gradient(modules[0], batch)

    threads = ThreadPoolExecutor(_CORES, initializer=torch.set_num_threads, initargs=(1,))

    def parallel() -> None:
        list(threads.map(gradient, modules, batches))  # waits for all batches

    return [_with_threads(_CORES, sequential), parallel]


def _byzfl_loops(batches: _Batches) -> list[_Function]:
    """One round of ByzFL's training loop, with one thread and with all cores."""
    load_byzfl()
    loaders = [DataLoader(TensorDataset(*batch), _BATCH, shuffle=True) for batch in batches]
    settings = {
        "model_name": "cnn_mnist",
        "loss_name": "NLLLoss",
        "learning_rate": _RATE,
        "test_loader": loaders[0],
    }
    training = Training(
        loaders[_BYZANTINE:],
        pipeline="NNM + TrMean",
        attack="SignFlipping",
        f=_BYZANTINE,
        settings=settings,
    )
    return [_with_threads(count, training.run_round) for count in (1, _CORES)]


def _with_threads(count: int, function: _Function) -> _Function:
    """Run a function in a separate thread, in which PyTorch uses `count` threads."""
    pool = ThreadPoolExecutor(1, initializer=torch.set_num_threads, initargs=(count,))
    return lambda: pool.submit(function).result()
