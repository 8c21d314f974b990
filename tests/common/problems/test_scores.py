"""The built-in metrics, compared with scikit-learn's."""

from typing import Any

import numpy as np
import pytest
from scipy.special import softmax
from sklearn import metrics
from support.samples import fresh_rng

from comlad.problems import PROBLEMS, scores


@pytest.mark.parametrize("classes", [2, 4])
def test_auc_and_f1_agree_with_scikit_learn_even_with_ties(classes: int) -> None:
    rows = fresh_rng().integers(12, size=200)
    logits = fresh_rng(1).normal(size=(12, classes))[rows]
    labels = np.arange(200) % classes
    odds = softmax(logits, axis=1)
    average = "binary" if classes == 2 else "macro"

    found = scores(logits, labels)

    auc = metrics.roc_auc_score(labels, odds[:, 1] if classes == 2 else odds, multi_class="ovr")
    assert found["auc"] == pytest.approx(auc)
    assert found["f1"] == pytest.approx(metrics.f1_score(labels, logits.argmax(1), average=average))


def test_auc_ranks_logits_whose_probabilities_round_to_one() -> None:
    assert scores(np.array([[0, 800.0], [0, 900]]), np.array([0, 1]))["auc"] == 1


def test_auc_needs_two_classes_and_finite_outputs() -> None:
    assert "auc" not in scores(np.eye(2), np.array([1, 1]))
    assert np.isnan(scores(np.full((2, 2), np.nan), np.array([0, 1]))["auc"])


@pytest.mark.parametrize(
    "table",
    [
        {"kind": "logistic-regression", "regularization": 1.0},
        {"kind": "softmax-regression", "data": "iris"},
        {"kind": "ridge-regression", "regularization": 1.0},
        pytest.param({"kind": "torch", "model": "mlp", "data": "iris"}, marks=pytest.mark.torch),
    ],
    ids=lambda table: table["kind"],
)
def test_held_out_loss_excludes_the_regularizer(table: dict[str, Any]) -> None:
    problem = PROBLEMS.read(table)
    objective: Any = problem.objective(data := problem.load(2, 0))
    model = fresh_rng().normal(0, 0.1, objective.dimension)
    labels = data.held_out["labels"]
    outputs = objective.outputs(model, data.held_out["features"]).astype(np.float64)

    found = objective.evaluate(model)["held_out_loss"]

    if labels.dtype.kind == "f":
        assert found == pytest.approx(metrics.mean_squared_error(labels, outputs) / 2)
    else:
        assert found == pytest.approx(metrics.log_loss(labels, softmax(outputs, axis=1)), 1e-5)
