"""[local] budget_s with real devices, whose step counts depend on the wall clock."""

from pathlib import Path
from typing import Any

import pytest
from support.cluster import PATIENCE_S, read_rounds
from support.loopback import run_on_loopback
from support.overrides import with_assignments
from support.parity import compare_engines, is_replayed, run_simulated

from comlad.experiment.toml_tables import read_experiment
from comlad_cli.engines.run import RunSettings, run_prepared
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun

pytestmark = pytest.mark.integration

TABLES: dict[str, Any] = {
    "rounds": 4,
    "preset": "robust-fine-tuning",
    "devices": {"count": 5, "deadline_s": PATIENCE_S},
    "problem": {"kind": "softmax-regression", "data": "digits"},
    "local": {"steps": 5, "optimizer": {"kind": "sgd", "learning_rate": 0.1, "warmup": 8}},
}


def experiment(*assignments: str) -> PreparedRun:
    return prepare(read_experiment(with_assignments(TABLES, assignments)))


def test_a_budget_that_never_binds_changes_neither_model_nor_bytes(tmp_path: Path) -> None:
    generous = compare_engines(experiment("local.budget_s=1e6"), tmp_path, 2)

    plain = run_simulated(experiment(), tmp_path / "plain", 2)

    assert generous["model_sha256"] == plain["model_sha256"]
    assert generous["devices"]["up"]["message"] == plain["devices"]["up"]["message"]


@pytest.mark.long
@pytest.mark.parametrize(
    "settings",
    [
        ["audit={per_round=5, closing=0}", "preset=diloco", "local.optimizer.stateless=true"],
        ["devices.byzantine=[1]", 'attack.kind="ipm"'],
        ["devices.byzantine=1", "devices.redraw=true", 'attack.kind="ipm"'],
    ],
    ids=["audited", "omniscient", "redrawn-omniscient"],
)
def test_both_engines_agree_if_one_step_exceeds_the_budget(
    settings: list[str], tmp_path: Path
) -> None:
    settings = [*settings, "local.budget_s=1e-9"]

    real = run_on_loopback(experiment(*settings), tmp_path / "real", 2)

    simulated = run_simulated(experiment(*settings, "network.compute_s=0.01"), tmp_path / "sim", 2)
    assert real["claimed"] == {str(i): {"cut_short": 4, "mean_steps": 1} for i in range(5)}
    assert real["model_sha256"] == simulated["model_sha256"]
    assert real["bytes"]["up"]["message"] == simulated["bytes"]["up"]["message"]
    assert not real.get("audit", {}).get("caught")
    assert is_replayed(tmp_path / "real")


@pytest.mark.long
def test_a_slow_process_takes_fewer_steps_and_the_run_can_be_replayed(tmp_path: Path) -> None:
    prepared = experiment("local.budget_s=0.25", "network.compute_s=[0, 0, 0, 0, 0.1]")

    summary = run_prepared(prepared, tmp_path, RunSettings("processes")).to_json()

    assert summary["accepted"] == 20
    assert all(line["claimed"]["steps"]["4"] <= 2 for line in read_rounds(tmp_path))
    assert is_replayed(tmp_path)
