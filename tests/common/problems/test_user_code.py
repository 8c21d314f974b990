"""Custom models, losses and metrics, compared with independent references."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from scipy.optimize import minimize
from support.cluster import PATIENCE_S
from support.expected_errors import raises
from support.parity import compare_engines, run_simulated
from support.paths import SCRIPTS
from support.samples import fresh_rng

from comlad.experiment.toml_tables import read_experiment
from comlad.plugins.files import loaded_function
from comlad_server.setup.prepare import prepare

pytestmark = pytest.mark.torch

FILE = SCRIPTS / "user_code.py"
X = fresh_rng().normal(size=(300, 2))
CLASSES = (X[:, 0] + fresh_rng(1).normal(size=300) > 0.5).astype(np.int64)
TIMES = fresh_rng(2).exponential(np.exp(-X @ [1, -0.5]))
SURVIVAL = np.column_stack([TIMES, np.arange(300) % 5 > 0])
AGES = np.clip(59 + 3 * X[:, 0], 52, 66).astype(np.int64)
FIRST = np.array([0])


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def prepared(labels: Any, tables: Any = None, features: Any = X, **keys: Any) -> Any:
    """A run that trains on all samples, and tests on the same samples sorted by label."""
    order = labels.reshape(len(labels), -1)[:, 0].argsort()
    x = features[order]
    y = labels[order]
    np.savez("data.npz", features=x, labels=y, test_features=x, test_labels=y)
    for key in {"model", "loss", "metric"} & keys.keys():
        keys[key] = (
            keys[key] if keys[key] in ("mlp", "mse") or ":" in keys[key] else f"{FILE}:{keys[key]}"
        )
    experiment = {
        "rounds": 3,
        "devices": {"count": 1, "deadline_s": PATIENCE_S},
        "problem": {"kind": "torch", "data": "data.npz", "standardize": False} | keys,
        "step": {"learning_rate": 1.0},
    }
    return prepare(read_experiment(experiment | (tables or {}), Path.cwd()))


def gradient(run: Any) -> Any:
    return run.objective.gradients(run.initial_model(), FIRST)


def test_metric_sees_the_whole_sorted_test_set() -> None:
    run = prepared(CLASSES, model="classifier", metric="sklearn_scores", micro_batch=16)

    metrics = run.evaluate(run.initial_model())

    assert (metrics["own_f1"], metrics["own_auc"]) == pytest.approx((metrics["f1"], metrics["auc"]))


def test_metric_of_a_regression_gets_the_original_unit() -> None:
    run = prepared(AGES, model="mlp", loss="mse", metric="l1", standardize=True)

    error = run_simulated(run, Path("out"))["metrics"]["l1"]

    inputs = (X - X.mean(axis=0)) / X.std(axis=0)
    outputs = run.objective.outputs(np.load("out/model.npy"), inputs.astype(np.float32))
    predicted = AGES.mean() + AGES.std() * outputs[:, 0]
    assert error == pytest.approx(np.abs(predicted - AGES).mean(), 1e-4)


@pytest.mark.parametrize("micro_batch", [64, 300])
def test_cox_loss_reaches_the_maximum_of_the_partial_likelihood(micro_batch: int) -> None:
    def loss(beta: Any) -> float:
        at_risk = (TIMES[:, None] <= TIMES) @ np.exp(X @ beta)
        return float(((np.log(at_risk) - X @ beta) * SURVIVAL[:, 1]).mean())

    run = prepared(SURVIVAL, {"rounds": 25}, model="linear", loss="cox", micro_batch=micro_batch)

    summary = run_simulated(run, Path("out"))

    best = minimize(loss, np.zeros(2))
    assert np.load("out/model.npy") == pytest.approx(best.x, abs=1e-3)
    assert summary["metrics"] == {"held_out_loss": pytest.approx(best.fun, rel=1e-5)}


@pytest.mark.parametrize(
    "keys", [{"class_weights": [1, 5]}, {"loss": "focal", "classes": 2}], ids=str
)
def test_micro_batch_changes_no_gradient(keys: dict[str, Any]) -> None:
    small, whole = (prepared(CLASSES, model="mlp", micro_batch=x, **keys) for x in (7, 300))

    assert gradient(small) == pytest.approx(gradient(whole), abs=1e-6)


@pytest.mark.parametrize("keys", [{}, {"loss": "focal"}], ids=str)
def test_module_that_mixes_samples_gets_whole_batches(keys: dict[str, Any]) -> None:
    small, whole = (prepared(CLASSES, model="centered", micro_batch=x, **keys) for x in (7, 300))

    assert gradient(small).tolist() == gradient(whole).tolist()


@pytest.mark.parametrize(
    "labels",
    [AGES, AGES + 0.0, CLASSES.astype(np.float32), 1e9 + AGES, np.column_stack([AGES, -AGES])],
    ids=["integers", "whole floats", "float32 bits", "timestamps", "two columns"],
)
def test_loss_gets_the_labels_as_they_are(labels: Any) -> None:
    Path("spy.py").write_text("def f(x, y):\n f.seen = y.numpy()\n return x.mean()")
    run = prepared(labels, model="linear", loss="spy.py:f")

    gradient(run)

    seen = vars(loaded_function(run.experiment.problem.loss))["seen"]
    assert (seen.dtype, sorted(seen.tolist())) == (labels.dtype, sorted(labels.tolist()))


@pytest.mark.parametrize(("text", "dtype"), [("52", np.int64), ("52.0", np.float64)])
def test_labels_of_a_table_have_the_dtype_that_pandas_gives(text: str, dtype: type) -> None:
    Path("a.csv").write_text("a,b,label\n" + f"1,2,{text}\n3,4,66\n" * 5)

    labels = prepared(AGES, model="linear", loss="l1", data="a.csv").data.train["labels"]

    assert (labels.dtype, {*labels.tolist()}) == (dtype, {52, 66})


@pytest.mark.parametrize(("labels", "loss"), [(AGES, "l1"), (SURVIVAL, "cox")], ids=["l1", "cox"])
def test_devices_get_the_same_labels(labels: Any, loss: str, tmp_path: Path) -> None:
    tables = {"devices": {"count": 2, "deadline_s": PATIENCE_S}}
    run = prepared(labels, tables, model="mlp", loss=loss)

    compare_engines(run, tmp_path, 1)

    assert run.objective.dimension == 3 * 100 + 101  # one output


def test_time_series_keep_their_shape() -> None:
    series = prepared(CLASSES, features=np.stack([X + 1, X - 1], axis=1), model="sequence")

    assert series.objective._network.output_shape == (2, 2)


@pytest.mark.parametrize("keys", [{}, {"loss": "focal", "micro_batch": 80}], ids=str)
@pytest.mark.parametrize("model", ["reentrant", "not_reentrant"])
def test_checkpointing_changes_no_gradient_even_with_dropout(model: str, keys: Any) -> None:
    tables = {"devices": {"count": 2}}
    plain, checkpointed = (prepared(CLASSES, tables, model=x, **keys) for x in ("Blocks", model))
    x = plain.initial_model()
    subsets = np.array([0, 1] * 4)

    expected = plain.objective.gradients(x, subsets)

    assert expected.all()
    assert checkpointed.objective.gradients(x, subsets) == pytest.approx(expected, abs=1e-6)


def test_names_parameters_without_a_gradient_once(caplog: pytest.LogCaptureFixture) -> None:
    prepared(CLASSES, {"evaluation": {"samples": 5}}, model="with_unused_layer")

    assert caplog.text.count("trial batch: spare.weight, spare.bias;") == 1


@pytest.mark.parametrize(
    ("labels", "keys", "code"),
    [
        (SURVIVAL, {"loss": "mse"}, "mismatch"),
        (SURVIVAL, {"loss": "cox", "split": "dirichlet"}, "invalid-value"),
        (CLASSES > 0, {"loss": "l1"}, "wrong-type"),
    ],
)
def test_refuses_labels(labels: Any, keys: Any, code: Any) -> None:
    with raises(code):
        prepared(labels, model="linear", **keys)
