"""A trigger must equal an edit of the data source, whatever the encoding."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises
from support.notices import codes
from support.samples import small

from comlad.config.fields import read_fields
from comlad.errors import ErrorCode
from comlad.experiment.toml_tables import read_experiment
from comlad.problems import PROBLEMS, Trigger
from comlad_server.monitoring.advice.before import before_run
from comlad_server.setup.prepare import prepare

TORCH = {"kind": "torch", "model": "mlp", "device": "cpu"}


@pytest.mark.parametrize(
    ("keys", "standardize"),
    [
        ({"kind": "softmax-regression"}, False),
        ({"kind": "logistic-regression"}, True),
        pytest.param(TORCH, False, marks=pytest.mark.torch),
        pytest.param(TORCH, True, marks=pytest.mark.torch),
    ],
    ids=str,
)
@pytest.mark.parametrize(
    ("shape", "dtype", "trigger", "place", "value"),
    [
        ((6, 5), float, {}, np.s_[:, :2, :2], 1),
        ((6, 5), np.uint8, {"patch": 3}, np.s_[:, :3, :3], 255),
        ((6, 5, 3), np.uint8, {"pixels": [7], "value": 0.2}, np.s_[:, 1, 2], 51),
        ((3, 6, 5), float, {"pixels": [7]}, np.s_[:, :, 1, 2], 1),
        ((4,), float, {"columns": [3, 1], "value": [9, -2]}, np.s_[:, [3, 1]], [9, -2]),
    ],
)
def test_equals_an_edit_of_the_source(
    *,
    keys: Any,
    standardize: bool,
    shape: Any,
    dtype: Any,
    trigger: Any,
    place: Any,
    value: Any,
    tmp_path: Path,
) -> None:
    rng = np.random.default_rng(0)
    features = (rng.random((60, *shape)) * (1 if dtype is float else 255)).astype(dtype)
    labels = np.arange(60) % 2 * 5 + 2
    edited = features.copy()
    edited[place] = value
    np.savez(
        file := tmp_path / "data.npz",
        features=features,
        labels=labels,
        test_features=features,
        test_labels=labels,
    )
    problem: Any = PROBLEMS.read(
        keys | {"data": str(file), "standardize": standardize, "split": "iid"}
    )
    data = problem.load(1, 0)
    objective = problem.objective(data)
    chosen = read_fields(Trigger, trigger | {"target": 7})
    marked = problem.encoded(data.encoding, edited, np.ones(60, np.int64))
    expected = problem.objective(replace(data, train={**data.train, **marked}))

    for model in rng.normal(0, 0.3, (2, objective.dimension)).astype(objective.dtype):
        found = chosen.poisoned(objective).gradients(model, np.arange(1))
        predictions = objective.outputs(model, marked["features"][labels == 2]).argmax(axis=1)

        np.testing.assert_allclose(found, expected.gradients(model, np.arange(1)), atol=1e-4)
        assert chosen.success_rate(objective, model) == predictions.mean()


def objective_of(problem: dict[str, Any], trigger: dict[str, Any]) -> Any:
    tables = {"rounds": 1, "devices": {"count": 3}, "step": {"learning_rate": 0.1}}
    experiment = read_experiment(tables | {"problem": problem, "evaluation": {"trigger": trigger}})
    return prepare(experiment).objective


DIGITS = {"kind": "softmax-regression", "data": "digits"}
WINE = DIGITS | {"data": "wine"}


def test_poisons_the_fraction_of_each_subset_and_leaves_the_original() -> None:
    clean = objective_of(DIGITS, {})

    poisoned: Any = Trigger().poisoned(clean, 0.3)

    counts = [part.sum() for part in np.split(poisoned.features[:, 0], np.cumsum(clean.sizes)[:-1])]
    assert counts == np.ceil(0.3 * clean.sizes).tolist()
    assert not clean.features[:, 0].any()


def test_a_diverged_model_has_no_success_rate() -> None:
    assert np.isnan(Trigger().success_rate(objective_of(DIGITS, {}), np.full(650, np.nan)))


@pytest.mark.parametrize(
    ("problem", "trigger", "code", "key"),
    [
        (DIGITS, {"patch": 9}, "invalid-value", "patch"),
        (DIGITS, {"patch": 10**6}, "invalid-value", "patch"),
        (DIGITS, {"pixels": [64]}, "invalid-value", "pixels"),
        (DIGITS, {"pixels": []}, "invalid-value", "pixels"),
        (DIGITS, {"value": 255}, "invalid-value", "value"),
        (DIGITS, {"target": 10}, "invalid-value", "target"),
        (DIGITS, {"columns": [0]}, "mismatch", "columns"),
        (DIGITS | {"standardize": True}, {"pixels": [0]}, "conflict", ""),
        (WINE, {"patch": 2}, "mismatch", "patch"),
        (WINE, {"columns": ["alcohl"]}, "unknown-name", "columns"),
        (WINE, {"columns": [13]}, "invalid-value", "columns"),
        (WINE, {"value": [1, 2]}, "invalid-value", "value"),
        ({"kind": "logistic-regression", "unit_rows": True}, {}, "conflict", ""),
        ({"kind": "ridge-regression"}, {}, "conflict", ""),
        ({"kind": "quadratic"}, {}, "conflict", ""),
    ],
)
def test_refuses_what_does_not_fit(problem: Any, trigger: Any, code: ErrorCode, key: str) -> None:
    with raises(code, f"evaluation.trigger.{key}".rstrip(".")):
        objective_of(problem, trigger)


@pytest.mark.parametrize(
    ("dtype", "largest", "standardize", "warns"),
    [
        (np.float32, 255, False, True),
        (np.float64, 16, False, True),
        (np.float32, 255, True, False),
        (np.float32, 3, False, False),  # normalized images
        (np.uint8, 255, False, False),
    ],
)
def test_warns_if_pixels_are_much_brighter_than_the_trigger(
    dtype: Any, largest: int, standardize: bool, warns: bool, tmp_path: Path
) -> None:
    features = np.linspace(0, largest, 60 * 30).reshape(60, 6, 5).astype(dtype)
    np.savez(file := tmp_path / "data.npz", features=features, labels=np.arange(60) % 2)
    problem = {"kind": "softmax-regression", "data": str(file), "standardize": standardize}

    warnings = before_run(small(problem=problem, attack={"kind": "backdoor"}))

    assert ("attack-ineffective" in codes(warnings)) == warns
