"""Problems on tabular samples: the example of a custom problem, and scales from the test set."""

from pathlib import Path
from typing import Any

from support.example_copies import EXAMPLES
from support.parity import compare_engines, run_simulated

from comlad.experiment import read_experiment
from comlad_server.setup import PreparedRun, prepare, with_device_data


def prepared(problem: dict[str, Any]) -> PreparedRun:
    tables = {"rounds": 4, "devices": {"count": 2}, "step": {"learning_rate": 0.5}}
    return prepare(read_experiment(tables | {"problem": problem}))


def write_samples(file: Path) -> None:
    rows = "".join(f"{30 + i * 7 % 10},{i / 8},{i % 2}\n" for i in range(10))
    file.write_text(f"age,dose,label\n{rows}")


def test_the_custom_problem_of_the_examples_trains(tmp_path: Path) -> None:
    file = tmp_path / "samples.csv"
    write_samples(file)
    kind = f"{EXAMPLES}/plugins/center.py:Center"
    run = prepared({"kind": kind, "data": str(file), "standardize": False})

    loss = run_simulated(run, tmp_path / "out")["loss"]

    # Each round halves the distance to the mean, and so quarters the loss apart from the variance.
    assert loss["final"] < 0.05 * loss["initial"]


def test_devices_get_the_scales_of_the_test_set(tmp_path: Path) -> None:
    for name in ("0", "1", "test"):
        write_samples(tmp_path / f"{name}.csv")
    problem = {"kind": "softmax-regression", "data": "devices", "standardize": "test"}
    run = prepared(problem | {"test": str(tmp_path / "test.csv")})

    compare_engines(with_device_data(run, f"{tmp_path}/{{device}}.csv"), tmp_path, 2)
