"""Problems on tabular samples: the example of a custom problem."""

from pathlib import Path
from typing import Any

import pytest
from support.cluster import SMALL, run_summary, write_experiment_file
from support.example_copies import EXAMPLES
from support.parity import run_simulated

from comlad.experiment.toml_tables import read_experiment
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun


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


WITH_WORKERS = """
import multiprocessing, time
import numpy as np

def sample(seed):
    return np.random.default_rng(seed).normal(size=3)

def samples():
    rows = []
    for method in ("fork", "spawn"):
        with multiprocessing.get_context(method).Pool(1) as pool:
            rows += pool.map(sample, range(4))
    # As a pool does with a busy worker. The signal must end it, and not its parent.
    worker = multiprocessing.get_context("fork").Process(target=time.sleep, args=(1000,))
    worker.start()
    worker.terminate()
    worker.join()
    return np.array(rows), np.arange(8) % 2
"""


@pytest.mark.integration
@pytest.mark.long
def test_a_data_function_can_start_workers(tmp_path: Path) -> None:
    (tmp_path / "with_workers.py").write_text(WITH_WORKERS)
    data = f"{tmp_path}/with_workers.py:samples"
    problem = {"kind": "softmax-regression", "data": data}
    file = write_experiment_file(tmp_path, SMALL | {"devices": {"count": 1}, "problem": problem})

    assert run_summary(file, tmp_path / "out")["rounds"] == 10
