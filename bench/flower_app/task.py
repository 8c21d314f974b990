"""The training script of bench/flower.py: a 784-200-200-10 network on Fashion-MNIST.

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
    rng = np.random.RandomState(seed)
    options = {"batch_size": 50, "learning_rate_init": 0.1, "momentum": 0, "random_state": rng}
    model = MLPClassifier((200, 200), solver="sgd", **options)
    model.partial_fit(np.zeros((50, 784), np.float32), np.arange(50) % 10, classes=range(10))
    return model, {str(i): array for i, array in enumerate(model.coefs_ + model.intercepts_)}


def local_work(arrays: dict[str, Any], site: int, number: int) -> int:
    """Test the global model, train it in place for an epoch, and return the number of samples."""
    start = time.time()
    directory = Path(os.environ["BENCH_DIRECTORY"])
    model, own = build_model(seed=1000 * number + site)
    for name, array in own.items():
        array[...] = arrays[name]
    accuracy = model.score(**np.load(directory / "test.npz")) if site == 0 else 0
    samples = dict(np.load(directory / f"site-{site}.npz"))
    model.partial_fit(**samples)
    for name, array in own.items():
        arrays[name][...] = array
    with (directory / f"site-{site}.jsonl").open("a") as log:
        print(json.dumps([start, time.time(), accuracy]), file=log)
    return len(samples["y"])


if __name__ == "__main__":
    import comlad

    _, arrays = build_model(seed=int(sys.argv[1]))
    with comlad.join(arrays) as run:
        for round in run:
            round.send(samples=local_work(arrays, run.device, round.number))
