"""The exact rates, compared with comlad's recursion and with the derivation."""

from itertools import islice

import numpy as np
import pytest
from support.samples import fresh_rng

from comlad.algorithms.byz_dm21 import byz_dm21
from comlad_cli.study.shipped.dm21_rates import (
    RECURSIONS,
    VR_CONSTANT,
    doubled_sums,
    initial_moments,
    rates,
    transition,
)

ROUNDS = 16
GAMMA = 0.15
ETA = 0.3


def exact_mean_square(
    method: str, gamma: float, eta: float, doublings: int, batch_size: float | None
) -> float:
    recursion = RECURSIONS[method]
    matrices = transition(recursion, np.array([gamma]), np.array([eta]))
    sums = next(islice(doubled_sums(matrices), doublings, None))
    return float(sums.mean_square(initial_moments(recursion, np.array([eta]), batch_size))[0])


def reference_models(noise: np.ndarray, start: float, variance_reduction: bool) -> np.ndarray:
    """x_0 to x_{T−1} of the reference implementation, given the noise of each round."""
    models: list[float] = []

    def gradient(model: np.ndarray, device: int, batch: np.ndarray) -> np.ndarray:
        return np.asarray(model + noise[len(models)])

    def record(estimates: np.ndarray, rng: np.random.Generator) -> np.ndarray:
        previous = models[-1] if models else start
        models.append(previous - GAMMA * estimates[0, 0])
        return np.asarray(estimates[0])

    byz_dm21(
        np.array([start]),
        gradient=gradient,
        compress=lambda vector, rng: vector,
        aggregate=record,
        attack=lambda own, honest: own,
        sample_counts=[1],
        byzantine=(),
        batch_size=1,
        eta=ETA,
        variance_reduction=variance_reduction,
        learning_rates=[GAMMA] * (ROUNDS - 1),
        seed=0,
    )
    return np.array([start, *models])


@pytest.mark.parametrize("method", ["Byz-DM21", "Byz-VR-DM21"])
def test_gives_the_expectation_of_the_reference_implementation(method: str) -> None:
    # The method is linear, so the start and the noise of each round contribute separately.
    is_reduced = method == "Byz-VR-DM21"
    parts = [reference_models(np.zeros(ROUNDS), 1.0, is_reduced)]
    parts += [reference_models(impulse, 0.0, is_reduced) for impulse in np.eye(ROUNDS)]
    expected = np.square(parts).sum() / ROUNDS

    found = exact_mean_square(method, GAMMA, ETA, doublings=4, batch_size=None)

    assert found == pytest.approx(expected, rel=1e-5)  # messages are rounded to float32


@pytest.mark.parametrize("method", RECURSIONS)
def test_agrees_with_sampled_runs_after_a_first_batch(method: str) -> None:
    rng = fresh_rng(3)
    runs = 20_000
    (matrix,) = transition(RECURSIONS[method], np.array([GAMMA]), np.array([ETA]))
    first_gradient = 1 + rng.normal(size=runs) / 2  # a batch of four samples
    state = np.stack([np.ones(runs), first_gradient, first_gradient])
    squares = np.zeros(runs)
    for _ in range(ROUNDS):
        squares += state[0] ** 2 / ROUNDS
        state = matrix @ np.vstack([state, rng.normal(size=runs)])

    found = exact_mean_square(method, GAMMA, ETA, doublings=4, batch_size=4)

    assert abs(found - squares.mean()) < 4 * squares.std() / np.sqrt(runs)


# The formula is from `_DERIVATION` in dm21_rates.py, where k = √7 − 2 is the optimum.
@pytest.mark.parametrize("k", [0.2, np.sqrt(7) - 2, 3.0])
def test_confirms_the_derived_error_of_variance_reduction(k: float) -> None:
    eta = 1e-3
    rounds = 2**20
    derived = (k - 1 + 1 / k) / (2 * eta * rounds) + eta * k / (k + 2)

    found = exact_mean_square("Byz-VR-DM21", k * eta, eta, doublings=20, batch_size=np.inf)

    assert found == pytest.approx(derived, rel=0.01)


def test_the_derived_constant_is_the_minimum_over_k() -> None:
    k = np.linspace(0.01, 10, 10_000)

    assert (2 * (k**2 - k + 1) / (k + 2)).min() == pytest.approx(VR_CONSTANT, abs=1e-6)


@pytest.mark.long
def test_no_constant_parameters_beat_the_derived_bound() -> None:
    calculation = rates()

    constants = [
        row["rounds"] * row["epsilon"] ** 4
        for row in calculation.rows
        if row["method"] == "Byz-VR-DM21" and row["rounds"] >= 2**17
    ]
    assert 0.995 * VR_CONSTANT < min(constants) < 1.02 * VR_CONSTANT
    assert [finding.holds for finding in calculation.findings] == [True, False, True]
