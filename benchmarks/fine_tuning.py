"""The server's CPU time in full fine-tuning, compared with a hand-written gloo loop."""

import time
from concurrent.futures import ProcessPoolExecutor
from datetime import timedelta
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import torch
from torch import distributed
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from transformers import AutoModelForCausalLM

from benchmarks.harness import Rows, WatchedServer, run
from benchmarks.problems import language_model

_DEVICES = 2
_ROUNDS = 5
_RATE = 1e-4
_MOMENTUM = 0.9
_PROBLEM = {
    "kind": "torch",
    "model": f"{language_model.__file__}:LanguageModel",
    "loss": f"{language_model.__file__}:next_token_loss",
    "data": f"{language_model.__file__}:random_tokens",
}
_DENSE = {
    "aggregator": {"kind": "mean"},
    "step": {"learning_rate": _RATE, "momentum": _MOMENTUM, "nesterov": True},
}
_SPARSE = {
    "preset": "sparseloco",
    "estimator": {"into": "update"},
    "local": {"steps": 1, "optimizer": {"kind": "adamw", "learning_rate": _RATE}},
}


class _ServerCost(NamedTuple):
    cpu_per_round: float  # seconds
    cpu_total: float  # seconds
    result_megabytes: float


def measure() -> Rows:
    dense = _comlad(_DENSE)
    sparse = _comlad(_SPARSE)
    with (
        TemporaryDirectory() as name,
        ProcessPoolExecutor(_DEVICES + 1, get_context("spawn")) as pool,
    ):
        costs = list(pool.map(partial(_baseline, Path(name)), range(_DEVICES + 1)))
    baseline = costs[0]  # of the server

    yield "", "over gRPC", "baseline", "ratio"
    for label, ours, theirs in (
        ("CPU s per round", dense.cpu_per_round, baseline.cpu_per_round),
        ("CPU s for the whole run", dense.cpu_total, baseline.cpu_total),
        ("MB of results", dense.result_megabytes, baseline.result_megabytes),
        ("CPU s per round, `sparseloco` preset", sparse.cpu_per_round, baseline.cpu_per_round),
    ):
        yield label, ours, theirs, ours / theirs


def _comlad(method: dict[str, Any]) -> _ServerCost:
    """Fine-tune the model with comlad; `method` holds the tables that select the algorithm."""
    tables = {
        "rounds": _ROUNDS,
        "devices": {"count": _DEVICES, "deadline_s": 600.0},
        "problem": _PROBLEM,
        "sampling": {"batch_size": 1},
        "evaluation": {"every": _ROUNDS, "samples": 2},
    }
    server = WatchedServer()
    run(tables | method, server=server, options=())

    cpu = server.cpu_seconds
    return _ServerCost(
        cpu_per_round=(cpu[_ROUNDS - 1] - cpu[1]) / (_ROUNDS - 2),  # without the first and last
        cpu_total=cpu[_ROUNDS],
        result_megabytes=server.result_bytes / 1e6,
    )


def _baseline(directory: Path, rank: int) -> _ServerCost:
    """Run one process of the baseline, and return its cost. Rank 0 is the server."""
    is_server = rank == 0
    torch.set_num_threads(1)
    module = AutoModelForCausalLM.from_pretrained(language_model.MODEL, dtype=torch.float32)
    model = parameters_to_vector(module.parameters()).detach()
    vector_to_parameters(model, module.parameters())  # the parameters become views of `model`

    distributed.init_process_group(
        "gloo",
        init_method=(directory / "gloo").as_uri(),
        timeout=timedelta(seconds=60),  # by default, one failure blocks the others for 30 minutes
        rank=rank,
        world_size=_DEVICES + 1,
    )
    vectors = torch.empty(_DEVICES, len(model))
    optimizer = torch.optim.SGD([model], lr=_RATE, momentum=_MOMENTUM, nesterov=True)
    cpu = []
    for _ in range(_ROUNDS):
        if is_server:
            _server_round(model, vectors, optimizer)
        else:
            _device_round(model, module)
        cpu.append(time.process_time())
    distributed.barrier()
    distributed.destroy_process_group()

    result_bytes = 0
    if is_server:
        module.save_pretrained(directory / "by-hand")
        result_bytes = sum(file.stat().st_size for file in directory.glob("by-hand/*"))
    return _ServerCost(
        cpu_per_round=(cpu[-2] - cpu[0]) / (_ROUNDS - 2),
        cpu_total=time.process_time(),
        result_megabytes=result_bytes / 1e6,
    )


def _server_round(model: torch.Tensor, vectors: torch.Tensor, optimizer: Any) -> None:
    """Send the model, receive the gradients into `vectors`, and step with their mean."""
    ranks = range(1, _DEVICES + 1)
    for rank in ranks:
        distributed.send(model, dst=rank)
    for rank in ranks:
        distributed.recv(vectors[rank - 1], src=rank)
    model.grad = vectors.mean(dim=0)
    optimizer.step()


def _device_round(model: torch.Tensor, module: Any) -> None:
    """Receive the model, and reply with its gradient on random tokens."""
    distributed.recv(model, src=0)
    tokens = torch.randint(1000, (1, language_model.TOKENS))
    loss = module(tokens, labels=tokens).loss
    gradients = torch.autograd.grad(loss, list(module.parameters()))
    distributed.send(parameters_to_vector(gradients), dst=0)
