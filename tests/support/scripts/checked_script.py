"""A user's script for `comlad check`: SGD with momentum on numpy arrays.

Each argument switches on a mistake or a harmless habit.
"""

import sys
from pathlib import Path
from typing import Any

import numpy as np

import comlad


def main(options: list[str]) -> None:
    model: dict[str, Any] = {
        "w": np.zeros(2000, np.float32),
        "head": np.zeros(3),
        "norm/var": np.ones(2),
    }
    master = model["w"].copy()
    momentum = np.zeros_like(master)
    unseeded = np.random.default_rng()
    local = np.random.default_rng(0)
    state: dict[str, Any] = {"momentum": momentum, "master": master}
    if "save-generator" in options:
        state["generator"] = local
    if "forget" in options:
        del state["momentum"]

    with comlad.join(model, keep_local=["head"], state=state, server="192.0.2.1:1") as run:
        print("joined as", run.device, "of", run.device_count, "with", dict(run.config))
        if "seed-once" in options:
            np.random.seed(run.seed)  # noqa: NPY002 (scripts use it)
        epoch: list[Any] = []  # the batches that remain
        for count, round in enumerate(run):
            if "seed-first-round" in options and count == 0:
                np.random.seed(run.seed)  # noqa: NPY002 (scripts use it)
            if "seed-each-round" in options:
                np.random.seed(round.seed)  # noqa: NPY002 (scripts use it)
            if "raise" in options and round.number == 1:
                raise ValueError("the disk is full")
            if "update-statistics" in options:
                model["norm/var"] += 1
            weights = master if "copy" in options else model["w"]
            normal = unseeded.normal if "unseeded" in options else np.random.normal
            if "local" in options:
                normal = local.normal
            if not epoch:
                epoch = list(normal(1, 1, (5 if "long-epoch" in options else 1, 2000)))
            momentum[...] = 0.9 * momentum + epoch.pop()
            weights -= 0.01 * momentum
            if "lookahead" in options and round.number % 6 == 5:
                master += 0.5 * (weights - master)
                weights = master
            model["w"][...] = weights
            round.send(samples=10)
    Path("final").touch()


if __name__ == "__main__":
    main(sys.argv[1:])
