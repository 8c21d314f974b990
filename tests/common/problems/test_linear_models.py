import numpy as np
import pytest
from numpy.typing import NDArray
from support.samples import fresh_rng

from comlad.problems._linear_models import LeastSquaresObjective
from comlad.problems.datasets import Data

SIZES = np.array([3, 1, 5, 2])
OFFSETS = np.array([0, 3, 4, 9])


def random_samples(columns: int) -> tuple[LeastSquaresObjective, NDArray[np.float64]]:
    """Samples j = 0..10 with the loss (<x, z> − j)² / 2, and a model."""
    rng = fresh_rng(columns)
    features = rng.normal(0, 1, (11, columns))
    data = Data({"features": features, "labels": np.arange(11), "sizes": SIZES})
    return LeastSquaresObjective(data), rng.normal(0, 1, columns)


def gradient_one_by_one(
    objective: LeastSquaresObjective, model: NDArray[np.float64], subset: int, chosen: list[int]
) -> NDArray[np.float64]:
    """The mini-batch gradient, added up sample by sample."""
    total = np.zeros(len(model))
    for sample in chosen:
        j = OFFSETS[subset] + sample
        total += (objective.features[j] @ model - j) * objective.features[j]
    return 4 / 11 * int(SIZES[subset]) / len(chosen) * total


CASES: list[tuple[list[int], list[list[int]]]] = [
    ([2], [[4]]),
    ([0, 1, 3, 0], [[2], [0], [1], [0]]),
    ([0, 1, 3], [[2, 0], [0, 0], [1, 0]]),
    ([3, 2, 1, 2], [[1, 1, 0], [4], [0, 0], [0, 1, 2, 3, 4]]),
    ([2, 2], [list(range(5)) * 9, [3]]),
]


@pytest.mark.parametrize(("subsets", "chosen"), CASES)
@pytest.mark.parametrize("columns", [1, 9001])
class TestSampledGradients:
    def test_equal_the_sum_over_the_samples(
        self, columns: int, subsets: list[int], chosen: list[list[int]]
    ) -> None:
        objective, model = random_samples(columns)

        estimates = objective.sampled_gradients(
            model, np.array(subsets), [np.array(batch) for batch in chosen]
        )

        for estimate, subset, batch in zip(estimates, subsets, chosen, strict=True):
            expected = gradient_one_by_one(objective, model, subset, batch)
            np.testing.assert_allclose(estimate, expected, rtol=0, atol=1e-9)

    def test_bits_do_not_depend_on_other_rows(
        self, columns: int, subsets: list[int], chosen: list[list[int]]
    ) -> None:
        objective, model = random_samples(columns)
        samples = [np.array(batch) for batch in chosen]

        together = objective.sampled_gradients(model, np.array(subsets), samples)

        for row, subset, batch in zip(together, subsets, samples, strict=True):
            (alone,) = objective.sampled_gradients(model, np.array([subset]), [batch])
            assert row.tobytes() == alone.tobytes()


def test_gradient_of_an_empty_subset_is_zero() -> None:
    train = {"features": np.ones((2, 3)), "labels": np.arange(2), "sizes": np.array([2, 0])}
    objective = LeastSquaresObjective(Data(train))

    gradients = objective.gradients(np.ones(3), np.array([1, 0]))

    assert gradients.tolist() == [[0, 0, 0], [5, 5, 5]]
