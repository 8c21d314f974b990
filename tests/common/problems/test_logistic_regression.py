from dataclasses import replace
from pathlib import Path, PurePath
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from support.expected_errors import raises
from support.samples import fresh_rng
from support.systems import native

from comlad.errors import ConfigError
from comlad.problems import PROBLEMS, Data
from comlad.problems._regression import LogisticRegression

FILE = b"""+1 1:3 2:4
0 2:2
1 1:1 3:5
0
"""


def as_in_paper(**parameters: Any) -> LogisticRegression:
    """The problem with the preprocessing of Byz-DM21's released code, unless it is changed."""
    return replace(LogisticRegression(unit_rows=True, bias=False), **parameters)


def train_rows(problem: LogisticRegression, subsets: int = 4) -> NDArray[np.float64]:
    return np.asarray(problem.load(subsets, 0).train["features"], np.float64)


def file_rows(directory: Path, **parameters: Any) -> list[list[float]]:
    """All samples of FILE after preprocessing."""
    (directory / "data").write_bytes(FILE)
    problem = as_in_paper(
        data=str(directory / "data"), held_out=0.2, standardize=False, **parameters
    )
    data = problem.load(1, 0)
    rows = [*np.asarray(data.train["features"]), *np.asarray(data.held_out["features"])]
    return sorted(row.tolist() for row in rows)


def tiny(**parameters: Any) -> Any:
    """The objective of three samples in two subsets, with Q = 2."""
    train = {
        "features": np.array([[1.0, 2.0], [3.0, 0.0], [0.0, 1.0]]),
        "labels": np.array([1, -1, 1]),
        "sizes": np.array([2, 1]),
    }
    held_out = {"features": np.eye(2)[[0, 0, 1, 1]], "labels": np.array([1, -1, -1, -1])}
    return as_in_paper(**parameters).objective(Data(train, held_out))


class TestFormula:
    MODEL = np.array([0.5, -1.0])

    @pytest.mark.parametrize(
        ("regularizer", "value"), [("l2", 1.25 / 2), ("non-convex", 0.25 / 1.25 + 1 / 2)]
    )
    def test_loss_agrees(self, regularizer: str, value: float) -> None:
        objective = tiny(regularizer=regularizer, regularization=0.1)

        loss = objective.loss(self.MODEL)

        losses = np.log1p(np.exp(-np.array([-1.5, -1.5, -1.0])))
        assert loss == pytest.approx(losses.mean() + 0.1 * value)

    @pytest.mark.parametrize(
        ("regularizer", "slope"), [("l2", [0.5, -1.0]), ("non-convex", [0.64, -0.5])]
    )
    def test_gradients_agree(self, regularizer: str, slope: list[float]) -> None:
        objective = tiny(regularizer=regularizer, regularization=0.1)

        gradients = objective.gradients(self.MODEL, np.array([0, 1]))

        first = 1 / (1 + np.exp(-1.5))
        second = 1 / (1 + np.exp(-1))
        expected = np.array(
            [2 / 3 * first * np.array([-1 + 3, -2]), 2 / 3 * second * np.array([0, -1])]
        )
        assert gradients == pytest.approx(expected + 0.1 * np.array(slope))

    @pytest.mark.parametrize("regularizer", ["l2", "non-convex"])
    def test_regularizer_is_zero_at_zero(self, regularizer: str) -> None:
        with_it = tiny(regularizer=regularizer)
        without = tiny(regularization=0.0)

        zero = np.zeros(2)

        assert with_it.loss(zero) == without.loss(zero) == pytest.approx(np.log(2))
        assert with_it.gradients(zero, [0, 1]).tolist() == without.gradients(zero, [0, 1]).tolist()

    def test_non_convex_regularizer_makes_the_loss_non_convex(self) -> None:
        objective = tiny(regularizer="non-convex", regularization=100.0)

        left, middle, right = (objective.loss(np.array([x, 0.0])) for x in (1.0, 3.0, 5.0))

        assert middle > (left + right) / 2


@pytest.mark.parametrize("regularizer", ["l2", "non-convex"])
@pytest.mark.parametrize("scale", [1e3, 1e100])
def test_does_not_overflow_for_large_models(regularizer: Any, scale: float) -> None:
    problem = as_in_paper(regularizer=regularizer, data="digits")
    objective = problem.objective(problem.load(5, 0))
    model = scale * fresh_rng().normal(0, 1, 64)

    assert np.isfinite(objective.loss(model))
    assert np.isfinite(objective.gradients(model, np.arange(5))).all()


@pytest.mark.parametrize(
    ("regularizer", "bias", "constant"),
    [("l2", False, 0.35), ("non-convex", False, 0.45), ("l2", True, 0.6)],
)
def test_has_the_documented_smoothness(regularizer: Any, bias: bool, constant: float) -> None:
    problem = as_in_paper(regularizer=regularizer, regularization=0.1, bias=bias)
    objective = problem.objective(problem.load(5, 0))
    rng = fresh_rng()

    for scale in (0.01, 0.1, 1, 10):
        one, step = scale * rng.normal(0, 1, (2, objective.dimension))
        gradients = [
            objective.gradients(x, np.arange(5)).mean(axis=0) for x in (one, one + step / 10)
        ]
        change = np.linalg.norm(gradients[1] - gradients[0])
        assert change <= constant * np.linalg.norm(step / 10)


class TestSamples:
    def test_are_standardized_over_the_training_samples(self) -> None:
        rows = train_rows(as_in_paper(unit_rows=False))

        # A fifth of the 569 samples is held out.
        assert rows.shape == (455, 30)
        assert rows.mean(axis=0) == pytest.approx(np.zeros(30), abs=1e-12)
        assert rows.std(axis=0) == pytest.approx(np.ones(30))

    def test_constant_columns_are_zero(self) -> None:
        rows = train_rows(as_in_paper(data="digits", unit_rows=False))

        deviations = rows.std(axis=0)
        assert rows.shape == (1438, 64)
        assert np.abs(rows[:, 0]).max() == 0
        assert set(deviations.round(9)) == {0, 1}

    @pytest.mark.parametrize("data", ["breast-cancer", "digits"])
    def test_have_norm_1(self, data: Any) -> None:
        rows = train_rows(as_in_paper(data=data))

        assert np.linalg.norm(rows, axis=1) == pytest.approx(np.ones(len(rows)))

    def test_bias_is_1(self) -> None:
        rows = train_rows(as_in_paper(bias=True))

        assert rows.shape == (455, 31)
        assert set(rows[:, -1]) == {1}
        assert np.linalg.norm(rows[:, :-1], axis=1) == pytest.approx(np.ones(455))

    def test_labels_of_digits(self) -> None:
        data = as_in_paper(data="digits").load(1, 0)

        labels = np.concatenate([data.train["labels"], data.held_out["labels"]])

        assert [(labels == sign).sum() for sign in (-1, 1)] == [891, 906]

    def test_labels_of_tumours(self) -> None:
        data = as_in_paper().load(1, 0)

        labels = np.concatenate([data.train["labels"], data.held_out["labels"]])

        # The dataset has 212 malignant and 357 benign tumors.
        assert [(labels == sign).sum() for sign in (-1, 1)] == [212, 357]

    def test_two_subsets_get_one_label_each(self) -> None:
        train = as_in_paper(split="label").load(2, 0).train

        first, second = np.split(train["labels"], [train["sizes"][0]])

        assert (set(first), set(second)) == ({-1}, {1})

    def test_features_of_a_file_are_unchanged(self, tmp_path: Path) -> None:
        rows = file_rows(tmp_path, unit_rows=False)

        assert rows == [[0, 0, 0], [0, 2, 0], [1, 0, 5], [3, 4, 0]]

    def test_zero_samples_stay_zero(self, tmp_path: Path) -> None:
        rows = file_rows(tmp_path, bias=True)

        assert rows[0] == [0, 0, 0, 1]
        assert rows[1] == [0, 1, 0, 1]
        assert rows[3] == pytest.approx([0.6, 0.8, 0, 1])


class TestPath:
    def test_has_the_key_data(self) -> None:
        with raises("renamed", "path"):
            PROBLEMS.read({"kind": "logistic-regression", "path": "a9a"})

    def test_is_relative_to_the_experiment(self) -> None:
        problem = as_in_paper(data="data/a9a")

        assert problem.resolve_paths(PurePath(native("/exp"))).data == native("/exp/data/a9a")

    def test_stays_if_absolute(self) -> None:
        problem = as_in_paper(data=native("/data/a9a"))

        assert problem.resolve_paths(PurePath(native("/exp"))) == problem

    def test_is_named_in_errors(self, tmp_path: Path) -> None:
        path = str(tmp_path / "a9a")
        Path(path).write_bytes(b"1 1:x")

        with raises("unreadable", "data") as caught:
            as_in_paper(data=path).load(1, 0)

        assert str(caught.value).startswith(f"{path}: line 1 ")


class TestAccuracy:
    @pytest.mark.parametrize(
        ("model", "share"), [([1, -1], 0.75), ([-1, 1], 0.25), ([1, 1], 0.25), ([0, 0], 0.25)]
    )
    def test_is_the_fraction_of_correct_held_out_samples(
        self, model: list[float], share: float
    ) -> None:
        assert tiny().evaluate(np.array(model, np.float64))["accuracy"] == share

    def test_is_none_without_held_out_samples(self) -> None:
        problem = as_in_paper()
        objective = problem.objective(Data(problem.load(4, 0).train))

        assert "accuracy" not in objective.evaluate(np.zeros(30))

    def test_is_high_after_training(self) -> None:
        problem = as_in_paper()
        objective = problem.objective(problem.load(5, 0))
        model = np.zeros(30)

        for _ in range(100):
            model = model - 4 * objective.gradients(model, np.arange(5)).mean(axis=0)

        assert objective.evaluate(model)["accuracy"] > 0.9


def test_flipped_labels_change_the_loss_only() -> None:
    objective = tiny(regularization=0.0)
    model = np.array([1.0, -2.0])

    flipped = objective.with_flipped_labels()

    assert flipped.loss(model) == pytest.approx(objective.loss(-model))
    assert flipped.evaluate(model)["accuracy"] == objective.evaluate(model)["accuracy"]


@pytest.mark.parametrize(
    ("parameters", "key"),
    [
        ({"regularization": -1.0}, "regularization"),
        ({"regularization": float("nan")}, "regularization"),
        ({"regularization": float("inf")}, "regularization"),
        ({"alpha": 0.0}, "alpha"),
        ({"held_out": 0.0}, "held_out"),
        ({"held_out": 1.0}, "held_out"),
    ],
)
def test_rejects_invalid_parameters(parameters: dict[str, Any], key: str) -> None:
    with raises("invalid-value", key):
        as_in_paper(**parameters)


def test_rejects_more_devices_than_samples() -> None:
    with raises("conflict", "data"):
        as_in_paper().load(456, 0)


def test_refuses_more_than_two_classes() -> None:
    with raises("mismatch", "data"):
        as_in_paper(data="iris").load(3, 0)


@pytest.mark.parametrize(
    "invalid",
    [
        {"features": np.ones(3)},
        {"features": np.ones((4, 2))},
        {"features": np.ones((3, 0))},
        {"labels": np.array([1, -1])},
        {"labels": np.array([1, -1, 0])},
        {"labels": np.array([1, -1, 2])},
        {"labels": np.array([1, -1, -(2**63)])},
        {"labels": np.array([1.0, -1.0, 1.0])},
        {"sizes": np.array([1, 1])},
        {"sizes": np.array([4, -1])},
        {"sizes": np.array([2.0, 1.0])},
        {"features": np.ones((0, 2)), "labels": np.zeros(0, int), "sizes": np.zeros(2, int)},
    ],
)
def test_rejects_arrays_that_do_not_match(invalid: dict[str, Any]) -> None:
    valid = {"features": np.ones((3, 2)), "labels": np.array([-1, 1, 1]), "sizes": np.array([2, 1])}

    with pytest.raises(ConfigError):
        as_in_paper().objective(Data(valid | invalid))
