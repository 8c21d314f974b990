"""A user's script without PyTorch: linear regression, with a running mean as a buffer.

Each argument is a fault, "KIND:DEVICE:ROUND"; "*" matches every device. The final model is saved as
final-DEVICE.npz.
"""

import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np

import comlad

Model = dict[str, Any]


def new_model() -> Model:
    return {"w": np.zeros(8), "b": np.zeros(()), "running_mean": np.zeros(8), "steps": np.array(0)}


def data_of(device: int) -> tuple[Any, Any]:
    features = np.random.default_rng(device).normal(size=(40 + 5 * device, 8))
    return features, features @ np.arange(8.0) + 1


def train(model: Model, features: Any, labels: Any) -> None:
    for _ in range(5):
        errors = features @ model["w"] + model["b"] - labels
        model["w"] -= 0.1 * features.T @ errors / len(labels)
        model["b"] = model["b"] - 0.1 * errors.mean()  # replaces the entry
    model["running_mean"] += 0.5 * (features.mean(axis=0) - model["running_mean"])
    model["steps"] += 5


def evaluate(model: Model, device: int = 99) -> dict[str, float]:
    features, labels = data_of(device)
    return {"mse": np.mean((features @ model["w"] + model["b"] - labels) ** 2)}


def main(faults: list[str]) -> None:
    model = new_model()
    with comlad.join(model) as run:
        features, labels = data_of(run.device)
        for round in run:
            places = f":{run.device}:{round.number}", f":*:{round.number}"
            kinds = [fault.partition(":")[0] for fault in faults if fault.endswith(places)]
            round.report(evaluate(model, run.device))
            train(model, features, labels)
            if "raise" in kinds:
                raise ValueError("the disk is full")
            if "nan" in kinds:
                model["w"][0] = np.nan
            if "fork" in kinds:
                child = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(1000)"])
                Path("child").write_text(str(child.pid))
            if "wait" in kinds:
                Path(f"waiting-{run.device}").write_text(str(os.getpid()))
                while not Path("continue").exists():
                    time.sleep(0.01)
            if "inflate" in kinds:
                round.send(samples=10**6)
            elif "claim" in kinds:
                round.send(samples=130)
            elif "skip" in kinds:
                round.skip()
            elif "forget" not in kinds:
                round.send(samples=np.ones_like(labels).sum())  # a whole float is accepted
        if "no-final-report" not in faults:
            run.report(evaluate(model, run.device))
    assert "grpc" not in sys.modules  # so that the script can fork
    np.savez(f"final-{run.device}.npz", **model)


if __name__ == "__main__":
    main(sys.argv[1:])
