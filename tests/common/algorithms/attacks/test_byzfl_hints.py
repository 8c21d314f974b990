"""Following the hint for the name of a ByzFL attack gives ByzFL's attack, or the hint says not."""

import numpy as np
import pytest
from support.attack_samples import attack_of, view_of
from support.byzfl_search import byzfl_search
from support.hints import hint_for, suggested_table

from comlad.algorithms.attacks import ATTACKS, _optimal

HONEST = np.array([[1.0, 2, 3], [4, 5, 6], [7, 8, 9]])  # the example in ByzFL's documentation
ROWS = np.vstack([HONEST, [50.0, -20, 0]])  # the last row is the attacker's own gradient
TRIMMED_MEAN = {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]}


# The values are those of byzfl 0.0.11 for `HONEST`, with its defaults. The optimal attacks had
# agg=TrMean(f=1) and pre_agg_list=[NNM(f=1)].
@pytest.mark.parametrize(
    ("name", "byzfl"),
    [
        ("SignFlipping", [-4, -5, -6]),
        ("InnerProductManipulation", [-8, -10, -12]),
        ("ALittleIsEnough", [8.5, 9.5, 10.5]),
        ("Inf", [np.inf] * 3),
        ("Optimal_InnerProductManipulation", [-2.7487791, -3.4359738, -4.1231686]),
        ("Optimal_ALittleIsEnough", [12.9198512, 13.9198512, 14.9198512]),
    ],
)
def test_sends_the_vector_of_byzfl(
    name: str, byzfl: list[float], monkeypatch: pytest.MonkeyPatch
) -> None:
    # The optimal attacks differ only in their search, as their hints say.
    monkeypatch.setattr(_optimal, "maximize", lambda error, _, count: byzfl_search(error, count))
    monkeypatch.setattr(_optimal.OptimalInnerProductManipulation, "_typical_tau", lambda *_: 1.0)
    table = ATTACKS.with_defaults(
        suggested_table(ATTACKS, name), {"aggregator": TRIMMED_MEAN, "f": 1}
    )

    vector = attack_of(table)(view_of(ROWS, task=3, byzantine=[3]))

    assert vector == pytest.approx(byzfl, rel=1e-6)


def test_gaussian_is_standard_normal() -> None:
    attack = attack_of(suggested_table(ATTACKS, "Gaussian"))

    noise = np.asarray(attack(view_of(np.full((2, 10_000), 7.0), byzantine=[0])))

    # The standard errors are 0.01 and 0.007.
    assert noise.mean() == pytest.approx(0, abs=0.05)
    assert noise.std() == pytest.approx(1, abs=0.05)


@pytest.mark.parametrize(
    "name",
    [
        "Gaussian",
        "Inf",
        "LabelFlipping",
        "Mimic",
        "Optimal_ALittleIsEnough",
        "Optimal_InnerProductManipulation",
    ],
)
def test_names_a_remaining_difference(name: str) -> None:
    assert "not the same as in ByzFL" in hint_for(ATTACKS, name)
