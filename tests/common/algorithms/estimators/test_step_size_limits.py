"""The stability limits in docs/guides/compression.md, on a quadratic with curvature L = 1."""

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from support.document_text import read_page

from comlad.algorithms.estimators import (
    ESTIMATORS,
    LAST_MODEL,
    LocalGradient,
    ServerContext,
    StateVectors,
)

LIMITS: dict[str, Callable[[float], float]] = {
    "ef21-sgdm": lambda eta: 2 * (2 - eta) / eta,
    "byz-dm21": lambda eta: min(eta * (2 - eta) / (1 - eta) ** 2, 2 * (2 - eta) ** 2 / eta**2),
    "byz-vr-dm21": lambda eta: 2 * (2 - eta) / eta,
}


def experiment(kind: str, eta: float, learning_rate: float, rounds: int) -> dict[str, Any]:
    return {
        "rounds": rounds,
        "devices": {"count": 3},
        "problem": {"kind": "quadratic", "dimension": 1, "heterogeneity": 0.0},
        "estimator": {"kind": kind, "eta": eta},
        "aggregator": {"kind": "mean"},
        "step": {"learning_rate": learning_rate},
    }


def growth(kind: str, eta: float, learning_rates: NDArray[np.float64]) -> NDArray[np.float64]:
    """Divide the longest step in the last third of a run by the longest in the middle third.

    Each learning rate has its own coordinate of f(x) = ‖x‖²/2, whose gradient is x.
    """
    estimator = ESTIMATORS.read({"kind": kind, "eta": eta})
    model = np.ones(len(learning_rates))
    device: StateVectors = {}
    server: StateVectors = {}
    steps = []
    for _ in range(240):  # with η = 0.1, one oscillation of Byz-DM21 takes 60 rounds
        target, device = estimator.update(
            LocalGradient(model, model, device.get(LAST_MODEL)), device
        )
        residual, device = estimator.residual(target, device)
        device = estimator.commit(residual, residual, device)
        estimate, server = estimator.reconstruct(residual, server, ServerContext())
        model = model - learning_rates * estimate
        steps.append(np.abs(estimate))

    _, middle, last = np.split(np.array(steps), 3)
    return np.asarray(last.max(axis=0) / middle.max(axis=0))


@pytest.mark.parametrize("kind", LIMITS)
def test_converges_just_below_the_limit_and_diverges_just_above(kind: str) -> None:
    for eta in (0.1, 0.5, 0.8):  # at 0.8, the second limit of Byz-DM21 applies
        below, above = growth(kind, eta, LIMITS[kind](eta) * np.array([0.98, 1.02]))

        assert below < 1 < above


@pytest.mark.parametrize(("kind", "delays"), [("byz-dm21", 2), ("byz-vr-dm21", 1)])
def test_a_root_of_the_characteristic_polynomial_leaves_the_unit_circle_at_the_limit(
    kind: str, delays: int
) -> None:
    z = np.polynomial.Polynomial([0, 1])

    def radius(eta: float, step: float) -> float:
        polynomial = (z - 1) * (z - (1 - eta)) ** delays + step * (eta * z) ** delays
        return float(np.abs(polynomial.roots()).max())

    for eta in (0.01, 0.3, 2 / 3, 0.99):
        limit = LIMITS[kind](eta)
        assert all(radius(eta, share * limit) < 1 for share in (0.01, 0.999))
        assert all(radius(eta, share * limit) > 1 for share in (1.001, 100))


@pytest.mark.parametrize("kind", LIMITS)
def test_the_page_states_the_limits(kind: str) -> None:
    cells = [f"{LIMITS[kind](eta):.3g}" for eta in (0.01, 0.1, 0.3, 0.5, 0.8)]

    _, _, section = read_page("docs/guides/compression.md").partition("### Step size limits")

    (row,) = (line for line in section.splitlines() if line.startswith(f"| `{kind}` |"))
    assert row.endswith(f"| {' | '.join(cells)} |")
