"""A site's script with everything that a restart could lose: momentum, a schedule, a private head.

It saves its final model as NAME-DEVICE.npz, where NAME is the run's name. If the file NAME.gate
exists, device 4 computes only the rounds before the number in that file.
"""

import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

import comlad

Model = dict[str, Any]
LOCAL = ["head.*"]


class Momentum:
    def __init__(self) -> None:
        self.velocity: Model = {}

    def step(self, model: Model, gradients: Model, learning_rate: float) -> None:
        for name, gradient in gradients.items():
            self.velocity[name] = 0.8 * self.velocity.get(name, 0.0) + gradient
            model[name] -= learning_rate * self.velocity[name]

    def state_dict(self) -> Model:
        return {"velocity": self.velocity}

    def load_state_dict(self, state: Model) -> None:
        self.velocity = state["velocity"]


class Decay:
    def __init__(self) -> None:
        self.factor = 1.0

    def step(self) -> None:
        self.factor *= 0.9

    def state_dict(self) -> Model:
        return {"factor": self.factor}

    def load_state_dict(self, state: Model) -> None:
        self.factor = state["factor"]


def new_model() -> Model:
    return {"body.weight": np.zeros(8), "head.bias": np.zeros(1)}


def errors_of(model: Model, features: Any, labels: Any) -> Any:
    return features @ model["body.weight"] + model["head.bias"] - labels


def data_of(device: int) -> tuple[Any, Any]:
    features = np.random.default_rng(device).normal(size=(40 + 5 * device, 8))
    return features, features @ np.arange(8.0) + 0.1 * device


def is_held(name: str, round: int) -> bool:
    with suppress(FileNotFoundError):
        return round >= int(Path(f"{name}.gate").read_text())
    return False


def main() -> None:
    model = new_model()
    optimizer = Momentum()
    scheduler = Decay()

    def evaluate(model: Model) -> dict[str, float]:
        return {"loss": np.mean(errors_of(model, features, labels) ** 2)}

    state = {"optimizer": optimizer, "scheduler": scheduler}
    with comlad.join(model, keep_local=LOCAL, state=state, evaluate=evaluate) as run:
        features, labels = data_of(run.device)
        for round in run:
            while run.device == 4 and is_held(run.name, round.number):
                time.sleep(0.005)

            rng = np.random.default_rng([run.seed, round.number])
            for batch in rng.permutation(len(labels)).reshape(5, -1):
                errors = errors_of(model, features[batch], labels[batch])
                gradients = {
                    "body.weight": features[batch].T @ errors / len(batch),
                    "head.bias": errors.mean(),
                }
                optimizer.step(model, gradients, run.config["learning_rate"] * scheduler.factor)
            round.send(samples=len(labels))
            scheduler.step()
    np.savez(f"{run.name}-{run.device}.npz", **model)


if __name__ == "__main__":
    main()
