"""Train a logistic regression on a hospital's private table, together with other hospitals."""

import sys

import numpy as np

import comlad  # comlad

# All hospitals agree on the feature columns, and on a typical value and spread for each.
SCALES = {"radius": (14, 4), "texture": (19, 4), "area": (650, 350), "concavity": (0.1, 0.1)}


def load(path):
    table = np.genfromtxt(path, delimiter=",", names=True, encoding="utf-8")
    columns = [(table[name] - center) / spread for name, (center, spread) in SCALES.items()]
    return np.column_stack([*columns, np.ones(len(table))]), table["malignant"]


def evaluate(model):
    return {"accuracy": np.mean((features[is_test] @ model["weights"] > 0) == labels[is_test])}


model = {"weights": np.zeros(len(SCALES) + 1, np.float32)}  # the last weight is the bias
with comlad.join(model, evaluate=evaluate) as run:  # comlad
    features, labels = load(sys.argv[1].format(device=run.device))  # comlad
    is_test = np.arange(len(labels)) % 5 == 0
    x, y = features[~is_test], labels[~is_test]
    for round in run:  # comlad
        for _ in range(10):
            risks = 1 / (1 + np.exp(-x @ model["weights"]))
            model["weights"] -= 0.5 * x.T @ (risks - y) / len(y)
        round.send(samples=len(y))  # comlad
