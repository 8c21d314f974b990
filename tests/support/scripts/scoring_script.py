"""A script with `evaluate=`: linear regression, in which every site has different true weights.

With the argument "report", it measures the model itself instead, before and after it trains.
Device 0 saves the best model as best-0.npz.
"""

import sys
from typing import Any

import numpy as np

import comlad

Model = dict[str, Any]
FEATURES = 32


def new_model() -> Model:
    return {"w": np.zeros(FEATURES), "running_mean": np.zeros(FEATURES), "age": np.array(0)}


def data_of(device: int) -> tuple[Any, Any]:
    rng = np.random.default_rng(device)
    features = rng.normal(size=(64, FEATURES))
    return features, features @ rng.normal(1, size=FEATURES)


def error_of(model: Model, device: int) -> float:
    """The mean squared error at one site. It depends on the parameters and on the buffer."""
    features, labels = data_of(device)
    predictions = (features - model["running_mean"]) @ model["w"]
    return float(np.mean((predictions - labels) ** 2))


def validation_error(model: Model) -> float:
    """The error on samples that no site has."""
    return error_of(model, device=99)


def train(model: Model, device: int) -> None:
    features, labels = data_of(device)
    for _ in range(10):
        model["w"] -= 0.2 * features.T @ (features @ model["w"] - labels) / len(labels)
    model["running_mean"] += 0.5 * (features.mean(axis=0) - model["running_mean"])
    model["age"] += 1


def main(arguments: list[str]) -> None:
    model = new_model()

    def evaluate(model: Model) -> dict[str, float]:
        error = error_of(model, run.device)
        model["running_mean"] += 1  # as BatchNorm does in training mode
        # The second metric makes the model after two rounds the best one.
        return {"mse": error, "peaked": error + 1000 * abs(model["age"] - 2)}

    reports = "report" in arguments
    with comlad.join(model, evaluate=None if reports else evaluate) as run:
        for round in run:
            if reports:
                round.report({"mse": error_of(model, run.device)})
            train(model, run.device)
            round.report({"trained_mse": error_of(model, run.device)})
            round.send(samples=64)
        np.savez(f"last-{run.device}.npz", **model)

        train(model, run.device)  # personal fine-tuning
        run.report({"mse": error_of(model, run.device)})
        if run.device == 0 and run.load_best() is not None:
            np.savez("best-0.npz", **model)


if __name__ == "__main__":
    main(sys.argv[1:])
