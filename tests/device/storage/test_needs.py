"""A site's estimate covers the peaks that bench.large_models has measured."""

from pathlib import Path

import numpy as np
import pytest

import comlad
from comlad.experiment import read_experiment
from comlad_device.storage.needs import estimate_needs
from comlad_server.setup import prepare

PARAMETERS = 2**16


@pytest.mark.parametrize(
    ("preset", "overlap", "measured_models"),
    [
        ("robust-fine-tuning", False, 3.6),
        ("robust-fine-tuning", True, 6.5),
        ("fedavg", False, 5.5),
    ],
)
def test_memory_is_slightly_above_the_measured_peak(
    preset: str, overlap: bool, measured_models: float, tmp_path: Path
) -> None:
    initial = tmp_path / "initial.safetensors"
    comlad.save_initial({"weights": np.zeros(PARAMETERS, np.float32)}, initial)
    tables = {
        "rounds": 1,
        "preset": preset,
        "devices": {"count": 1, "overlap": overlap},
        "problem": {"kind": "script", "initial": str(initial)},
    }
    method = prepare(read_experiment(tables)).method

    needs = estimate_needs(method, devices=1, saves_states=True)

    assert measured_models <= needs.memory / (4 * PARAMETERS) <= 1.2 * measured_models
