"""The training script of a site, with the accidents that the benchmark injects."""

from collections.abc import Iterator

import numpy as np
from numpy.random import Generator

import comlad
from bench.broken_sites.scenarios import (
    CLASSES,
    Array,
    Scenario,
    dataset,
    initial_model,
    site_samples,
)

Model = dict[str, Array]

_BATCH_SIZE = 32
_LEARNING_RATES = {
    "SGD epoch": 0.05,
    "10 SGD steps": 0.05,
    "one full gradient": 0.3,
    "Adam epoch": 0.003,
}
_EVALUATED_SAMPLES = 100


def train(scenario: Scenario) -> None:
    """Join the run as one of its sites."""
    model = initial_model(scenario)

    def evaluate(model: Model) -> dict[str, float]:
        _, logits = _forward(model, features[:_EVALUATED_SAMPLES])
        return {"loss": _cross_entropy(logits, labels[:_EVALUATED_SAMPLES])}

    with comlad.join(model, evaluate=evaluate, version="1") as run, np.errstate(all="ignore"):
        fault = scenario.fault if run.device == scenario.broken else ""
        data = dataset(scenario.task)
        own = site_samples(scenario)[run.device]
        features = data.raw[own] if fault == "unnormalized inputs" else data.normalized[own]
        labels = (data.labels[own] + 1) % CLASSES if fault == "shifted labels" else data.labels[own]
        rate = _LEARNING_RATES[scenario.training]
        rate *= {"100× learning rate": 100, "zero updates": 0}.get(fault, 1)
        rng = np.random.default_rng([scenario.seed, 3, run.device])

        for round in run:
            adam = _Adam() if scenario.training == "Adam epoch" else None
            for batch in _batches(scenario, len(own), rng):
                for name, gradient in _gradients(model, features[batch], labels[batch]).items():
                    model[name] -= rate * (adam(name, gradient) if adam else gradient)
            round.send(samples=len(own))


def _batches(scenario: Scenario, count: int, rng: Generator) -> Iterator[Array]:
    if scenario.training == "one full gradient":
        yield np.arange(count)
    elif scenario.training == "10 SGD steps":
        yield from rng.integers(count, size=(10, _BATCH_SIZE))
    else:
        yield from np.array_split(rng.permutation(count), max(count // _BATCH_SIZE, 1))


def _forward(model: Model, features: Array) -> tuple[list[Array], Array]:
    """The input of each layer of a network with ReLU activations, and the logits."""
    inputs = []
    outputs = features
    for layer in range(len(model) // 2):
        inputs.append(np.maximum(outputs, 0) if layer else outputs)
        outputs = inputs[layer] @ model[f"weight{layer}"] + model[f"bias{layer}"]
    return inputs, outputs - outputs.max(axis=1, keepdims=True)


def _cross_entropy(logits: Array, labels: Array) -> float:
    log_totals = np.log(np.exp(logits).sum(axis=1))
    return float(np.mean(log_totals - logits[np.arange(len(labels)), labels]))


def _gradients(model: Model, features: Array, labels: Array) -> Model:
    inputs, logits = _forward(model, features)
    errors = np.exp(logits)
    errors /= errors.sum(axis=1, keepdims=True)
    errors[np.arange(len(labels)), labels] -= 1
    errors /= len(labels)

    gradients = {}
    for layer in reversed(range(len(inputs))):
        gradients[f"weight{layer}"] = inputs[layer].T @ errors
        gradients[f"bias{layer}"] = errors.sum(axis=0)
        if layer:
            errors = (errors @ model[f"weight{layer}"].T) * (inputs[layer] > 0)
    return gradients


class _Adam:
    """Returns the step directions of Adam, which starts anew in every round."""

    def __init__(self) -> None:
        self._states: dict[str, tuple[int, Array | float, Array | float]] = {}

    def __call__(self, name: str, gradient: Array) -> Array:
        count, mean, square = self._states.get(name, (0, 0.0, 0.0))
        count += 1
        new_mean = 0.9 * mean + 0.1 * gradient
        new_square = 0.999 * square + 0.001 * gradient**2
        self._states[name] = count, new_mean, new_square

        scale = np.sqrt(new_square / (1 - 0.999**count)) + 1e-8
        return np.asarray(new_mean / (1 - 0.9**count) / scale)
