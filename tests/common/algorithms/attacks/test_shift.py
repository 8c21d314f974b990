from typing import Any

import numpy as np
import pytest
from support.attack_samples import attack_of, view_of
from support.expected_errors import raises

from comlad.algorithms.aggregation import aggregate
from comlad.algorithms.attacks import Shift

# The honest vectors have M = (0, 10) and r = 5.
ROWS = [[7, 0], [3, 14], [-3, 6], [3, 14], [-3, 6]]
VIEW = view_of(ROWS, byzantine=[0], model=np.zeros(2))


@pytest.mark.parametrize(
    ("parameters", "expected"),
    [
        ({"mean": 1}, [0, 5]),
        ({"mean": 3, "size": 2}, [0, 0]),
        ({"deviation": 1}, [-3, 6]),
        ({"shortest": -1}, [3, 14]),
        ({"mean": 3, "own": 4}, [-4, 7]),
        ({"mean": 3, "own": -4, "signs": True}, [3, 6]),
        ({"model": 1}, [0, 10]),
    ],
)
def test_shifts_the_mean_by_the_honest_distance(parameters: Any, expected: list[int]) -> None:
    assert Shift(**{"mean": 0} | parameters)(VIEW) == pytest.approx(expected)


def test_has_the_same_noise_in_all_rounds() -> None:
    later = view_of(ROWS, byzantine=[0], round=9, seed=9)

    assert Shift(noise=1)(VIEW).tolist() == Shift(noise=1)(later).tolist() != [0, 5]


@pytest.mark.parametrize("rule", ["mean", "multi-krum"])
def test_adapts_its_size_to_the_aggregator(rule: str) -> None:
    table = {"kind": "shift", "size": 3, "aggregator": {"kind": rule}}

    fixed, adapted = (
        aggregate([attack_of(table | {"adapt": adapt})(VIEW), *ROWS[1:]], rule, 1, rng=0)  # type: ignore[arg-type]
        for adapt in (False, True)
    )

    assert adapted[1] < fixed[1] - 1


@pytest.mark.parametrize("parameters", [{"mean": 0}, {"size": 0}, {"own": np.nan}, {"adapt": True}])
def test_refuses_parameters(parameters: Any) -> None:
    with raises("conflict" if "adapt" in parameters else "invalid-value", *parameters):
        Shift(**parameters)
