"""`comlad run` on a user's data trains the right model, or reports the problem."""

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
import tomli_w
from sklearn.datasets import load_wine
from sklearn.linear_model import LinearRegression
from support.notices import notices_in
from support.own_tables import experiment_on, patients, run_on

import comlad
from comlad.algorithms.compression import COMPRESSORS
from comlad.errors import ConfigError, Notice
from comlad.experiment.toml_tables import read_experiment
from comlad.problems._regression import RidgeRegression
from comlad_cli.main import main
from comlad_server.monitoring.advice.before import before_run
from comlad_server.records.reader import RunReader
from comlad_server.setup.prepare import prepare

Capture = pytest.CaptureFixture[str]

MLP = {"kind": "torch", "model": "mlp", "device": "cpu"}
NETS = """
from torch import nn

class Text(nn.EmbeddingBag):
    def forward(self, codes):
        return super().forward(codes.long())

def text():
    return Text(10, 2)

def normalised():
    return nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 2))
"""


def warnings_of(directory: Path, problem: dict[str, Any], **changes: Any) -> list[Notice]:
    return before_run(prepare(read_experiment(experiment_on(problem, **changes), directory)))


@pytest.mark.long
def test_logistic_regression_finds_a_threshold(tmp_path: Path) -> None:
    patients(smokers=0).drop(columns="smoker").to_csv(tmp_path / "my.csv", index=False)

    summary = run_on(
        tmp_path, {"kind": "logistic-regression", "data": "my.csv"}, rate=8, rounds=100
    )

    assert summary["accuracy"] == 1


@pytest.mark.long
def test_every_container_gives_the_same_model(tmp_path: Path) -> None:
    features, labels = load_wine(return_X_y=True, as_frame=True)
    table = features.assign(label=labels)
    table.to_csv(tmp_path / "my.csv", index=False)
    np.savez(tmp_path / "my.npz", features=features, labels=labels)
    (tmp_path / "my.py").write_text(
        "from sklearn.datasets import load_wine\n"
        "def data():\n"
        "    features, labels = load_wine(return_X_y=True, as_frame=True)\n"
        "    return features, labels.astype(str)\n"
    )

    sources = "wine", "my.csv", "my.npz", "./my.py:data"
    summaries = [run_on(tmp_path, {"data": data}, rounds=5) for data in sources]

    assert len({summary["model_sha256"] for summary in summaries}) == 1
    assert summaries[0]["accuracy"] > 0.9
    assert "warnings" not in summaries[0]


def test_says_that_the_loss_has_risen(tmp_path: Path, capsys: Capture) -> None:
    (warning,) = notices_in(run_on(tmp_path, {"data": "wine", "standardize": False}, rounds=3))

    assert warning.code == "worse-than-at-start"
    assert "from 1.099 to " in warning.text  # the initial loss with 3 classes is ln 3
    assert f"warning: {warning}" in capsys.readouterr().out


@pytest.mark.parametrize(
    "problem",
    [
        pytest.param({"kind": "logistic-regression"}, marks=pytest.mark.long),
        pytest.param(MLP, marks=pytest.mark.torch),
    ],
)
def test_class_weights_find_a_rare_class(
    tmp_path: Path, problem: dict[str, Any], capsys: Capture
) -> None:
    is_ill = np.arange(1000) < 30
    marker = np.random.default_rng(0).normal(1.5 * is_ill)
    table = pd.DataFrame({"marker": marker, "label": np.where(is_ill, "Yes", "No")})
    table.to_csv(tmp_path / "my.csv", index=False)
    problem = problem | {"data": "my.csv", "held_out": 0.5}

    plain = run_on(tmp_path, problem, rounds=10, rate=0.1)
    main(["report", str(tmp_path / "out")])
    weighted = run_on(tmp_path, problem | {"class_weights": "balanced"}, rate=0.3)

    # Always predicting "No" is correct for 97% of all samples.
    assert plain["accuracy"] > 0.95
    assert "  recall    lowest first: Yes: 0.00, No: 1.00\n" in capsys.readouterr().out
    assert all(fact in plain["warnings"][0] for fact in ("0%", "class Yes"))
    assert min(weighted["recall"].values()) > 0.5


@pytest.mark.long
@pytest.mark.parametrize(
    ("data", "rate", "rounds", "expected"),
    # The initial loss with 2 classes is ln 2 = 0.693.
    [("breast-cancer", 30, 60, "the loss exploded from 0.693"), ("iris", 7, 3, "but rose again")],
)
def test_says_that_the_loss_was_unsteady(
    data: str, rate: float, rounds: int, expected: str, caplog: pytest.LogCaptureFixture
) -> None:
    loss = comlad.run(experiment_on({"data": data}, rate, rounds=rounds)).summary["loss"]

    assert loss["final"] < loss["initial"]
    assert caplog.text.count(expected) == 1


@pytest.mark.long
def test_says_that_the_model_guesses_and_which_class_is_untested(tmp_path: Path) -> None:
    rows = np.array([[0], [1]] * 4)
    labels = np.array([0, 1] * 4)
    np.savez(
        tmp_path / "my.npz",
        features=rows,
        labels=labels,
        test_features=rows,
        test_labels=np.sort(labels),
    )

    two, three = (run_on(tmp_path, {"data": "my.npz", "classes": k})["warnings"] for k in (2, 3))

    assert [warning.count("0.50") for warning in two] == [2]  # the accuracy and chance level
    assert three[:-1] == two  # only the tested classes count for chance level
    assert "class 2" in three[-1]


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        ('1,"2\n3,4', "line 4 .* quotes"),
        ('1,"2\n3,4"', "line 4 .* 'label'"),
        ("70_80,1", "line 3 .* '70_80'"),
        ("1,<5", "sample 2 .* '<5'"),
    ],
)
def test_refuses_values_that_would_be_misread(tmp_path: Path, lines: str, message: str) -> None:
    (tmp_path / "my.csv").write_text(f"age,label\n1,1\n{lines}\n")

    with pytest.raises(ConfigError, match=message):
        warnings_of(tmp_path, {"kind": "ridge-regression", "data": "my.csv"})


def test_warns_of_a_saved_model_with_another_encoding(tmp_path: Path) -> None:
    table = patients()
    start = str(tmp_path / "out")
    table.to_csv(tmp_path / "my.csv", index=False)
    run_on(tmp_path, {"data": "my.csv"}, rounds=1)
    others = {
        "the columns age, smoker": table[["smoker", "age", "label"]],
        "the classes No, Yes": table.replace({"Yes": "Ill"}),
        "means": table[table.age > 50],
    }

    assert warnings_of(tmp_path, {"data": "my.csv"}, start_from=start) == []
    for expected, other in others.items():
        other.to_csv(tmp_path / "my.csv", index=False)
        assert expected in warnings_of(tmp_path, {"data": "my.csv"}, start_from=start)[0].text


@pytest.mark.long
def test_a_study_warns_once_until_the_data_is_mended(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = tmp_path / "study.toml"
    out = str(tmp_path / "out")
    experiment = experiment_on({"data": "my.npz"}, rounds=2, devices={"count": 20, "tolerate": 4})
    sparse = {"kind": "random-sparsification", "keep": 1}
    cases = {
        "sparse": {"compressor": sparse, "aggregator": {"kind": "median"}},
        "unscaled": {"problem": {"standardize": False}},
    }
    study = {
        "name": "s",
        "seeds": 2,
        "curves": [],
        "experiment": experiment,
        "axis": {"case": cases},
    }
    file.write_text(tomli_w.dumps(study))
    table = patients()
    features = table[["age", "smoker"]].to_numpy(float)
    labels = table.label.to_numpy(str)
    np.savez(tmp_path / "my.npz", features=features, labels=labels, ids=np.arange(400))

    main(["study", str(file), "--out", out, "--jobs", "1"])
    np.savez(tmp_path / "my.npz", features=features, labels=labels)
    comlad.study(file, out=out, jobs=1)

    assert caplog.text.count('(affected variants: "sparse", "unscaled")') == 1
    assert caplog.text.count("ignoring ids") == 1
    report = Path(out, "s.md").read_text("utf-8")
    assert report.count("worse than the") == 1
    assert "worse than the" not in caplog.text


class TestRegression:
    @pytest.fixture(autouse=True)
    def _costs(self, tmp_path: Path) -> None:
        table = patients()
        costs = np.random.default_rng(1).normal(1e5 + 900 * table.age + 2e4 * table.smoker, 5000)
        table.assign(label=costs).to_csv(tmp_path / "my.csv", index=False)

    def test_has_the_errors_of_least_squares(self, tmp_path: Path, capsys: Capture) -> None:
        data = RidgeRegression(data=str(tmp_path / "my.csv"), standardize=False).load(2, 0)
        fitted = LinearRegression().fit(data.train["features"], data.train["labels"])
        features = data.held_out["features"]
        labels = data.held_out["labels"]

        metrics = run_on(tmp_path, {"kind": "ridge-regression", "data": "my.csv"})["metrics"]

        error = np.sqrt(np.mean((fitted.predict(features) - labels) ** 2))
        del metrics["held_out_loss"]
        assert metrics == pytest.approx({"r2": fitted.score(features, labels), "rmse": error})
        assert f"r2        {metrics['r2']:.6g}" in capsys.readouterr().out

    def test_splits_numbers_in_random_proportions(self, tmp_path: Path) -> None:
        data = RidgeRegression(data=str(tmp_path / "my.csv"), split="dirichlet").load(4, 0)

        assert data.train["sizes"].min() > 10

    @pytest.mark.torch
    def test_of_a_network_has_scaled_labels(self, tmp_path: Path) -> None:
        summary = run_on(tmp_path, MLP | {"data": "my.csv", "loss": "mse"}, rate=0.02)

        assert summary["metrics"]["r2"] > 0.85

    @pytest.mark.parametrize(
        ("kind", "every"),
        [
            ("identity", 1),
            ("top-k", 100),
            *(
                pytest.param(kind, 100, marks=pytest.mark.long)
                for kind in COMPRESSORS.builtin
                if kind != "top-k"
            ),
        ],
    )
    def test_says_that_it_diverged(
        self, tmp_path: Path, kind: str, every: int, capsys: Capture
    ) -> None:
        """Divergence shows in the loss or, between evaluations, in any compressor's updates."""
        problem = {"kind": "ridge-regression", "data": "my.csv"}
        keys = {"top-k": {"keep": 2}, "random-sparsification": {"keep": 2}, "qsgd": {"levels": 4}}
        keys["round-robin"] = {"keep": 2}
        biased = ("top-k", "scaled-sign", "round-robin", "chunk-quantization")
        parts = {
            "compressor": {"kind": kind, **keys.get(kind, {})},
            "estimator": {"kind": "ef21" if kind in biased else "plain"},
        }

        with pytest.raises(SystemExit, match="1"):
            run_on(tmp_path, problem, rate=1e20, evaluation={"every": every}, **parts)

        error = capsys.readouterr().err
        assert "diverged" in error
        assert "lower the learning rate" in error
        if every == 1:
            list((reader := RunReader(tmp_path / "out")).read())
            assert reader.status().state == "failed"  # as a server says


@pytest.mark.torch
class TestNetworks:
    @pytest.fixture(autouse=True)
    def _nets(self, tmp_path: Path) -> None:
        (tmp_path / "nets.py").write_text(NETS)

    @pytest.mark.parametrize("dtype", [np.uint8, np.int64])
    def test_codes_reach_an_embedding(self, tmp_path: Path, dtype: type) -> None:
        labels = np.arange(60) % 2
        codes = 2 * np.random.default_rng(0).integers(0, 5, (60, 6)) + labels[:, None]
        np.savez(tmp_path / "my.npz", features=codes.astype(dtype), labels=labels)

        summary = run_on(tmp_path, MLP | {"model": "./nets.py:text", "data": "my.npz"}, rate=5)

        assert summary["accuracy"] == 1

    def test_channels_may_be_last(self, tmp_path: Path) -> None:
        images = np.random.default_rng(0).integers(0, 256, (10, 3, 6, 8), np.uint8)
        digests = set()

        for features in (images, images.transpose(0, 2, 3, 1)):
            np.savez(tmp_path / "my.npz", features=features, labels=[0, 1] * 5)
            summary = run_on(tmp_path, MLP | {"model": "cnn", "data": "my.npz"}, rounds=1)
            digests.add(summary["model_sha256"])

        assert len(digests) == 1

    @pytest.mark.parametrize(
        ("model", "features", "message"),
        [
            ("normalised", [[1, 2]], "one sample.*here of size 1, must both be at least 2"),
            ("text", [[1, 2], [3, 77], [1, 1]], "features from 1 to 77"),
        ],
    )
    def test_samples_that_make_no_batch_are_refused_before_the_run(
        self, tmp_path: Path, model: str, features: list[list[int]], message: str
    ) -> None:
        rows = np.array(features, np.float32)
        labels = np.zeros(len(features), np.int64)
        np.savez(tmp_path / "own.npz", x_train=rows, y_train=labels, x_test=rows, y_test=labels)
        problem = {"model": f"./nets.py:{model}", "data": "own.npz", "classes": 2}
        tables = experiment_on(MLP | problem | {"standardize": False}, devices={"count": 1})

        with pytest.raises(ConfigError, match=message):
            prepare(read_experiment(tables, tmp_path))
