"""Models that are larger than a message travel in chunks."""

from pathlib import Path
from typing import Any

import pytest
from cluster import PATIENCE_S
from parity import compare_engines

from comlad.experiment import prepare, read_experiment

pytestmark = pytest.mark.integration

EXPERIMENT: dict[str, Any] = {
    "name": "large",
    "rounds": 2,
    "devices": {"count": 3, "deadline_s": PATIENCE_S},
    "problem": {"kind": "quadratic", "dimension": 600_000},
    "compressor": {"kind": "identity"},
    "aggregator": {"kind": "trimmed-mean", "trim": 1},
    "step": {"learning_rate": 0.2},
}


def test_both_engines_give_the_same_model_and_bytes(tmp_path: Path) -> None:
    # Groups of two devices and of one.
    summary = compare_engines(prepare(read_experiment(EXPERIMENT)), tmp_path, per_process=2)

    assert summary["loss"]["final"] < summary["loss"]["initial"]
    assert summary["faults"]["missing"] == summary["faults"]["rejected"] == 0
    # Chunks add a thousandth at most.
    for layers in summary["bytes"].values():
        assert layers["payload"] < layers["message"] < 1.001 * layers["payload"]
