"""The server's CPU time in full fine-tuning, compared with a hand-written gloo loop."""

import time
from concurrent.futures import ProcessPoolExecutor
from datetime import timedelta
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch
from torch import distributed
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from transformers import AutoModelForCausalLM

from bench.harness import Rows, WatchedServer, run

_MODEL = "distilbert/distilgpt2"
_DEVICES = 2
_ROUNDS = 5
_TOKENS = 8
_RATE = 1e-4
_MOMENTUM = 0.9
_PROBLEM = {"kind": "language-model", "model": _MODEL, "length": _TOKENS}
_DENSE = {
    "aggregator": {"kind": "mean"},
    "step": {"learning_rate": _RATE, "momentum": _MOMENTUM, "nesterov": True},
}
_SPARSE = {
    "preset": "sparseloco",
    "local": {"steps": 1, "optimizer": {"kind": "adamw", "learning_rate": _RATE}},
}


def measure() -> Rows:
    with TemporaryDirectory() as directory:
        own, (sparse, *_) = (_comlad(Path(directory), tables) for tables in (_DENSE, _SPARSE))
        with ProcessPoolExecutor(_DEVICES + 1, get_context("spawn")) as pool:
            loop, *_ = pool.map(partial(_baseline, Path(directory)), range(_DEVICES + 1))
    yield "", "over gRPC", "baseline", "ratio"
    labels = "CPU s per round", "CPU s for the whole run", "MB of results"
    for label, ours, theirs in zip(labels, own, loop, strict=True):
        yield label, ours, theirs, ours / theirs
    yield "CPU s per round, `sparseloco` preset", sparse, loop[0], sparse / loop[0]


def _comlad(directory: Path, method: dict[str, Any]) -> tuple[float, float, float]:
    """Return the CPU seconds per round and for the whole run, and the size of the results in MB."""
    data = directory / "tokens.npz"
    np.savez(data, input_ids=np.random.default_rng(0).integers(1000, size=(10, _TOKENS)))
    tables = {
        "rounds": _ROUNDS,
        "devices": {"count": _DEVICES, "deadline_s": 600.0},
        "problem": _PROBLEM | {"data": str(data)},
        "sampling": {"batch_size": 1},
        "evaluation": {"every": _ROUNDS, "samples": 2},
    }
    run(tables | method, server=(server := WatchedServer()), options=())
    cpu = server.cpu_seconds
    return (cpu[_ROUNDS - 1] - cpu[1]) / (_ROUNDS - 2), cpu[_ROUNDS], server.result_bytes / 1e6


def _baseline(directory: Path, rank: int) -> tuple[float, float, float]:
    """Run one process of the baseline, and return the same measurements. Rank 0 is the server."""
    torch.set_num_threads(1)
    module = AutoModelForCausalLM.from_pretrained(_MODEL, dtype=torch.float32)
    model = parameters_to_vector(module.parameters()).detach()
    vector_to_parameters(model, module.parameters())  # the parameters become views of `model`
    meeting = (directory / "gloo").as_uri()
    devices = range(1, _DEVICES + 1)
    timeout = timedelta(seconds=60)  # by default, one failure blocks the others for 30 minutes
    distributed.init_process_group("gloo", meeting, timeout, rank=rank, world_size=_DEVICES + 1)
    vectors = torch.empty(_DEVICES, len(model))
    cpu = []
    optimizer = torch.optim.SGD([model], _RATE, _MOMENTUM, nesterov=True)
    for _ in range(_ROUNDS):
        if rank:
            distributed.recv(model, 0)
            tokens = torch.randint(1000, (1, _TOKENS))
            loss = module(tokens, labels=tokens).loss
            gradients = torch.autograd.grad(loss, [*module.parameters()])
            distributed.send(parameters_to_vector(gradients), 0)
        else:
            for device in devices:
                distributed.send(model, device)
            for device in devices:
                distributed.recv(vectors[device - 1], device)
            model.grad = vectors.mean(dim=0)
            optimizer.step()
        cpu.append(time.process_time())
    distributed.barrier()
    distributed.destroy_process_group()
    if not rank:
        module.save_pretrained(directory / "by-hand")
    size = sum(file.stat().st_size for file in directory.glob("by-hand/*")) if not rank else 0
    return (cpu[-2] - cpu[0]) / (_ROUNDS - 2), time.process_time(), size / 1e6
