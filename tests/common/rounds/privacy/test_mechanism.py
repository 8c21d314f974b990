"""No record changes a vector by more than the noise hides, and the stated (ε, δ) is exact."""

import json
import math
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from scipy.special import log_ndtr
from support.privacy_trials import BOUND, RECORDS, hit_rate, neighbours, standard_error
from tools.audit_trials import COMPRESSOR_TABLES

from comlad.algorithms.compression import COMPRESSORS
from comlad.problems import clipped_sum
from comlad.rounds.privacy import Privacy, epsilon_of, mu_of, noisy_gradients
from comlad.rounds.privacy._mechanism import MAX_EPSILON, MIN_DELTA
from comlad.rounds.privacy._settings import PRIVATE_ESTIMATORS, PRIVATE_PROBLEMS

LINEAR = [kind for kind in PRIVATE_PROBLEMS if kind != "torch"]
FIRST = np.zeros(1, np.intp)
_SPARSE = {"kind": "random-sparsification", "keep": 0.75, "index": "common"}
PARTS = [
    *({"estimator": {"kind": kind}, "rounds": 2} for kind in PRIVATE_ESTIMATORS),
    {"estimator": {"kind": "diana"}, "compressor": _SPARSE, "rounds": 2},
    *({"compressor": table, "estimator": {"biased": True}} for table in COMPRESSOR_TABLES),
]

_PLD = """
import json, sys
sys.path.insert(0, sys.argv[1])
from dp_accounting import GaussianDpEvent, pld
for releases, delta in json.loads(sys.argv[2]):
    accountant = pld.PLDAccountant()
    for sigma, count in releases:
        accountant.compose(GaussianDpEvent(sigma), count)
    print(accountant.get_epsilon(delta))
"""


def sums(objective: Any, model: Any, clip: float) -> Any:
    with np.errstate(all="ignore"):
        return objective.clipped_gradients(model, FIRST, np.full(objective.sizes.sum(), clip))[0]


@pytest.mark.parametrize("draws", [500, pytest.param(20_000, marks=pytest.mark.long)])
@pytest.mark.parametrize("kind", LINEAR)
def test_the_best_test_reaches_the_bound_and_no_more(kind: str, draws: int) -> None:
    objectives = neighbours({"kind": kind})
    model = np.zeros(objectives[0].dimension)

    assert hit_rate(objectives, model, draws) == pytest.approx(BOUND, abs=3 * standard_error(draws))
    assert hit_rate(objectives, model, 30, clips=False) == 1


@pytest.mark.parametrize("draws", [150, pytest.param(10_000, marks=pytest.mark.long)])
@pytest.mark.parametrize("tables", PARTS, ids=str)
def test_no_estimator_or_compressor_tells_more(tables: dict[str, Any], draws: int) -> None:
    objectives = neighbours({"kind": "softmax-regression"})
    model = np.zeros(objectives[0].dimension)

    assert hit_rate(objectives, model, draws, **tables) < BOUND + 3 * standard_error(draws)
    assert hit_rate(objectives, model, 30, clips=False, **tables) > 0.9


def test_every_compressor_is_audited() -> None:
    stages = [stage for table in COMPRESSOR_TABLES for stage in np.ravel(table)]

    assert {stage["kind"] for stage in stages} == COMPRESSORS.builtin.keys()


@pytest.mark.parametrize("kind", LINEAR)
def test_is_the_gradient_without_clipping_and_noise(kind: str) -> None:
    weight = {"regularization": 0.3} if kind in ("logistic-regression", "ridge-regression") else {}
    objective, _ = neighbours({"kind": kind, **weight}, 1)
    model = np.linspace(-1, 1, objective.dimension)

    vectors = noisy_gradients(objective, model, FIRST, np.full(RECORDS, 1e6), 0 * model[None])

    assert vectors == pytest.approx(objective.gradients(model, FIRST))


@pytest.mark.parametrize("kind", LINEAR)
def test_a_record_adds_at_most_the_clip_at_any_model(kind: str) -> None:
    for factor in (0, 1e-170, 1, 1e150, 1e300, np.inf, np.nan):
        objectives = neighbours({"kind": kind}, factor if kind != "linear-regression" else 1e150)
        for size in (0, 1, 1e100, 1e308, np.inf, np.nan):
            model = size * np.cos(np.arange(objectives[0].dimension))

            present, absent = (sums(objective, model, 0.5) for objective in objectives)

            assert np.linalg.norm(present - absent) <= 0.5 + 1e-12


def test_clips_a_gradient_of_which_a_square_underflows() -> None:
    total = clipped_sum(np.full((1, 1), 1e-170), np.full((1, 1), 1e150), np.array([1e-30]))

    assert total[0] <= 1e-30


def test_a_large_regularizer_does_not_round_the_noise_away() -> None:
    """Otherwise the rounding would reveal on which side of a threshold the exact sum lies."""
    objective, _ = neighbours({"kind": "ridge-regression"})
    model = np.zeros(objective.dimension)
    clips = np.ones(RECORDS)
    objective.clipped_gradients = lambda *_: np.full((1, len(model)), 0.999 * RECORDS)
    objective.regularizer_gradient = lambda _: 2.0**53  # where floats are 2 apart

    vector = noisy_gradients(objective, model, FIRST, clips, np.linspace(-1, 1, len(model))[None])

    assert {*vector[0] - 2.0**53} == {0, 2}


@pytest.mark.parametrize(("mu", "epsilon"), [(0, 0), (1, 4.377), (2, 9.997), (50, math.inf)])
def test_has_the_epsilon_of_the_closed_form(mu: float, epsilon: float) -> None:
    assert round(epsilon_of(mu, 1e-5), 3) == epsilon


@pytest.mark.parametrize(
    ("epsilon", "mu", "sigma", "replaced"),
    [
        (1, 0.26805, 37.306, 2.2),
        (2, 0.50155, 19.938, 4.4),
        (4, 0.92493, 10.812, 9.1),
        (8, 1.66603, 6.002, 19.1),
    ],
)
def test_has_the_noise_of_the_closed_form(
    epsilon: float, mu: float, sigma: float, replaced: float
) -> None:
    assert round(mu_of(epsilon, 1e-5), 5) == mu
    assert round(Privacy(epsilon).sigma(100), 3) == sigma
    assert round(epsilon_of(2 * mu, 1e-5), 1) == replaced  # by a record with other values


@pytest.mark.parametrize("epsilon", [1e-3, 1, MAX_EPSILON])
@pytest.mark.parametrize("delta", [MIN_DELTA, 1e-5, 0.5])
def test_is_exact_at_the_ends_of_its_range(epsilon: float, delta: float) -> None:
    mu = mu_of(epsilon, delta)

    first, second = log_ndtr([-epsilon / mu + mu / 2, -epsilon / mu - mu / 2])
    assert math.exp(first) * -math.expm1(epsilon + second - first) / delta == pytest.approx(1)


@pytest.mark.long
def test_agrees_with_the_pld_accountant_of_dp_accounting(tmp_path: Path) -> None:
    # Beside the environment, in which it would replace attrs by an old version.
    packages = "dp-accounting==0.6.0", "absl-py", "attrs", "dm-tree", "mpmath", "wrapt"
    install = "-m", "pip", "install", "--quiet", "--no-deps", "--no-compile", "--target"
    subprocess.run([sys.executable, *install, tmp_path, *packages], check=True)
    cases = [([(Privacy(epsilon).sigma(100), 100)], 1e-5) for epsilon in (1, 8)]
    cases += [([(5.0, 50)], 1e-8), ([(10.0, 100), (37.0, 300)], 1e-5)]

    lines = subprocess.check_output([sys.executable, "-c", _PLD, tmp_path, json.dumps(cases)])

    ours = [epsilon_of(sum(t / s**2 for s, t in runs) ** 0.5, delta) for runs, delta in cases]
    assert [*map(float, lines.split())] == pytest.approx(ours, abs=5e-5)
