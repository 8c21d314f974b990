"""A user's script that draws batches from data that all devices share.

The arguments are the seed of each device, or "round" for `round.seed`. A sample count may follow
each seed, after a colon.
"""

import sys

import numpy as np

import comlad


def new_model() -> dict[str, np.ndarray]:
    return {"weights": np.zeros(100, np.float32)}


def main() -> None:
    model = new_model()
    data = np.random.default_rng(0).normal(1, size=(1000, 100)).astype(np.float32)
    with comlad.join(model) as run:
        seed, _, samples = sys.argv[1 + run.device].partition(":")
        for round in run:
            rng = np.random.default_rng(
                round.seed if seed == "round" else [int(seed), round.number]
            )
            print("training on subsets", round.subsets)  # a coded run requires reading them
            batch = data[rng.integers(len(data), size=4)]
            model["weights"] += 0.05 * (batch.mean(axis=0) - model["weights"])
            round.send(samples=int(samples or len(data)))


if __name__ == "__main__":
    main()
