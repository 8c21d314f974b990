"""Compare a local step of the problem `torch` with a step of a plain PyTorch loop, on one thread.

The two alternate, so that they see the same load. The exit status is 1 if a ratio exceeds 1.3.
"""

import sys
import time
from statistics import median
from typing import Any

import numpy as np
import torch
from torch import nn

import comlad

_BATCH = 1024
_STEPS = 20
_ROUNDS = 25
_SYMBOLS = 96
_CONTEXT = 8
_MAX_RATIO = 1.3


def network() -> Any:
    """An MLP with 29,088 parameters that predicts a symbol from the previous ones."""
    embedding = nn.Embedding(_SYMBOLS, 12)
    embedding.register_forward_pre_hook(lambda _, inputs: inputs[0].long())
    hidden = nn.Linear(12 * _CONTEXT, 96), nn.ReLU(), nn.Linear(96, 96), nn.ReLU()
    return nn.Sequential(embedding, nn.Flatten(), *hidden, nn.Linear(96, _SYMBOLS))


def samples() -> tuple[Any, Any]:
    contexts = np.random.default_rng(0).integers(_SYMBOLS, size=(100_000, _CONTEXT))
    return contexts, contexts[:, -3:].min(axis=1) ^ 1


def ratio(**problem: Any) -> float:
    """The median ratio of the CPU times of a round and of equally many plain steps."""
    features, labels = (torch.tensor(array) for array in samples())
    module = network()
    optimizer = torch.optim.AdamW(module.parameters(), fused=True)
    marks: list[float] = []

    def train_plainly(*_: object) -> None:
        marks.append(time.process_time())
        for batch in torch.randint(len(labels), (_STEPS, _BATCH)):
            optimizer.zero_grad()
            loss: Any = nn.functional.cross_entropy(module(features[batch]), labels[batch])
            loss.backward()
            optimizer.step()
        marks.append(time.process_time())

    problem |= {"model": f"{__file__}:network", "data": f"{__file__}:samples"}
    tables = {
        "rounds": _ROUNDS,
        "preset": "diloco",
        "devices": {"count": 1},
        "problem": {"kind": "torch", "split": "iid", "classes": list(range(_SYMBOLS)), **problem},
        "sampling": {"batch_size": _BATCH},
        "local": {"steps": _STEPS, "optimizer": {"learning_rate": 1e-3}},
        "evaluation": {"every": 1, "samples": 4},
    }
    comlad.run(tables, engine="inprocess", on_round=train_plainly, progress=False)
    seconds = np.diff(marks)
    return float(median(seconds[1::2] / seconds[:-1:2]))


def main() -> int:
    torch.set_num_threads(1)
    print(f"micro_batch = 128: {ratio(micro_batch=128):.2f} times a plain loop")
    default = ratio()
    print(f"default: {default:.2f} times a plain loop")
    return int(default > _MAX_RATIO)


if __name__ == "__main__":
    sys.exit(main())
