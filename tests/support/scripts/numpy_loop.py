"""Ten devices fit a linear model and send half of their coordinates. Two of them flip signs."""

import numpy as np

from comlad.algorithms.aggregation import aggregate
from comlad.algorithms.compression import Draws, RandomSparsification

n, f, dimension = 10, 2, 50
rng = np.random.default_rng(0)
solution = rng.normal(size=dimension)
inputs = rng.normal(size=(n, 200, dimension))  # 200 samples for each device
labels = inputs @ solution

compressor, draws = RandomSparsification(keep=25), Draws(lambda: rng)
aggregator = {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]}

model = np.zeros(dimension)
for _ in range(300):
    vectors = np.zeros((n, dimension))
    for device in range(n):
        errors = inputs[device] @ model - labels[device]
        gradient = inputs[device].T @ errors / len(errors)
        if device < f:
            gradient *= -2
        payload = compressor.compress(gradient, draws)
        payload.write_to(vectors[device])  # what the server decodes
    model -= 0.1 * aggregate(vectors, aggregator, f, rng=rng)

print("distance to the solution:", np.linalg.norm(model - solution))
