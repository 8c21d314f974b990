"""Which of a script's numbers count as scores of the global model."""

import random
import re
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises

from comlad.errors import ConfigError, Notice
from comlad_device.script._scores import Scores

Model = dict[str, Any]


def new_model() -> Model:
    return {"w": np.zeros(3), "running_mean": np.zeros(3), "head": np.zeros(2)}


def unexpected(notice: Notice) -> None:
    pytest.fail(notice.text)


def loaded_scores(model: Model, *, is_global: bool = True, evaluate: Any = None) -> Scores:
    scores = Scores(model, ["head"], evaluate, warn=unexpected)
    scores.loaded(is_global=is_global)
    return scores


def test_counts_a_report_on_the_unchanged_global_model(caplog: pytest.LogCaptureFixture) -> None:
    scores = loaded_scores(new_model())

    scores.report({"accuracy": 0.5})

    assert scores.take() == {"accuracy": 0.5}
    assert scores.take() == {}
    assert not caplog.records


@pytest.mark.parametrize(
    "change",
    [
        lambda model: model["w"].fill(1e-30),
        lambda model: model["running_mean"].fill(1),
        lambda model: model["head"].fill(1),
        lambda model: model.update(w=np.ones(5)),
        lambda model: model.pop("head"),
    ],
    ids=["parameter", "buffer", "local", "replaced", "removed"],
)
def test_labels_a_report_after_a_change_as_local(change: Callable[[Model], object]) -> None:
    model = new_model()
    scores = loaded_scores(model)

    scores.report({"accuracy": 0.5})
    change(model)
    scores.report({"accuracy": 0.9})

    assert scores.take() == {"accuracy": 0.5, "local/accuracy": 0.9}


def test_says_once_that_error_feedback_makes_reports_local(
    caplog: pytest.LogCaptureFixture,
) -> None:
    scores = loaded_scores(new_model(), is_global=False)

    scores.report({"accuracy": 0.9})
    scores.report({"loss": 0.1})

    assert scores.take() == {"local/accuracy": 0.9, "local/loss": 0.1}
    (warning,) = caplog.messages
    assert "this device's own changes" in warning
    assert "evaluate=" in warning


def test_accepts_a_name_that_is_already_labeled(caplog: pytest.LogCaptureFixture) -> None:
    scores = loaded_scores(new_model(), is_global=False)

    scores.report({"local/loss": 0.1})

    assert scores.take() == {"local/loss": 0.1}
    assert not caplog.records


def test_a_report_never_replaces_the_score_of_the_function() -> None:
    scores = loaded_scores(new_model(), evaluate=lambda _: {"accuracy": 0.5})

    scores.evaluate(is_leader=True)
    scores.report({"accuracy": 0.9})  # perhaps of a fine-tuned copy, which comlad cannot see

    assert scores.take() == {"accuracy": 0.5, "local/accuracy": 0.9}


def test_names_each_metric_that_is_not_finite_once() -> None:
    warnings: list[Notice] = []
    metrics = {"auc": np.nan, "perplexity": np.inf, "loss": 0.5}
    scores = Scores(new_model(), [], lambda _: metrics, warn=warnings.append)

    for _ in range(3):
        scores.evaluate(is_leader=True)
        scores.report({"auc": np.nan})
        sent = scores.take()

    # The server still needs these values, because they can reveal a divergence.
    assert list(sent) == ["auc", "perplexity", "loss", "local/auc"]
    assert [warning.text.split("'")[1] for warning in warnings] == [
        "auc",
        "perplexity",
        "local/auc",
    ]


@pytest.mark.parametrize(
    ("metrics", "problem"),
    [
        ({"loss": 1, "auc": [1, 2]}, "the metric 'auc' is [1, 2]"),
        ({"loss": 1, "auc": np.zeros((3, 2))}, "the metric 'auc' is an array of shape (3, 2)"),
        ({"loss": 1, "auc": "high"}, "the metric 'auc' is 'high'"),
        ({"loss": 1, "auc": None}, "the metric 'auc' is None"),
        ({"loss": 1, "auc": {"macro": 1}}, "the metric 'auc' is {'macro': 1}"),
        ({"loss": 1, "auc": 10**400}, "the metric 'auc' is 1000"),
        ({"loss": 1, 3: 0.5}, "the metric name 3 is not a string"),
        ({"loss": 1, "a\nb": 0.5}, "but one is 'a\\nb'"),
        ({f"class_{index}": 0 for index in range(40)}, "does not fit is 'class_32'"),
        (0.9, "the metrics are 0.9"),
    ],
    ids=["list", "array", "text", "none", "nested", "huge", "key", "name", "many", "unnamed"],
)
def test_names_a_refused_metric(metrics: Any, problem: str) -> None:
    scores = loaded_scores(new_model(), evaluate=lambda _: metrics)

    with pytest.raises((ConfigError, ValueError), match=re.escape(problem)):
        scores.evaluate(is_leader=True)
    with pytest.raises((ConfigError, ValueError), match=re.escape(problem)):
        scores.report(metrics)


def test_refuses_the_result_of_the_function_in_place_of_the_function() -> None:
    with raises("wrong-type", "evaluate"):
        loaded_scores(new_model(), evaluate={"accuracy": 0.5})


def test_an_evaluation_leaves_local_tensors_and_generators_unchanged() -> None:
    model = new_model()
    head = model["head"]

    def evaluate(model: Model) -> dict[str, float]:
        model["head"] += 1
        return {"python": random.random(), "numpy": np.random.random()}  # noqa: NPY002

    scores = loaded_scores(model, evaluate=evaluate)
    scores.evaluate(is_leader=True)

    assert model["head"] is head
    assert head.tolist() == [0, 0]
    assert scores.take() == evaluate(model)  # which draws the same numbers again


@pytest.mark.torch
def test_an_evaluation_does_not_change_how_a_module_trains() -> None:
    torch = pytest.importorskip("torch")

    def trained(*, evaluates: bool) -> Any:
        torch.manual_seed(0)
        layers = [torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4), torch.nn.Dropout()]
        model = torch.nn.Sequential(*layers, torch.nn.BatchNorm1d(4))
        model[3].eval()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        scores = Scores(model, ["1.*"], careless_evaluate, warn=unexpected)
        for _ in range(3):
            if evaluates:
                scores.evaluate(is_leader=True)
            model(torch.randn(8, 4)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        return model.state_dict()

    def careless_evaluate(model: Any) -> dict[str, Any]:
        assert not any(module.training for module in model.modules())
        model[1].train()  # updates the local statistics
        loss = model(torch.randn(8, 4)).square().mean()
        loss.backward()
        return {"loss": loss}

    torch.testing.assert_close(trained(evaluates=True), trained(evaluates=False), rtol=0, atol=0)
