"""The training script of `benchmarks.estimate`.

Its arguments are a `Workload`, a parameter count and the seed of its weights. Unless that seed is
0, the device must download the first model.

Device 0 writes the monotonic time at which it has the final model to the file finished_at, and the
seconds of training in each round to training_seconds.
"""

import math
import sys
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

import comlad

# "noise" adds independent random numbers. "digits" trains a network on the file digits.npz.
Workload = Literal["noise", "digits"]
Model = dict[str, NDArray[Any]]

_PIXELS = 64
_CLASSES = 10
_LOCAL_STEPS = 5
_BATCH_SIZE = 32
_LEARNING_RATE = 1e-3


def main(workload: str, parameters: int, seed: int) -> None:
    model = initial_model(workload, parameters, seed)
    training_seconds = []
    with comlad.join(model) as run:
        rng = np.random.default_rng(run.device)
        if workload == "noise":
            training = _add_noise(model, rng)
        else:
            training = _train(model, rng, share=slice(run.device, None, run.device_count))
        for round in run:
            _ = round.subsets  # gradient coding requires this read; the shares are IID anyway
            started = time.monotonic()
            next(training)
            training_seconds.append(time.monotonic() - started)
            round.send(samples=100)
        if run.device == 0:
            Path("finished_at").write_text(str(time.monotonic()))
            np.savetxt("training_seconds", training_seconds)


def initial_model(workload: str, parameters: int, seed: int = 0) -> Model:
    """One vector, or a ReLU network with two hidden layers and about this many parameters."""
    shapes: dict[str, tuple[int, ...]] = {"weights": (parameters,)}
    if workload == "digits":
        half_border = (_PIXELS + _CLASSES) // 2
        width = math.isqrt(parameters + half_border**2) - half_border
        shapes = {"0": (width, _PIXELS), "1": (width, width), "2": (_CLASSES, width)}

    rng = np.random.default_rng(seed)
    return {
        name: math.sqrt(2 / shape[-1]) * rng.standard_normal(shape, np.float32)
        for name, shape in shapes.items()
    }


def validation(model: Mapping[str, NDArray[Any]]) -> float:
    """A stand-in for the server's validation loss, which does not affect the messages."""
    return sum(float(np.square(tensor).mean()) for tensor in model.values())


def _add_noise(model: Model, rng: np.random.Generator) -> Iterator[None]:
    weights = model["weights"]
    while True:
        weights += _LEARNING_RATE * rng.standard_normal(len(weights), np.float32)
        yield


def _train(model: Model, rng: np.random.Generator, share: slice) -> Iterator[None]:
    """Take local steps of Adam on this device's IID share of the samples; yield once per round."""
    with np.load("digits.npz") as data:
        images = data["images"][share]
        labels = data["labels"][share]
    means = {name: np.zeros_like(tensor) for name, tensor in model.items()}
    squares = {name: np.zeros_like(tensor) for name, tensor in model.items()}

    step = 0
    while True:
        for _ in range(_LOCAL_STEPS):
            step += 1
            rate = _LEARNING_RATE * math.sqrt(1 - 0.999**step) / (1 - 0.9**step)
            batch = rng.integers(len(labels), size=_BATCH_SIZE)
            for name, gradient in _gradients(model, images[batch], labels[batch]).items():
                means[name] += 0.1 * (gradient - means[name])
                squares[name] += 0.001 * (gradient**2 - squares[name])
                model[name] -= rate * means[name] / (np.sqrt(squares[name]) + 1e-8)
        yield


def _gradients(model: Model, images: NDArray[Any], labels: NDArray[Any]) -> Model:
    """The gradients of the cross-entropy loss."""
    first = np.maximum(images @ model["0"].T, 0)
    second = np.maximum(first @ model["1"].T, 0)
    logits = second @ model["2"].T

    errors = np.exp(logits - logits.max(axis=1, keepdims=True))
    errors /= errors.sum(axis=1, keepdims=True)
    errors[np.arange(len(labels)), labels] -= 1
    errors /= len(labels)

    second_errors = (errors @ model["2"]) * (second > 0)
    first_errors = (second_errors @ model["1"]) * (first > 0)
    return {"0": first_errors.T @ images, "1": second_errors.T @ first, "2": errors.T @ second}


if __name__ == "__main__":
    main(workload=sys.argv[1], parameters=int(sys.argv[2]), seed=int(sys.argv[3]))
