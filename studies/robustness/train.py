"""A training script for four IID sites, the first of which is 12 times as large as each other."""

import sys

import numpy as np

import comlad

BATCH_SIZE = 25
LEARNING_RATE = 0.1
TRAINING_SAMPLES = 1500


def new_model():
    rng = np.random.default_rng(0)
    return {"first": rng.normal(size=(64, 32)) / 8, "second": rng.normal(size=(32, 10)) / 6}


def evaluate(model):
    hidden = np.maximum(features[TRAINING_SAMPLES:] @ model["first"], 0)
    predictions = (hidden @ model["second"]).argmax(axis=1)
    return {"accuracy": np.mean(predictions == labels[TRAINING_SAMPLES:])}


def train_step(model, batch):
    hidden = np.maximum(features[batch] @ model["first"], 0)
    scores = hidden @ model["second"]
    probabilities = np.exp(scores - np.logaddexp.reduce(scores, axis=1, keepdims=True))
    errors = probabilities - np.eye(10)[labels[batch]]
    hidden_errors = (errors @ model["second"].T) * (hidden > 0)
    model["first"] -= LEARNING_RATE / BATCH_SIZE * features[batch].T @ hidden_errors
    model["second"] -= LEARNING_RATE / BATCH_SIZE * hidden.T @ errors


if __name__ == "__main__":
    with np.load(sys.argv[1]) as digits:
        features = digits["images"].reshape(-1, 64)
        labels = digits["labels"]

    model = new_model()
    with comlad.join(model, evaluate=evaluate) as run:
        rows = np.split(np.arange(TRAINING_SAMPLES), [1200, 1300, 1400])[run.device]
        steps = run.config.get("steps", len(rows) // BATCH_SIZE)  # by default, one epoch
        for round in run:
            rng = np.random.default_rng(round.seed)
            for _ in range(steps):
                train_step(model, rng.choice(rows, BATCH_SIZE, replace=False))
            round.send(samples=len(rows))
