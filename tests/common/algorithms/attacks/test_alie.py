import math
from pathlib import Path
from typing import Any, cast

import numpy as np
import pytest
from support.attack_samples import view_of
from support.expected_errors import raises
from support.parity import run_simulated
from support.samples import fresh_rng, small

from comlad.algorithms.attacks._hiding import ALittleIsEnough, largest_z

pytestmark = pytest.mark.central


@pytest.mark.parametrize(
    ("n", "f", "z"),
    [
        (100, 20, 0.2858),
        (100, 30, 0.5244),
        (100, 35, 0.6866),
        (20, 8, 0.6745),
        (20, 9, 0.9085),
        (20, 5, 0.2533),
        (16, 3, 0.0966),
        (10, 2, 0.0),
    ],
)
def test_z_agrees_with_the_paper(n: int, f: int, z: float) -> None:
    assert largest_z(n, f) == pytest.approx(z, abs=5e-5)


@pytest.mark.parametrize("n", [3, 4, 10, 39])
def test_honest_devices_beyond_z_and_byzantine_ones_are_a_majority(n: int) -> None:
    for f in range(n // 2 + 1):
        z = largest_z(n, f)
        beyond = (n - f) * math.erfc(z / math.sqrt(2)) / 2
        assert beyond + f == pytest.approx(n // 2 + 1)


def test_the_mean_is_shifted_by_z_deviations_of_each_coordinate() -> None:
    rows = [[0, 10], [2, 10], [4, 10]]  # means 2 and 10, deviations 2 and 0

    assert ALittleIsEnough(z=1.5)(view_of(rows)).tolist() == [-1, 10]
    assert ALittleIsEnough(z=1.5, direction="plus")(view_of(rows)).tolist() == [5, 10]


def test_z_follows_from_the_number_of_byzantine_devices() -> None:
    rows = fresh_rng().normal(0, 1, (20, 6))
    honest = rows[8:]

    vector = ALittleIsEnough()(view_of(rows, byzantine=range(8)))

    expected = np.mean(honest, axis=0) - 0.6744897501960817 * np.std(honest, axis=0, ddof=1)
    assert vector == pytest.approx(expected, rel=1e-12)


@pytest.mark.parametrize(("n", "f"), [(2, 0), (2, 1), (10, 6), (11, 6)])
def test_a_byzantine_majority_is_refused(n: int, f: int) -> None:
    with raises("invalid-value", "f"):
        ALittleIsEnough(f=f).check(n)


def test_the_default_f_is_at_most_half_of_a_round_with_a_byzantine_majority() -> None:
    view = view_of(fresh_rng().normal(0, 1, (7, 6)), byzantine=range(5))

    assert ALittleIsEnough()(view).tolist() == ALittleIsEnough(f=3)(view).tolist()


@pytest.mark.parametrize(
    ("kind", "per_round", "f"),
    [
        ("alie", 3, 1),
        ("norm-hiding", 4, 1),
        ("opt-ipm", 3, 1),
        pytest.param("opt-alie", 5, 2, marks=pytest.mark.long),
        pytest.param("opt-backdoor", 3, 1, marks=pytest.mark.long),
    ],
)
def test_the_default_f_works_with_few_devices_per_round(
    kind: str, per_round: int, f: int, tmp_path: Path
) -> None:
    run = small(
        rounds=2,
        devices={"count": 11, "byzantine": 5, "per_round": per_round},
        problem={"kind": "logistic-regression"},
        aggregator={"kind": "trimmed-mean"},
        attack={"kind": kind},
    )

    summary = run_simulated(run, tmp_path)

    assert cast("Any", run.experiment.attack).f == f
    assert summary["rounds"] == 2
