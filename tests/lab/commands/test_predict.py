"""The model of a run, applied by `comlad predict`, in Python, and without comlad."""

import bz2
import json
import pickle
import shutil
import tomllib
from contextlib import chdir
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from support.cluster import summary_in
from support.document_text import code_blocks, read_page
from support.expected_errors import raises
from support.notices import codes
from support.own_tables import patients, run_on

from comlad.problems import PROBLEMS
from comlad.problems.datasets import SampleData
from comlad_lab.cli import main as comlad
from comlad_lab.commands.predict import predict_file
from comlad_lab.prediction import load_model

Capture = pytest.CaptureFixture[str]

LINEAR: list[dict[str, Any]] = [
    {"kind": "softmax-regression", "classes": ["Yes", "No"], "class_weights": "balanced"},
    {"kind": "logistic-regression"},
    {"kind": "logistic-regression", "bias": False, "standardize": False},
    {"kind": "ridge-regression"},
]
MLP = {"kind": "torch", "model": "mlp", "device": "cpu"}


@pytest.fixture(autouse=True)
def _in_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def trained(problem: dict[str, Any], on_devices: bool = False) -> dict[str, Any]:
    """Train on noisy labels, and keep only the test samples, as held-out.csv."""
    table = patients(200).assign(ward=3)
    risk = np.random.default_rng(1).normal(table.age + 20 * table.smoker, 15)
    is_regression = problem["kind"] == "ridge-regression" or "loss" in problem
    table["label"] = risk if is_regression else np.where(risk > 55, "Yes", "No")
    table.to_csv("all.csv", index=False)
    comlad(["split", "all.csv", "--devices", "2"])  # holds out the same rows as a run with seed 0
    data = {"data": "devices", "test": "held-out.csv"} if on_devices else {"data": "all.csv"}
    options = ["--data", "device-{device}.csv"] if on_devices else []
    summary = run_on(Path.cwd(), problem | data, *options, rounds=5, rate=0.02)
    for file in ("all.csv", "device-0.csv", "device-1.csv"):
        Path(file).unlink()
    return summary


@pytest.fixture(scope="module")
def softmax_run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The files that `trained` leaves for a softmax regression; read only."""
    directory = tmp_path_factory.mktemp("softmax")
    with chdir(directory):
        trained(LINEAR[0])
    return directory


def test_scores_a_compressed_libsvm_test_file_as_the_run_did() -> None:
    Path("train.bz2").write_bytes(bz2.compress(b"+1 1:1 3:1\n-1 2:1\n" * 20))
    Path("test.bz2").write_bytes(bz2.compress(b"+1 1:1\n-1 2:1\n-1 1:1\n+1 1:2\n"))
    problem = {"kind": "logistic-regression", "data": "train.bz2", "test": "test.bz2"}
    summary = run_on(Path.cwd(), problem | {"standardize": False}, rounds=5, rate=0.02)
    Path("test.bz2").rename("new.bz2")

    prediction = load_model("out").predict("new.bz2")

    assert prediction.labels.tolist() == [1, -1, 1, 1]
    assert prediction.metrics["accuracy"] == summary["accuracy"] == 0.75


def test_a_wider_libsvm_file_fits_a_model_that_had_it_as_its_test_set() -> None:
    Path("train").write_text("+1 1:1\n-1 2:1\n" * 20)
    Path("wide").write_text("+1 1:1 4:1\n-1 2:1\n")
    problem = {"kind": "logistic-regression", "data": "train", "standardize": False}
    run_on(Path.cwd(), problem, rounds=5, rate=0.02)

    with raises("mismatch", "data") as caught:
        load_model("out").predict("wide")
    run_on(Path.cwd(), problem | {"test": "wide"}, "--overwrite", rounds=5, rate=0.02)

    assert "use this file as [problem] test" in str(caught.value)
    assert load_model("out").predict("wide").labels.tolist() == [1, -1]


def test_covers_every_kind_with_samples() -> None:
    kinds = {kind for kind, part in PROBLEMS.builtin.items() if issubclass(part, SampleData)}

    # A language model has no labels to predict.
    assert kinds - {"language-model"} == {problem["kind"] for problem in (*LINEAR, MLP)}


@pytest.mark.parametrize(
    ("problem", "on_devices"),
    [
        (LINEAR[0], True),
        (LINEAR[3], True),
        ({"kind": "logistic-regression", "unit_rows": True}, False),
        pytest.param(MLP, True, marks=pytest.mark.torch),
        pytest.param(MLP | {"loss": "mse"}, False, marks=pytest.mark.torch),
    ],
)
def test_has_the_metrics_of_the_run(problem: dict[str, Any], on_devices: bool) -> None:
    summary = trained(problem, on_devices)

    comlad(["predict", "out", "held-out.csv", "--json", "--out", "predicted.json"])

    result = json.loads(Path("predicted.json").read_text())
    labels = pd.read_csv("held-out.csv").label
    predicted = np.array(result["labels"])
    del summary["metrics"]["held_out_loss"]
    assert summary["metrics"].items() <= result["metrics"].items()
    if "accuracy" in summary:
        assert (labels == predicted).mean() == summary["accuracy"] < 1
        assert result["recall"] == summary["recall"]
    else:
        error = np.sqrt(((labels - predicted) ** 2).mean())
        assert error == pytest.approx(summary["metrics"]["rmse"])


def test_repeats_the_warnings_of_the_run(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    run_on(tmp_path, {"data": "wine", "standardize": False}, rounds=2)

    comlad(["predict", "out", "wine"])

    assert "model-from-run-with-warning" in codes(caplog)


def test_predicts_images_with_and_without_labels(tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    images = rng.integers(0, 256, (60, 2, 2), np.uint8)
    labels = images[:, 0, 0] // 100 + 7
    np.savez(
        "my.npz", features=images, labels=labels, test_features=images[:30], test_labels=labels[:30]
    )
    np.savez("new.npz", features=images[:30])
    accuracy = run_on(tmp_path, {"data": "my.npz"})["accuracy"]

    known, new = map(load_model("out").predict, ("my.npz", "new.npz"))

    assert known.metrics["accuracy"] == (new.labels == labels[:30]).mean() == accuracy
    assert new.metrics == {}


@pytest.mark.parametrize("label", [{}, {"label": "to do"}])
def test_takes_other_columns_in_any_order(
    label: dict[str, str], capsys: Capture, softmax_run: Path
) -> None:
    shutil.copytree(softmax_run, ".", dirs_exist_ok=True)
    table = pd.read_csv("held-out.csv")[["ward", "smoker", "age"]]
    table.assign(name="Kim", **label).to_csv("new.csv")
    capsys.readouterr()

    comlad(["predict", "out", "held-out.csv"])
    known = capsys.readouterr()
    comlad(["predict", "out", "new.csv"])
    new = capsys.readouterr()

    assert new.out == known.out
    assert new.out.startswith("label,p(Yes),p(No)\n")
    assert known.err.startswith("40 samples\n  accuracy  0.")  # 20% of the 200 patients
    assert new.err.startswith("40 samples; no metrics")
    assert ("label 'to do'" in new.err) == ("to do" in label.values())


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("out new.csv", "columns: smoker, ward"),
        (". new.csv", "model.json"),
        ("out new.csv --out ./new.csv", "--out new.csv"),
    ],
)
def test_refuses(arguments: str, message: str, capsys: Capture, softmax_run: Path) -> None:
    shutil.copytree(softmax_run, ".", dirs_exist_ok=True)
    Path("new.csv").write_text("age\n50\n")

    with pytest.raises(SystemExit, match="2"):
        comlad(["predict", *arguments.split()])

    assert message in capsys.readouterr().err


@pytest.mark.parametrize("problem", [LINEAR[0], *LINEAR[2:]])
def test_file_and_estimator_predict_the_same(problem: dict[str, Any]) -> None:
    trained(problem)
    model = load_model("out")
    m = json.loads(Path("out/model.json").read_text())
    table = pd.read_csv("held-out.csv")[m["columns"]]

    expected = model.predict(table)
    estimator = model.to_sklearn()
    outputs = (table.to_numpy() - m["means"]) * m["factors"] @ m["weights"] + m["bias"]

    assert b"comlad" not in pickle.dumps(estimator)
    if expected.probabilities is None:
        mean, deviation = m["label_scale"]
        assert mean + deviation * outputs[:, 0] == pytest.approx(expected.labels)
        assert estimator.predict(table) == pytest.approx(expected.labels)
    else:
        odds = np.exp(outputs)
        order = np.argsort(m["classes"])
        assert odds / odds.sum(axis=1)[:, None] == pytest.approx(expected.probabilities)
        assert estimator.predict_proba(table) == pytest.approx(expected.probabilities[:, order])


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::ResourceWarning")  # json.load(open(…))
def test_all_ways_of_the_page_predict_the_same(capsys: pytest.CaptureFixture[str]) -> None:
    _, _, page = read_page("docs/guides/own-data.md").partition("\n## Train on a table\n")
    page, _, _ = page.partition("\n## Keep the data on the devices\n")
    Path("customers.csv").write_text(read_page("examples/customers/customers.csv"))
    names: dict[str, Any] = {}

    for line in "".join(code_blocks(page, "sh")).splitlines()[1:]:  # after cd
        comlad(line.split()[1:])

    (shown,) = code_blocks(page, "text")
    assert shown in "".join(capsys.readouterr())
    (columns,) = code_blocks(page, "toml")
    problem = tomllib.loads(Path("experiment.toml").read_text("utf-8"))["problem"]
    assert problem["columns"] == tomllib.loads(columns)["columns"]
    assert f"The test accuracy is {summary_in(Path('out/customers'))['accuracy']:.2f}." in page
    predicted = pd.read_csv("out/predicted.csv").churned
    for block in code_blocks(page, "python"):
        exec(block, names)
        assert names.pop("labels").tolist() == predicted.tolist()


@pytest.mark.parametrize("names", [("10", "9"), ("TRUE", "FALSE")])
def test_labels_compare_with_those_of_pandas(tmp_path: Path, names: tuple[str, str]) -> None:
    table = patients(100)
    table.assign(label=np.where(table.smoker, *names)).to_csv("my.csv", index=False)
    run_on(tmp_path, {"data": "my.csv"}, rounds=3)
    model = load_model("out")
    table = pd.read_csv("my.csv")

    prediction = model.predict(table.rename(columns={"age": " age"}))

    assert (prediction.labels == table.label).all()
    assert prediction.metrics["accuracy"] == model.predict("my.csv").metrics["accuracy"] == 1
    assert model.to_sklearn().score(table[["age", "smoker"]], table.label) == 1


@pytest.mark.parametrize(("rows", "factor"), [(40, 1), (1, 365), (40, 3)])
def test_warns_of_another_unit(
    rows: int, factor: int, caplog: pytest.LogCaptureFixture, softmax_run: Path
) -> None:
    shutil.copytree(softmax_run, ".", dirs_exist_ok=True)
    table = pd.read_csv("held-out.csv")[:rows]
    caplog.clear()

    load_model("out").predict(table.assign(age=table.age * factor))

    assert [text.partition(":")[0] for text in caplog.messages] == ["age"] * (factor > 1)


@pytest.mark.long
@pytest.mark.parametrize("types", [(np.uint8, np.int64), (np.float32, np.uint8)])
def test_warns_of_another_range_of_pixels(
    tmp_path: Path, types: tuple[type, type], caplog: pytest.LogCaptureFixture
) -> None:
    images = np.random.default_rng(0).integers(0, 256, (20, 2, 2))
    np.savez("my.npz", features=images.astype(types[0]), labels=[0, 1] * 10)
    run_on(tmp_path, {"data": "my.npz"}, rounds=1)

    for count, dtype in enumerate(types):
        load_model("out").predict(images.astype(dtype))
        assert caplog.text.count("uint8") == count


@pytest.mark.parametrize(
    "out", ["new.csv", "p/model.npy", "p/../p/rounds.jsonl", "p/checkpoints/round-0000000001.npz"]
)
def test_refuses_to_overwrite_the_run_or_the_samples(out: str) -> None:
    Path("new.csv").touch()

    with raises("exists", "--out"):
        predict_file(Path("p"), "new.csv", Path(out), as_json=False)
