"""The training script of benchmarks/flower.py: a 784-200-200-10 network on Fashion-MNIST.

It uses scikit-learn because Flower starts a process for every message, and importing PyTorch would
add seconds to each of its rounds.
"""

import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np
from sklearn.neural_network import MLPClassifier


def build_model(seed: int) -> tuple[Any, dict[str, Any]]:
    """A classifier, and its arrays by name. Plain SGD has no state that Flower could lose."""
    model = MLPClassifier(
        hidden_layer_sizes=(200, 200),
        solver="sgd",
        batch_size=50,
        learning_rate_init=0.1,
        momentum=0,
        random_state=np.random.RandomState(seed),
    )
    # scikit-learn creates the arrays only in the first call of `partial_fit`.
    model.partial_fit(np.zeros((50, 784), np.float32), np.arange(50) % 10, classes=range(10))
    return model, {str(i): array for i, array in enumerate(model.coefs_ + model.intercepts_)}


def initial_arrays(seed: int) -> dict[str, Any]:
    _, arrays = build_model(seed)
    return arrays


def local_work(arrays: dict[str, Any], site: int, round_number: int) -> int:
    """Test the global model, train it in place for an epoch, and return the number of samples."""
    start = time.time()
    directory = Path(os.environ["BENCH_DIRECTORY"])
    model, parameters = build_model(seed=1000 * round_number + site)
    for name, array in parameters.items():
        array[...] = arrays[name]

    accuracy = 0
    if site == 0:
        accuracy = model.score(**np.load(directory / "test.npz"))

    samples = dict(np.load(directory / f"site-{site}.npz"))
    model.partial_fit(**samples)
    for name, array in parameters.items():
        arrays[name][...] = array

    with (directory / f"site-{site}.jsonl").open("a") as log:
        print(json.dumps([start, time.time(), accuracy]), file=log)
    return len(samples["y"])


if __name__ == "__main__":
    import comlad

    arrays = initial_arrays(seed=int(sys.argv[1]))
    with comlad.join(arrays) as run:
        for round in run:
            round.send(samples=local_work(arrays, run.device, round.number))
