"""No record changes a vector by more than the noise hides, whatever a server chooses."""

from typing import Any

import numpy as np
import pytest
from audit_trials import COMPRESSOR_TABLES
from privacy_trials import BOUND, RECORDS, hit_rate, neighbours, standard_error

from comlad.compression import COMPRESSORS
from comlad.privacy import noisy_gradients
from comlad.privacy._settings import PRIVATE_ESTIMATORS, PRIVATE_PROBLEMS
from comlad.problems import clipped_sum

LINEAR = [kind for kind in PRIVATE_PROBLEMS if kind != "torch"]
FIRST = np.zeros(1, np.intp)
_SPARSE = {"kind": "random-sparsification", "keep": 0.75, "index": "common"}
PARTS = [
    *({"estimator": {"kind": kind}, "rounds": 2} for kind in PRIVATE_ESTIMATORS),
    {"estimator": {"kind": "diana"}, "compressor": _SPARSE, "rounds": 2},
    *({"compressor": table, "estimator": {"biased": True}} for table in COMPRESSOR_TABLES),
]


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


@pytest.mark.sampled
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
    model, clips = np.zeros(objective.dimension), np.ones(RECORDS)
    objective.clipped_gradients = lambda *_: np.full((1, len(model)), 0.999 * RECORDS)
    objective.regularizer_gradient = lambda _: 2.0**53  # where floats are 2 apart

    vector = noisy_gradients(objective, model, FIRST, clips, np.linspace(-1, 1, len(model))[None])

    assert {*vector[0] - 2.0**53} == {0, 2}
