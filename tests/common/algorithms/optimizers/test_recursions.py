"""SGD and Adam against their formulas written out for one coordinate, and against PyTorch."""

from collections.abc import Iterator
from math import sqrt
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from support.expected_errors import raises
from support.samples import fresh_rng

from comlad.algorithms.optimizers import Adam, Sgd, Step, StepState

ROUNDS = 50
DIMENSION = 5
RATE = 0.1


def gradient(x: Any, t: int) -> Any:
    """A noisy gradient of ‖x‖²/2, for numpy arrays."""
    return x + fresh_rng(t).normal(0, 1, DIMENSION)


def models(step: Step) -> Iterator[NDArray[np.float64]]:
    model = np.linspace(-2, 3, DIMENSION)
    state: StepState = {}
    for t in range(ROUNDS):
        model, state = step(model, gradient(model, t), t, state)
        yield model


def sgd(x: float, gradients: list[float], mu: float, nesterov: bool, decay: float) -> float:
    m = 0.0
    for each in gradients:
        g = each + decay * x
        m = mu * m + g
        x = x - RATE * (g + mu * m if nesterov else m)
    return x


def adamw(x: float, gradients: list[float], beta1: float, beta2: float, decay: float) -> float:
    m = v = 0.0
    for k, g in enumerate(gradients, start=1):
        m = beta1 * m + (1 - beta1) * g
        v = beta2 * v + (1 - beta2) * g**2
        x = x - RATE * decay * x
        x = x - RATE * (m / (1 - beta1**k)) / (sqrt(v / (1 - beta2**k)) + 1e-8)
    return x


SGD: list[dict[str, Any]] = [
    {"momentum": 0.9},
    {"momentum": 0.9, "nesterov": True},
    {"weight_decay": 0.3},
    {"momentum": 0.5, "nesterov": True, "weight_decay": 0.3},
]
ADAM: list[dict[str, Any]] = [
    {},
    {"beta1": 0.5, "beta2": 0.9},
    {"weight_decay": 0.3},
]


def gradients_of(path: list[NDArray[np.float64]]) -> list[NDArray[np.float64]]:
    before = [np.linspace(-2, 3, DIMENSION), *path]
    return [gradient(before[t], t) for t in range(ROUNDS)]


@pytest.mark.parametrize("keys", SGD)
def test_sgd_agrees_with_its_formula(keys: dict[str, Any]) -> None:
    path = list(models(Sgd(RATE, **keys)))

    momentum = keys.get("momentum", 0.0)
    decay = keys.get("weight_decay", 0.0)
    for q, start in enumerate(np.linspace(-2, 3, DIMENSION)):
        along = [float(g[q]) for g in gradients_of(path)]
        expected = sgd(float(start), along, momentum, "nesterov" in keys, decay)
        assert path[-1][q] == pytest.approx(expected, rel=1e-12)


@pytest.mark.parametrize("keys", ADAM)
def test_adam_agrees_with_its_formula(keys: dict[str, Any]) -> None:
    path = list(models(Adam(RATE, **keys)))

    betas = (keys.get("beta1", 0.9), keys.get("beta2", 0.999))
    decay = keys.get("weight_decay", 0.0)
    for q, start in enumerate(np.linspace(-2, 3, DIMENSION)):
        along = [float(g[q]) for g in gradients_of(path)]
        assert path[-1][q] == pytest.approx(adamw(float(start), along, *betas, decay), rel=1e-12)


def torch_models(optimizer: str, **options: Any) -> Iterator[NDArray[np.float64]]:
    torch = pytest.importorskip("torch")
    x = torch.nn.Parameter(torch.linspace(-2, 3, DIMENSION, dtype=torch.float64))
    stepper = getattr(torch.optim, optimizer)([x], lr=RATE, **options)
    for t in range(ROUNDS):
        x.grad = torch.from_numpy(gradient(x.detach().numpy(), t))
        stepper.step()
        yield x.detach().numpy().copy()


@pytest.mark.torch
@pytest.mark.parametrize("keys", SGD)
def test_sgd_agrees_with_pytorch(keys: dict[str, Any]) -> None:
    expected = np.stack(list(torch_models("SGD", **keys)))

    np.testing.assert_allclose(np.stack(list(models(Sgd(RATE, **keys)))), expected, rtol=1e-9)


@pytest.mark.torch
@pytest.mark.parametrize("keys", ADAM)
def test_adam_agrees_with_pytorch(keys: dict[str, Any]) -> None:
    options = {"betas": (keys.get("beta1", 0.9), keys.get("beta2", 0.999))}
    expected = np.stack(
        list(torch_models("AdamW", weight_decay=keys.get("weight_decay", 0.0), **options))
    )

    np.testing.assert_allclose(np.stack(list(models(Adam(RATE, **keys)))), expected, rtol=1e-9)


@pytest.mark.parametrize(
    ("keys", "key"),
    [
        ({"beta1": 1.0}, "beta1"),
        ({"epsilon": 0.0}, "epsilon"),
        ({"weight_decay": -0.1}, "weight_decay"),
    ],
)
def test_adam_refuses_an_impossible_parameter(keys: dict[str, Any], key: str) -> None:
    with raises("invalid-value", key):
        Adam(0.1, **keys)
