"""A fault that a script has in every round is logged once, with the hint that fits it."""

import sys
from pathlib import Path

import numpy as np
import pytest
from support.cluster import run_comlad, summary_in, write_experiment_file

import comlad

pytestmark = pytest.mark.integration

ROUNDS = 4
# Device 0 adds 1 in each round, and has a NaN metric. Each other device has a different fault.
SCRIPT = """
import comlad, numpy as np
model = {"w": np.zeros(1)}
def evaluate(model):
    return {"weight": model["w"][0], "auc": np.nan if run.device == 0 else 0.9}
with comlad.join(model, evaluate=evaluate) as run:
    for round in run:
        model["w"] += [1, 0, 0, np.nan, 0][run.device]
        if run.device == 4:
            round.skip(f"batch {round.number} is unreadable")
        else:
            round.send(samples=0 if run.device == 1 else 10)
"""


@pytest.mark.parametrize(
    ("engine", "weights"),
    [("inprocess", "equal"), pytest.param("processes", "samples", marks=pytest.mark.long)],
)
def test_logs_each_fault_once(engine: str, weights: str, tmp_path: Path) -> None:
    comlad.save_initial({"w": np.zeros(1)}, tmp_path / "initial.safetensors")
    tables = {
        "name": "scripts",
        "rounds": ROUNDS,
        "preset": "fedavg",
        "devices": {"count": 5, "command": [sys.executable, "-c", SCRIPT], "deadline_s": 1000.0},
        "problem": {"kind": "script", "initial": "initial.safetensors", "weights": weights},
    }
    file = write_experiment_file(tmp_path, tables)

    done = run_comlad("run", file, "--engine", engine, "--out", tmp_path / "out")

    assert done.returncode == 0, done.stderr
    lines = sorted(line for line in done.stderr.splitlines() if line.startswith("comlad: device"))
    nan_metric, no_samples, unchanged, nan_update, skipped = lines
    assert "the metric 'auc' is nan" in nan_metric
    assert "samples is 0; check how the script loads" in no_samples
    assert "check that this device has training data" in unchanged
    assert "tensor 'w' contains NaN" in nan_update
    assert "batch 0 is unreadable" in skipped
    # Only devices 0 and 2 send updates, of 1 and 0. Device 1 would lower their mean to a third.
    assert np.load(tmp_path / "out/model.npy").item() == ROUNDS / 2
    # The NaN costs device 0 none of its other metrics.
    reporters = summary_in(tmp_path / "out")["sites"]["reporters"]
    assert reporters == {"auc": [1, 2, 3, 4], "weight": [0, 1, 2, 3, 4]}
