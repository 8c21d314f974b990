"""Runs that train a neural network."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.cluster import PATIENCE_S
from support.parity import compare_engines
from support.paths import SCRIPTS

from comlad.experiment.toml_tables import read_experiment
from comlad_server.setup.prepare import prepare

pytestmark = [pytest.mark.integration, pytest.mark.torch]

NETS = SCRIPTS / "torch_nets.py"
TABLES: dict[str, Any] = {
    "name": "network",
    "rounds": 4,
    "devices": {"count": 5, "byzantine": 1, "deadline_s": PATIENCE_S},
    "problem": {"kind": "torch", "model": "mlp", "split": "dirichlet", "device": "cpu"},
    "coding": {"load": 2},
    "sampling": {"batch_size": 3},
    "estimator": {"kind": "momentum"},
    "compressor": {"kind": "random-sparsification", "keep": 0.3},
    "aggregator": {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]},
    "attack": {"kind": "alie", "z": 1.5},
    "step": {"kind": "adam", "learning_rate": 0.01},
    "evaluation": {"every": 3, "samples": 100},
}


@pytest.mark.parametrize(("model", "steps"), [("mlp", 1), (f"{NETS}:dropout", 2)])
def test_loopback_gives_the_results_of_the_simulation(
    model: str, steps: int, tmp_path: Path
) -> None:
    from safetensors.numpy import load_file

    tables = TABLES | {"problem": TABLES["problem"] | {"model": model}}
    tables |= {"local": {"steps": steps, "learning_rate": 0.01}}

    summary = compare_engines(prepare(read_experiment(tables)), tmp_path, 2)

    assert summary["accuracy"] is not None
    ours, theirs = (tmp_path / name / "model.safetensors" for name in ("networked", "simulated"))
    assert ours.read_bytes() == theirs.read_bytes()
    assert sum(array.size for array in load_file(ours).values()) == len(
        np.load(ours.with_name("model.npy"))
    )


def test_devices_compute_the_first_model_of_a_compressed_downlink(tmp_path: Path) -> None:
    prepared = prepare(read_experiment(TABLES | {"downlink": {"bits": 2}}))

    summary = compare_engines(prepared, tmp_path, 5)

    assert summary["bytes"]["down"]["payload"] < 4 * prepared.objective.dimension
