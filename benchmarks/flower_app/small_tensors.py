"""The second script of benchmarks/flower.py: a small model, with noise in place of training.

The variable BENCH_TENSORS states the number of equal tensors into which the model is split.
"""

import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np

PARAMETERS = 51_200


def initial_arrays(seed: int) -> dict[str, Any]:
    """Random float32 arrays by name. Flower would send equal arrays only once."""
    count = int(os.environ["BENCH_TENSORS"])
    rng = np.random.default_rng(seed)
    return {str(i): rng.standard_normal(PARAMETERS // count, np.float32) for i in range(count)}


def local_work(arrays: dict[str, Any], site: int, round_number: int) -> int:
    """Change every value in place, and return a sample count. The logged accuracy is 0."""
    start = time.time()
    rng = np.random.default_rng([site, round_number])
    for array in arrays.values():
        array[...] += 0.01 * rng.standard_normal(len(array), np.float32)

    with Path(os.environ["BENCH_DIRECTORY"], f"site-{site}.jsonl").open("a") as log:
        print(json.dumps([start, time.time(), 0]), file=log)
    return 100


if __name__ == "__main__":
    import comlad

    arrays = initial_arrays(seed=int(sys.argv[1]))
    with comlad.join(arrays) as run:
        for round in run:
            round.send(samples=local_work(arrays, run.device, round.number))
