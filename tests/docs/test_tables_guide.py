"""The sections of docs/guides/own-model.md about tables and about applying a model."""

import json
import runpy
import sys
import tomllib
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pandas as pd
import pytest
from support.cluster import summary_in
from support.document_text import code_blocks, read_page

import comlad
from comlad_cli.main import main

PAGE = read_page("docs/guides/own-model.md")
NUMERIC_FILE, RAW_FILE, *_ = code_blocks(PAGE, "text")
EXPERIMENT, FUNCTION_PROBLEM, *_ = code_blocks(PAGE, "toml")
FUNCTION, LINEAR, REGRESSION, NETWORK, *_ = code_blocks(PAGE, "python")
TRAIN, ATTACK, *_ = code_blocks(PAGE, "sh")
*SCALING, OUTPUTS, CLASSES = LINEAR.splitlines()
MLP = {"kind": "torch", "model": "mlp", "device": "cpu"}


def customers(count: int, seed: int) -> pd.DataFrame:
    """A table whose columns differ in scale by 10^5. Each of them matters for the noisy label."""
    rng = np.random.default_rng(seed)
    plan = rng.choice(["basic", "pro", "team"], count)
    age = rng.normal(47, 10, count).round()
    income = rng.normal(2e5, 5e4, count).round()
    risk = rng.normal((age - 47) / 10 - (income - 2e5) / 5e4 + 2 * (plan == "basic"), 0.5)
    return pd.DataFrame(
        {
            "customer_id": [f"C{row}" for row in range(count)],
            "plan": plan,
            "age": np.where(rng.random(count) < 0.05, np.nan, age),
            "income": income,
            "churned": np.where(risk > 0.7, "yes", "no"),
        }
    )


@pytest.fixture(autouse=True)
def _files_of_the_page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("experiment.toml").write_text(EXPERIMENT)
    Path("data.py").write_text(FUNCTION)
    monkeypatch.setitem(sys.modules, "data", SimpleNamespace(**runpy.run_path("data.py")))


def train(table: pd.DataFrame, new: pd.DataFrame, **problem: Any) -> dict[str, float]:
    """Train with the page's function, and return the metrics on the samples in new.csv."""
    table.to_csv("customers.csv", index=False)
    # New samples have no label, and may have a different column order.
    new.drop(columns="churned").iloc[:, ::-1].to_csv("new.csv", index=False)
    tables = tomllib.loads(EXPERIMENT) | tomllib.loads(FUNCTION_PROBLEM)
    tables["problem"] |= problem | {"test": (sys.modules["data"].features(new), new["churned"])}
    return comlad.run(tables, {"rounds": 40}, out="out/customers", progress=False).metrics


def labels_of(*lines: str) -> Any:
    variables: dict[str, Any] = {}
    exec("\n".join(lines), variables)
    return variables["labels"]


def test_the_commands_train_on_a_numeric_file() -> None:
    header = NUMERIC_FILE.splitlines()[0].split(",")
    customers(500, seed=0)[header].dropna().to_csv("customers.csv", index=False)

    for command in (TRAIN, ATTACK):
        main([*command.split()[1:], "--engine", "inprocess"])

    # Guessing gives 0.5, and the missing column `plan` limits the accuracy to about 0.8.
    assert summary_in(Path("out/customers"))["accuracy"] > 0.7
    assert summary_in(Path("out/attacked"))["accuracy"] > 0.7


def test_the_function_converts_the_shown_rows() -> None:
    Path("customers.csv").write_text(RAW_FILE)

    features, labels = sys.modules["data"].load()

    assert features.to_numpy(float).tolist() == [[23, 41000, 0, 1, 0], [47, 87500, 0, 0, 1]]
    assert labels.tolist() == ["yes", "no"]


@pytest.mark.parametrize(
    ("problem", "outputs"),
    [
        ({}, OUTPUTS),
        ({"classes": ["yes", "no"]}, OUTPUTS),
        ({"kind": "logistic-regression"}, OUTPUTS),
        ({"kind": "logistic-regression", "bias": False}, OUTPUTS),
        (
            {"kind": "logistic-regression", "unit_rows": True},
            f"inputs /= np.linalg.norm(inputs, axis=1, keepdims=True)\n{OUTPUTS}",
        ),
        pytest.param(MLP, NETWORK, marks=pytest.mark.torch),
    ],
    ids=["softmax", "class order", "logistic", "no bias", "unit rows", "network"],
)
def test_the_snippet_reproduces_the_test_accuracy(problem: dict[str, Any], outputs: str) -> None:
    new = customers(300, seed=1)
    metrics = train(customers(500, seed=0), new, **problem)

    labels = labels_of(*SCALING, outputs, CLASSES)

    assert 0.8 < np.mean(labels == new["churned"]) == metrics["accuracy"] < 1


@pytest.mark.parametrize(
    ("problem", "outputs"),
    [
        ({"kind": "ridge-regression"}, OUTPUTS),
        pytest.param(
            MLP | {"loss": "mse"}, NETWORK.replace("100, 2", "100, 1"), marks=pytest.mark.torch
        ),
    ],
    ids=["ridge", "network"],
)
def test_the_snippet_reproduces_a_regression_error(problem: dict[str, Any], outputs: str) -> None:
    table = customers(400, seed=0)
    table["churned"] = np.random.default_rng(1).normal(1000 + table["income"] / 100, 50)
    metrics = train(table[:300], table[300:], **problem)

    errors = labels_of(*SCALING, outputs, REGRESSION) - table["churned"][300:]

    assert np.sqrt(np.mean(errors**2)) == pytest.approx(metrics["rmse"], rel=1e-4)


def test_the_snippet_refuses_a_missing_value() -> None:
    train(customers(100, seed=0), customers(10, seed=1))
    customers(10, seed=1).assign(income=np.nan).to_csv("new.csv", index=False)

    with pytest.raises(ValueError, match="NaN"):
        labels_of(LINEAR)


@pytest.mark.parametrize("is_network", [False, pytest.param(True, marks=pytest.mark.torch)])
def test_pixels_are_only_divided_by_255(is_network: bool) -> None:
    images = np.random.default_rng(0).integers(0, 256, (200, 2, 2), np.uint8)
    labels = np.where(images[:, 0, 0] > 127, 7, 9)
    problem = MLP if is_network else {"kind": "softmax-regression"}
    tables = tomllib.loads(EXPERIMENT) | {"problem": problem | {"data": (images, labels) * 2}}
    run = comlad.run(tables, {"rounds": 40}, out="out/customers", progress=False)
    model = json.loads(Path("out/customers/model.json").read_text("utf-8"))
    variables = {"np": np, "model": model, "inputs": images.reshape(200, -1) / 255}

    exec(f"{NETWORK if is_network else OUTPUTS}\n{CLASSES}", variables)

    assert 0.7 < np.mean(variables["labels"] == labels) == run.metrics["accuracy"]
