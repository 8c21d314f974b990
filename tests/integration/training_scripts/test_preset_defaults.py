"""The presets converge untuned if a training script nearly reaches the optimum in every round."""

import sys
from pathlib import Path

import numpy as np
import pytest

import comlad

pytestmark = [pytest.mark.integration, pytest.mark.long]

SCRIPT = """
import numpy as np

import comlad

model = {"w": np.zeros(100, np.float32)}
with comlad.join(model) as run:
    rng = np.random.default_rng(run.device)
    x = rng.normal(size=(1000, 100))
    y = x @ np.full(100, 0.1) + 0.1 * rng.normal(size=1000)
    for round in run:
        for batch in np.split(rng.permutation(1000), 50):
            model["w"] -= 0.001 * x[batch].T @ (x[batch] @ model["w"] - y[batch])
        round.send(samples=1000)
"""


@pytest.mark.parametrize("preset", ["robust-fine-tuning", "sparseloco"])
def test_fits_a_linear_regression(preset: str, tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    initial = tmp_path / "initial.safetensors"
    comlad.save_initial({"w": np.zeros(100, np.float32)}, initial)
    experiment = {
        "rounds": 100,
        "preset": preset,
        "devices": {"count": 4, "tolerate": 1, "command": [sys.executable, str(script)]},
        "problem": {"kind": "script", "initial": str(initial)},
    }

    finished = comlad.run(experiment, progress=False)

    squared_error = np.sum((finished.model - 0.1) ** 2)  # 1 for the initial model
    assert squared_error < 0.01
