"""Seconds of a round with a neural network, beside its gradients alone and beside ByzFL."""

import asyncio
import os
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from pathlib import Path
from statistics import mean, median
from typing import Any

from bench.byzfl import Training, load_byzfl
from bench.cluster import round_seconds
from bench.loops import Gradients, seconds_of_round
from bench.page import Topic, goal
from comlad.errors import ConfigError
from comlad.experiment import Prepared, prepare, read_experiment
from comlad_deploy.processes import run_processes
from comlad_lab.inprocess import run_inprocess
from comlad_server.result_files import Results

__all__ = ["measure"]

_DEVICES, _BYZANTINE, _BATCH = 13, 3, 25
_EXPERIMENT: dict[str, Any] = {
    "name": "bench-networks",
    "devices": {"count": _DEVICES, "byzantine": _BYZANTINE},
    "problem": {"kind": "torch", "model": "cnn", "data": "fashion-mnist", "device": "cpu"},
    "sampling": {"batch_size": _BATCH},
    "aggregator": {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]},
    "attack": {"kind": "sign-flip"},
    "step": {"learning_rate": 0.05},
    "evaluation": {"every": 10**6, "samples": 200},  # only after the last round
}
# In the first rounds libraries allocate memory and start threads.
_WARM_UP = 3
_BARE = Gradients(_BATCH, _DEVICES)

_Function = Callable[[], object]

_TITLE = "Neural networks"
_TEXT = f"""\
{_DEVICES} devices, {_BYZANTINE} of them Byzantine, train a convolutional network with 431,080
parameters on Fashion-MNIST, with batches of {_BATCH} and NNM + trimmed mean. *time* is relative
to the gradients of the same {_DEVICES} batches in a plain PyTorch loop on all cores, without
devices, bytes or aggregation. In the bare loop ([loops.py](../bench/loops.py)) {_DEVICES} processes
compute these gradients and exchange them over gRPC, and the server does nothing with them. Rounds
of processes are means without the first {_WARM_UP}, the others medians."""
_BYZFL_TEXT = "ByzFL 0.0.11 runs its own training loop with the same model, batches and rule."


def measure(quick: bool) -> Topic:
    """Compare both engines and ByzFL with the gradients alone."""
    rounds = 5 if quick else 40
    try:
        prepared = prepare(read_experiment({**_EXPERIMENT, "rounds": rounds + _WARM_UP}))
    except ConfigError as error:  # without PyTorch or the images
        return Topic(_TITLE, f"Not measured: {error}.", (), ())
    batches = _batches(prepared)
    plain = _plain_loops(batches)
    byzfl = {} if find_spec("byzfl") is None else _byzfl_loops(batches)
    times = _time_in_process(prepared, plain | byzfl)
    gradients = min(times[name] for name in plain)
    results = [
        ("gradients alone", gradients, None),
        ("comlad, one process", times["round"], 1.15),
        (f"comlad, {_DEVICES} device processes", _time_processes(prepared), 1.3),
        ("bare loop, as many processes", seconds_of_round(_BARE, rounds, _WARM_UP).wall, None),
    ]
    if byzfl:
        results.append(("ByzFL", min(times[name] for name in byzfl), None))
    rows = [
        (name, 1e3 * seconds, seconds / gradients, goal(seconds / gradients, limit))
        for name, seconds, limit in results
    ]
    text = f"{_TEXT} {_BYZFL_TEXT}" if byzfl else _TEXT
    return Topic(_TITLE, text, ("", "ms per round", "time", "goal"), rows)


def _time_in_process(prepared: Prepared, others: dict[str, _Function]) -> dict[str, float]:
    """Seconds of a round in one process, and of other functions that take turns with it."""
    times, ended = defaultdict[str, list[float]](list), 0.0

    def before_round() -> None:
        nonlocal ended
        times["round"].append(time.perf_counter() - ended)
        for name, function in others.items():
            started = time.perf_counter()
            function()
            times[name].append(time.perf_counter() - started)
        ended = time.perf_counter()

    with tempfile.TemporaryDirectory() as directory:
        with Results(Path(directory), prepared.experiment) as results:
            run_inprocess(prepared, results, before_round=before_round)
    return {name: median(seconds[_WARM_UP:]) for name, seconds in times.items()}


def _time_processes(prepared: Prepared) -> float:
    """Seconds of a round with a process for each device."""
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(run_processes(prepared, Path(directory)))
        return mean(round_seconds(Path(directory))[_WARM_UP:])


def _plain_loops(batches: list[tuple[Any, Any]]) -> dict[str, _Function]:
    """The gradients of all batches, with PyTorch's own threads or with one batch in each thread."""
    import torch

    from comlad.problems._pytorch.modules import cnn

    cores = os.cpu_count() or 1
    modules = [cnn((1, 28, 28), 10) for _ in batches]

    def gradient(module: Any, batch: tuple[Any, Any]) -> None:
        inputs, targets = batch
        module.zero_grad()
        torch.nn.functional.cross_entropy(module(inputs), targets).backward()

    def one_by_one() -> None:
        for batch in batches:
            gradient(modules[0], batch)

    threads = ThreadPoolExecutor(cores, initializer=torch.set_num_threads, initargs=(1,))
    return {
        "gradients, PyTorch's threads": _with_threads(cores, one_by_one),
        "gradients, a batch in each thread": lambda: list(threads.map(gradient, modules, batches)),
    }


def _byzfl_loops(batches: list[tuple[Any, Any]]) -> dict[str, _Function]:
    """A round of ByzFL's training loop (byzfl/benchmark/train.py), with one thread and with all."""
    load_byzfl()
    from torch.utils.data import DataLoader, TensorDataset

    loaders = [
        DataLoader(TensorDataset(inputs, targets), batch_size=_BATCH, shuffle=True)
        for inputs, targets in batches
    ]
    settings = {
        "model_name": "cnn_mnist",
        "loss_name": "NLLLoss",
        "learning_rate": _EXPERIMENT["step"]["learning_rate"],
        "test_loader": loaders[0],
    }
    honest = loaders[: _DEVICES - _BYZANTINE]
    run_round = Training(honest, "NNM + TrMean", "SignFlipping", _BYZANTINE, settings).run_round
    counts = {1, os.cpu_count() or 1}
    return {f"ByzFL, threads: {count}": _with_threads(count, run_round) for count in counts}


def _with_threads(count: int, function: _Function) -> _Function:
    """The function in a thread of its own, for which PyTorch starts so many threads."""
    import torch

    pool = ThreadPoolExecutor(1, initializer=torch.set_num_threads, initargs=(count,))
    return lambda: pool.submit(function).result()


def _batches(prepared: Prepared) -> list[tuple[Any, Any]]:
    """A batch for each device, as the module gets it."""
    import torch

    data = prepared.data.train
    parts = [slice(start, start + _BATCH) for start in range(0, _DEVICES * _BATCH, _BATCH)]
    return [
        (
            torch.tensor(data["features"][part]).unsqueeze(1) / 255,
            torch.tensor(data["labels"][part], dtype=torch.int64),
        )
        for part in parts
    ]
