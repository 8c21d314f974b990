from typing import Any

import numpy as np
import pytest

from comlad.errors import ConfigError
from comlad.problems import Data, SoftmaxRegression


def test_model_has_weights_and_biases() -> None:
    problem = SoftmaxRegression()

    assert problem.objective(problem.load(10, 0)).dimension == 650


class TestAccuracy:
    def test_is_the_fraction_of_correct_held_out_samples(self) -> None:
        train = {"features": np.eye(2), "labels": np.array([0, 1]), "sizes": np.array([1, 1])}
        held_out = {"features": np.eye(2)[[0, 1, 1, 1]], "labels": np.array([0, 1, 1, 0])}
        objective = SoftmaxRegression().objective(Data(train, held_out))

        model = np.array([[1.0, 0.0], [0.0, 1.0], [0.0, 0.0]]).ravel()

        assert objective.evaluate(model)["accuracy"] == 0.75

    def test_is_none_without_held_out_samples(self) -> None:
        data = SoftmaxRegression().load(10, 0)
        objective = SoftmaxRegression().objective(Data(data.train))

        assert "accuracy" not in objective.evaluate(np.zeros(650))


def test_initial_loss_is_that_of_guessing() -> None:
    problem = SoftmaxRegression()

    loss = problem.objective(problem.load(10, 0)).loss(np.zeros(650))

    assert loss == pytest.approx(np.log(10))


def test_does_not_overflow_for_large_models() -> None:
    problem = SoftmaxRegression()
    objective = problem.objective(problem.load(10, 0))
    model = np.full(650, 1e6)
    model[::10] = -1e6

    assert np.isfinite(objective.loss(model))
    assert np.isfinite(objective.gradients(model, np.arange(10))).all()


@pytest.mark.parametrize(
    "invalid",
    [
        {"features": np.ones(3)},
        {"features": np.ones((4, 2))},
        {"labels": np.array([0, 1])},
        {"labels": np.array([0, 1, -1])},
        {"sizes": np.array([1, 1])},
        {"sizes": np.array([4, -1])},
        {"features": np.ones((0, 2)), "labels": np.zeros(0, int), "sizes": np.zeros(2, int)},
    ],
)
def test_rejects_arrays_that_do_not_match(invalid: dict[str, Any]) -> None:
    valid = {"features": np.ones((3, 2)), "labels": np.array([0, 1, 1]), "sizes": np.array([2, 1])}

    with pytest.raises(ConfigError):
        SoftmaxRegression().objective(Data(valid | invalid))
