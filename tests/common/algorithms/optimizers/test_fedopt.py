"""FedAdam and FedYogi against Algorithm 2 of Reddi et al. (ICLR 2021), written out for scalars."""

from math import copysign, sqrt
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.cluster import SMALL

import comlad
from comlad.algorithms.optimizers import STEPS, StepState

KINDS = pytest.mark.parametrize("kind", ["fedadam", "fedyogi"])
OPTIMUM = 0.8


def client_change(x: float) -> float:
    """Δ: the clients move halfway to the optimum."""
    return (OPTIMUM - x) / 2


def algorithm_2(
    kind: str, eta: float, beta1: float = 0.9, beta2: float = 0.99, tau: float = 1e-3
) -> list[float]:
    x, m, v = 0.0, 0.0, tau**2
    path = []
    for _ in range(40):
        delta = client_change(x)
        m = beta1 * m + (1 - beta1) * delta
        if kind == "fedyogi":
            v = v - (1 - beta2) * delta**2 * copysign(1, v - delta**2)
        else:
            v = beta2 * v + (1 - beta2) * delta**2
        x = x + eta * m / (sqrt(v) + tau)
        path.append(x)
    return path


@KINDS
@pytest.mark.parametrize("keys", [{}, {"beta1": 0.5, "beta2": 0.8, "tau": 0.1}], ids=str)
def test_follows_the_recursion_of_the_paper(kind: str, keys: dict[str, float]) -> None:
    step = STEPS.read({"kind": kind, "learning_rate": 0.1, **keys})
    model = np.zeros(1)
    state: StepState = {}

    path = []
    for round in range(40):
        model, state = step(model, np.array([-client_change(model[0])]), round, state)
        path.append(model[0])

    assert path == pytest.approx(algorithm_2(kind, eta=0.1, **keys), rel=1e-12)


@KINDS
def test_a_resumed_run_continues_with_the_same_moments(kind: str, tmp_path: Path) -> None:
    tables: dict[str, Any] = SMALL | {"step": {"kind": kind, "learning_rate": 0.1}}
    comlad.run(tables | {"rounds": 3}, out=tmp_path)

    resumed = comlad.run(tables | {"rounds": 6}, out=tmp_path, resume=True)

    uninterrupted = comlad.run(tables | {"rounds": 6})
    assert resumed.summary["model_sha256"] == uninterrupted.summary["model_sha256"]
