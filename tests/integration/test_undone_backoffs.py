"""Scripts that skip round after round, with and without the undo as the cause."""

import sys
from pathlib import Path

import numpy as np
import pytest
from support.cluster import run_comlad, write_experiment_file

import comlad

pytestmark = [pytest.mark.integration, pytest.mark.torch]

SCRIPT = Path(__file__).parents[1] / "scripts" / "scaler_script.py"


def run_script(directory: Path, *words: str) -> tuple[float, str]:
    """Return the weight after seven rounds, and the output of `comlad run`."""
    initial = directory / "initial.safetensors"
    comlad.save_initial({"weight": np.zeros((1, 1), np.float32)}, initial)
    tables = {
        "name": "scaler",
        "rounds": 7,
        "preset": "fedavg",
        "devices": {"count": 1, "command": [sys.executable, str(SCRIPT), *words]},
        "problem": {"kind": "script", "initial": str(initial), "weights": "equal"},
    }
    done = run_comlad("run", write_experiment_file(directory, tables), "--out", directory / "out")
    return np.load(directory / "out" / "model.npy").item(), done.stderr


def test_names_a_rewound_grad_scaler_once(tmp_path: Path) -> None:
    weight, output = run_script(tmp_path)

    assert weight == 0
    assert output.count("state['scaler']['scale'] to 64, but undoing the round has reset it") == 1
    assert "never_undo=" in output


def test_a_grad_scaler_in_never_undo_recovers(tmp_path: Path) -> None:
    weight, output = run_script(tmp_path, "never-undo")

    # Five rounds overflow, and each of the other two takes a step of 1.
    assert weight == pytest.approx(-2)
    assert "never_undo" not in output


def test_does_not_blame_the_undo_for_deliberate_skips(tmp_path: Path) -> None:
    weight, output = run_script(tmp_path, "unwilling")

    assert weight == 0
    assert "never_undo" not in output
