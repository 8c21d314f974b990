"""Logistic regression at the hospitals of a long-lived federation; see docs/guides/federation.md.

The server sets the learning rate and the number of epochs. The momentum stays at the site, and
survives restarts.
"""

import numpy as np

import comlad  # comlad

FEATURES = 10
HELD_OUT = 100
BATCH_SIZE = 20
MOMENTUM = 0.9


def build_model():
    return {"weights": np.zeros(FEATURES)}


def load_data(site):
    """Synthetic training and test samples. The sites differ in their size and their patients."""
    rng = np.random.default_rng(site)
    count = HELD_OUT + 100 * (site + 1)
    features = rng.normal(loc=rng.normal(size=FEATURES) / 2, size=(count, FEATURES))
    risks = features @ np.linspace(-1, 1, FEATURES) + rng.normal(size=count) / 2
    samples = np.column_stack([features, risks > 0])
    return samples[HELD_OUT:], samples[:HELD_OUT]


def train(model, velocity, samples, settings, rng):
    for _ in range(settings["epochs"]):
        for batch in np.array_split(rng.permutation(samples), len(samples) // BATCH_SIZE):
            features, labels = batch[:, :-1], batch[:, -1]
            predictions = 1 / (1 + np.exp(-features @ model["weights"]))
            velocity *= MOMENTUM
            velocity += features.T @ (predictions - labels) / len(batch)
            model["weights"] -= settings["learning_rate"] * velocity


def score(model, samples):
    logits = samples[:, :-1] @ model["weights"]
    labels = samples[:, -1]
    losses = np.logaddexp(0, logits) - labels * logits
    return {"loss": losses.mean(), "accuracy": np.mean((logits > 0) == labels)}


def main():
    model = build_model()
    velocity = np.zeros(FEATURES)

    def evaluate(model):
        return score(model, test_samples)

    with comlad.join(model, evaluate=evaluate, state={"velocity": velocity}) as run:  # comlad
        samples, test_samples = load_data(run.device)  # comlad
        for round in run:  # comlad
            rng = np.random.default_rng([run.seed, round.number])  # comlad
            train(model, velocity, samples, run.config, rng)  # comlad
            round.send(samples=len(samples))  # comlad


if __name__ == "__main__":
    main()
