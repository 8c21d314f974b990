"""A `GradScaler` recovers from an overflow only if failed rounds do not undo its scale."""

import sys
from pathlib import Path

import numpy as np
import pytest
from support.cluster import run_comlad, write_experiment_file
from support.paths import SCRIPTS

import comlad

pytestmark = [pytest.mark.integration, pytest.mark.torch]

SCRIPT = SCRIPTS / "scaler_script.py"


def run_script(directory: Path, *words: str) -> float:
    """Return the weight after seven rounds."""
    initial = directory / "initial.safetensors"
    comlad.save_initial({"weight": np.zeros((1, 1), np.float32)}, initial)
    tables = {
        "name": "scaler",
        "rounds": 7,
        "preset": "fedavg",
        "devices": {"count": 1, "command": [sys.executable, str(SCRIPT), *words]},
        "problem": {"kind": "script", "initial": str(initial), "weights": "equal"},
    }
    run_comlad("run", write_experiment_file(directory, tables), "--out", directory / "out")
    return float(np.load(directory / "out" / "model.npy").item())


def test_a_grad_scaler_in_the_state_overflows_in_every_round(tmp_path: Path) -> None:
    weight = run_script(tmp_path)

    assert weight == 0


def test_a_grad_scaler_in_never_undo_recovers(tmp_path: Path) -> None:
    weight = run_script(tmp_path, "never-undo")

    # Five rounds overflow, and each of the other two takes a step of 1.
    assert weight == pytest.approx(-2)
