"""Models that are larger than a message travel in chunks."""

from pathlib import Path
from typing import Any

import pytest
from support.cluster import PATIENCE_S
from support.parity import compare_engines
from support.simulated_rounds import simulate

from benchmarks.harness import run
from comlad.experiment.toml_tables import read_experiment
from comlad_server.records.round_record import model_sha256
from comlad_server.setup.prepare import prepare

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


@pytest.mark.long
def test_both_engines_give_the_same_model_and_bytes(tmp_path: Path) -> None:
    # Groups of two devices and of one.
    summary = compare_engines(prepare(read_experiment(EXPERIMENT)), tmp_path, per_process=2)

    assert summary["loss"]["final"] < summary["loss"]["initial"]
    assert summary["faults"]["missing"] == summary["faults"]["rejected"] == 0
    # Chunks add a thousandth at most.
    for layers in summary["bytes"].values():
        assert layers["payload"] < layers["message"] < 1.001 * layers["payload"]


@pytest.mark.long
@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"compressor": {"kind": "qsgd", "levels": 4}},
        {"aggregator": {"kind": "geometric-median"}},
    ],
    ids=["as received", "decoded", "as a matrix"],
)
def test_replies_in_files_give_the_same_model(changes: dict[str, Any], tmp_path: Path) -> None:
    *_, (state, _) = simulate(prepare(read_experiment(EXPERIMENT | changes)))

    summary = run(EXPERIMENT | changes, 3, options=("--spool", str(tmp_path)))

    assert summary["model_sha256"] == model_sha256(state.model)
