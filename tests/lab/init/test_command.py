"""`comlad init` writes an experiment that runs at once, and never replaces a file."""

import shlex
import tomllib
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from support.example_copies import EXAMPLES
from support.expected_errors import raises
from support.notices import codes

import comlad
from comlad.errors import ComladError
from comlad.experiment import read_experiment_file, write_experiment
from comlad.problems.datasets import read_samples
from comlad_lab.init import init_experiment

ROWS = 300
NUMPY_SCRIPT = """
import sys
import numpy as np
import comlad

model = {"weights": np.zeros(int(sys.argv[1]), np.float32)}
with comlad.join(model) as run:
    for round in run:
        model["weights"] += 1
        round.send(samples=1)
"""


@pytest.fixture(autouse=True)
def _in_an_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def init(source: str | None = None, *arguments: str, label: str | None = None) -> dict[str, Any]:
    """Run the command, and return the table [problem] that it has written."""
    list(init_experiment(None if source is None else Path(source), arguments, label))
    return dict(tomllib.loads(Path("experiment.toml").read_text("utf-8"))["problem"])


def customers() -> pd.DataFrame:
    """Exactly the customers with the basic plan churn, so only a text column predicts the label."""
    rng = np.random.default_rng(0)
    plans = rng.choice(["basic", 'the "pro", 50 €'], ROWS)
    return pd.DataFrame(
        {
            "CustomerId": rng.choice(10**6, ROWS, replace=False),
            "number": rng.permutation(ROWS),
            "note": [f"first line\nsecond line {row}" for row in range(ROWS)],
            "plan": plans,
            "age": np.resize([20, 30, 70, np.nan], ROWS),
            "paid": rng.normal(size=ROWS),
            "empty": None,
            "churned": np.where(plans == "basic", "yes", "no"),
        }
    )


def test_writes_the_com_lad_experiment_of_the_demo() -> None:
    init()

    written = read_experiment_file(Path("experiment.toml"))
    example = read_experiment_file(EXAMPLES / "digits/digits.toml")

    assert write_experiment(written) == write_experiment(example) | {"name": written.name}


def test_trains_and_predicts_on_a_table_with_ids_text_and_gaps() -> None:
    table = customers()
    file = "my customers.parquet"
    table.to_parquet(file)

    problem = init(file, label="churned")
    comlad.run("experiment.toml", {"rounds": 5}, out="run", progress=False)
    model = comlad.load_model("run")

    assert problem["columns"] == ["plan=basic", 'plan=the "pro", 50 €', "age or 30", "paid"]
    assert model.predict(file).metrics["accuracy"] == 1
    assert model.predict(table.drop(columns="churned")).labels.tolist() == list(table["churned"])


def test_keeps_a_column_of_numbers_that_has_a_stray_word() -> None:
    Path("loans.csv").write_text("score,label\n1,a\n2,a\n3,a\n4,b\n5,b\nunknown,b\n")

    columns = init("loans.csv")["columns"]

    assert columns == ["score or 3", "score=unknown"]
    assert read_samples("loans.csv", columns=columns).features[-2:].tolist() == [[5, 0], [3, 1]]


def test_chooses_a_stable_rate_for_a_regression_under_the_suggested_attack() -> None:
    # Forty copies of one column have the curvature 40, at which a rate of 0.1 would diverge.
    values = np.random.default_rng(0).normal(size=ROWS)
    columns = {f"x{copy}": values for copy in range(40)}
    pd.DataFrame({**columns, "Target": 1000 * values}).to_csv("prices.csv", index=False)

    problem = init("prices.csv")
    changes = {"rounds": 20, "devices.byzantine": 1, "attack.kind": "sign-flip"}
    run = comlad.run("experiment.toml", changes, progress=False)

    assert problem == {"kind": "ridge-regression", "data": "prices.csv", "label": "Target"}
    assert run.metrics["r2"] > 0.99


@pytest.mark.parametrize("label", [None, "churn"])
def test_asks_for_the_label_with_a_command_that_works(label: str | None) -> None:
    customers().to_csv("my customers.csv")

    with raises("missing", "--label") as caught:
        init("my customers.csv", label=label)

    _, _, file, _, column = shlex.split(str(caught.value).splitlines()[-1])
    assert init(file, label=column)["label"] == "churned"


def test_writes_nothing_if_a_label_is_missing() -> None:
    customers().to_csv("customers.csv")

    with raises("missing", "data"):
        init("customers.csv", label="age")

    assert not Path("experiment.toml").exists()


@pytest.mark.parametrize(
    ("source", "existing"),
    [
        (None, "experiment.toml"),
        ("table.csv", "experiment.toml"),
        ("train.py", "experiment.toml"),
    ],
)
def test_replaces_no_file(source: str | None, existing: str) -> None:
    Path(existing).write_text("mine")

    with raises("exists"):
        init(source)

    assert {path.name: path.read_text() for path in Path().iterdir()} == {existing: "mine"}


def test_does_not_start_a_script_that_lacks_comlad() -> None:
    Path("train.py").write_text("open('trained', 'w')")

    with raises("missing", "FILE"):
        init("train.py")

    assert not Path("trained").exists()


def test_shows_the_error_of_a_script() -> None:
    Path("train.py").write_text("import comlad\nraise ValueError('no data here')")

    with pytest.raises(ComladError, match="no data here"):
        init("train.py")

    assert not Path("experiment.toml").exists()


@pytest.mark.long
def test_a_run_takes_the_model_of_a_script_that_has_changed_since() -> None:
    Path("train.py").write_text(NUMPY_SCRIPT.replace("int(", "1 + int("))
    init("train.py", "3")
    Path("train.py").write_text(NUMPY_SCRIPT)

    run = comlad.run("experiment.toml", {"rounds": 2}, progress=False)

    assert not Path("initial.safetensors").exists()
    assert run.model.tolist() == [2, 2, 2]  # each of the user's two rounds adds 1


@pytest.mark.parametrize("file", ["train.py", "table.csv"])
def test_is_suggested_if_a_script_or_a_table_is_run_as_an_experiment(file: str) -> None:
    with pytest.raises(ComladError, match=f"comlad init {file}"):
        comlad.run(file)


@pytest.mark.parametrize(
    ("labels", "expected"), [(["Yes", "yes", "No", "no"], ["similar-labels"] * 2), (["a", "b"], [])]
)
def test_warns_about_labels_that_differ_only_in_case(
    labels: list[str], expected: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    table = pd.DataFrame({"size": np.linspace(0, 1, ROWS), "label": np.resize(labels, ROWS)})
    table.to_csv("table.csv", index=False)

    init("table.csv")

    assert codes(caplog) == expected
