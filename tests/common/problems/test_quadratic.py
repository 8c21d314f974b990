import tracemalloc
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from support.expected_errors import raises
from support.samples import fresh_rng

from comlad.problems import Data, Objective
from comlad.problems._synthetic import Quadratic

ALL = np.arange(5)


def objective_of(dimension: int, subsets: int = 5, **parameters: Any) -> Objective:
    problem = Quadratic(dimension, **parameters)
    return problem.objective(problem.load(subsets, seed=1))


def centres_of(objective: Objective, subsets: int = 5) -> NDArray[np.float64]:
    """The centres c_kq for curvatures 1, from the gradients at 0."""
    return -objective.gradients(np.zeros(objective.dimension), np.arange(subsets))


@pytest.mark.parametrize("subsets", [3, 4, 5, 100])
def test_centres_have_the_variance_of_the_heterogeneity(
    subsets: int,
) -> None:
    centres = centres_of(objective_of(300, subsets, heterogeneity=0.7), subsets)

    deviations = centres - centres.mean(axis=0)

    assert (deviations**2).mean(axis=0) == pytest.approx(np.full(300, 0.49))


def test_minimum_is_the_mean_of_the_centres() -> None:
    objective = objective_of(300, condition=20.0)
    mean = centres_of(objective_of(300)).mean(axis=0)

    assert objective.gradients(mean, ALL).sum(axis=0) == pytest.approx(np.zeros(300), abs=1e-13)


def test_subsets_are_equal_without_heterogeneity() -> None:
    centres = centres_of(objective_of(30, heterogeneity=0.0))

    assert (centres == centres[0]).all()


def test_curvatures_decrease_geometrically() -> None:
    objective = objective_of(4, condition=1000.0)

    difference = np.diff(
        [objective.gradients(np.full(4, level), ALL)[0] for level in (0.0, 1.0)], axis=0
    )

    assert difference[0] == pytest.approx([1, 0.1, 0.01, 0.001])


@pytest.mark.parametrize("condition", [1.0, 30.0])
def test_loss_is_the_sum_over_the_subsets(condition: float) -> None:
    dimension = 20_000  # several blocks and a part of one
    objective = objective_of(dimension, condition=condition)
    centres = centres_of(objective_of(dimension))
    curvatures = condition ** -np.linspace(0, 1, dimension)
    model = fresh_rng(2).normal(0, 1, dimension)

    expected = sum(float((curvatures * (model - centre) ** 2).sum()) / 2 for centre in centres)

    assert objective.loss(model) == pytest.approx(expected, rel=1e-12)


def test_data_does_not_contain_the_runs_seed() -> None:
    train = Quadratic(data_seed=7).load(5, seed=3).train

    assert not {3, 7} & {int(word) for word in train["key"].tolist()}


def test_data_takes_24_bytes() -> None:
    train = Quadratic(10**7).load(5, seed=3).train

    assert sum(array.nbytes for array in train.values()) == 24


def test_loss_needs_little_memory() -> None:
    objective = objective_of(10**6)
    model = np.ones(10**6)

    tracemalloc.start()
    try:
        objective.loss(model)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()

    assert peak < model.nbytes / 10


def test_gradients_need_the_memory_of_three_models() -> None:
    tracemalloc.start()
    try:
        objective = objective_of(10**6)
        objective.gradients(np.ones(10**6), np.array([3]))
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()

    assert peak < 5.1 * 8e6  # and the gradient, and the model


@pytest.mark.parametrize("subsets", [1, 2])
def test_rejects_fewer_than_three_subsets(subsets: int) -> None:
    with raises("invalid-value", "devices.count"):
        Quadratic().load(subsets, seed=1)


@pytest.mark.parametrize(
    ("parameters", "key"),
    [
        ({"dimension": 0}, "dimension"),
        ({"dimension": 2**31}, "dimension"),
        ({"heterogeneity": -1.0}, "heterogeneity"),
        ({"heterogeneity": float("nan")}, "heterogeneity"),
        ({"condition": 0.5}, "condition"),
        ({"condition": float("inf")}, "condition"),
    ],
)
def test_rejects_invalid_parameters(parameters: dict[str, Any], key: str) -> None:
    with raises("invalid-value", key):
        Quadratic(**parameters)


@pytest.mark.parametrize(
    ("key", "subsets"),
    [
        ([1], [5]),
        ([1, -2], [5]),
        ([1, 2], [2]),
        ([1, 2], [5, 5]),
        ([1.0, np.nan], [5]),
        ([1, 2], [np.inf]),
    ],
)
def test_rejects_invalid_data(key: list[Any], subsets: list[Any]) -> None:
    with raises("invalid-value"):
        Quadratic().objective(Data({"key": np.array(key), "subsets": np.array(subsets)}))
