"""The server's processor time in full fine-tuning, beside a loop by hand over gloo."""

import time
from concurrent.futures import ProcessPoolExecutor
from datetime import timedelta
from functools import partial
from importlib.util import find_spec
from multiprocessing import get_context
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np

from bench.cluster import WatchedServer, run
from bench.loops import Traffic, seconds_of_round
from bench.page import Topic, goal

__all__ = ["measure"]

_MODEL, _DEVICES, _ROUNDS, _TOKENS = "distilbert/distilgpt2", 2, 5, 8
_BYTES = 4 * 81_912_576
_RATE, _MOMENTUM = 1e-4, 0.9
_DENSE = {
    "aggregator": {"kind": "mean"},
    "step": {"learning_rate": _RATE, "momentum": _MOMENTUM, "nesterov": True},
}
_RECIPE = {
    "preset": "sparseloco",
    "local": {"steps": 1, "optimizer": {"kind": "adamw", "learning_rate": _RATE}},
}
# With the goal of the ratio.
_ROWS = {"comlad, a round, s": 1.2, "comlad, the run, s": 1.2, "comlad, results, MB": None}

_TITLE = "Full fine-tuning"
_TEXT = f"""\
{_DEVICES} device processes train all 82 million parameters of distilgpt2, 328 MB: dense float32
both ways, the mean, and a Nesterov step. The loop by hand
([fine_tuning.py](../bench/fine_tuning.py)) does the same with `torch.distributed` over gloo, which
receives straight into tensors; gRPC for Python copies every byte several times. The loop checks
nothing, and steps in place with `torch.optim.SGD`. Times are the server's processor seconds: for a
round, without the first and the last, and for the whole run of {_ROUNDS} rounds with its start and
its results. In a run comlad also evaluates the model twice, computes a gradient to compare the
devices' arithmetic, and writes a checkpoint. Its results are `fine-tuned/`, `model.npy`, and that
checkpoint, which adds the momentum. The bare gRPC loop only exchanges the dense bytes. With the
[sparseloco preset](presets.md) devices send 0.16 bits a parameter; the loop by hand stays dense."""


def measure(quick: bool) -> Topic:
    """Run comlad and the loop, once each."""
    if find_spec("transformers") is None:
        return Topic(_TITLE, "Not measured: needs comlad[models].", (), ())
    with TemporaryDirectory() as directory:
        own, (recipe, *_) = (_comlad(Path(directory), tables) for tables in (_DENSE, _RECIPE))
        with ProcessPoolExecutor(_DEVICES + 1, get_context("spawn")) as pool:
            loop, *_ = pool.map(partial(_by_hand, Path(directory)), range(_DEVICES + 1))
    rows = [
        (label, ours, theirs, ours / theirs, goal(ours / theirs, limit))
        for (label, limit), ours, theirs in zip(_ROWS.items(), own, loop, strict=True)
    ]
    bare = seconds_of_round(Traffic(_BYTES, _BYTES, _DEVICES), _ROUNDS - 2).server
    others = {
        "the bare loop, a round, s": bare,
        "comlad, a round of the recipe, s": recipe,
    }
    rows += [(label, seconds, loop[0], seconds / loop[0], "") for label, seconds in others.items()]
    return Topic(_TITLE, _TEXT, ("", "over gRPC", "by hand", "ratio", "goal"), rows)


def _comlad(directory: Path, method: dict[str, Any]) -> tuple[float, float, float]:
    """Processor seconds of a round and of the run, and MB of the results."""
    data = directory / "tokens.npz"
    np.savez(data, input_ids=np.random.default_rng(0).integers(1000, size=(10, _TOKENS)))
    tables = {
        "name": "bench-fine-tuning",
        "rounds": _ROUNDS,
        "devices": {"count": _DEVICES, "deadline_s": 600.0},
        "problem": {
            "kind": "language-model",
            "model": _MODEL,
            "data": str(data),
            "length": _TOKENS,
        },
        "sampling": {"batch_size": 1},
        "evaluation": {"every": _ROUNDS, "samples": 2},
    }
    run(tables | method, server=(server := WatchedServer()), options=())
    cpu = server.cpu_seconds
    return (cpu[_ROUNDS - 1] - cpu[1]) / (_ROUNDS - 2), cpu[_ROUNDS], server.result_bytes / 1e6


def _by_hand(directory: Path, rank: int) -> tuple[float, float, float]:
    """The same numbers for a process of the loop; rank 0 is the server."""
    import torch
    from torch import distributed
    from torch.nn.utils import parameters_to_vector, vector_to_parameters
    from transformers import AutoModelForCausalLM

    torch.set_num_threads(1)
    module = AutoModelForCausalLM.from_pretrained(_MODEL, dtype=torch.float32)
    model = parameters_to_vector(module.parameters()).detach()
    vector_to_parameters(model, module.parameters())  # they become views of it
    meeting, devices = (directory / "gloo").as_uri(), range(1, _DEVICES + 1)
    timeout = timedelta(seconds=60)  # else an error in one process stops the others for 30 minutes
    distributed.init_process_group("gloo", meeting, timeout, rank=rank, world_size=_DEVICES + 1)
    vectors, cpu = torch.empty(_DEVICES, len(model)), []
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
