"""Byz-DM21 on top of the devices' optimizers, over gRPC: parity and restarts."""

from pathlib import Path
from typing import Any

import pytest
from support.cluster import PATIENCE_S, devices, read_rounds, wait_until
from support.loopback import loopback_server
from support.overrides import with_assignments
from support.parity import compare_engines, replay, run_simulated

from comlad.experiment.toml_tables import read_experiment
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun

pytestmark = pytest.mark.integration

SGD = {"kind": "sgd", "learning_rate": 0.1, "momentum": 0.5}
ADAMW = {"kind": "adamw", "learning_rate": 0.01}
QUICK = [pytest.param(SGD, id="sgd"), pytest.param(ADAMW, id="adamw", marks=pytest.mark.torch)]
# A device process needs seconds to import PyTorch.
SLOW = [QUICK[0], pytest.param(ADAMW, id="adamw", marks=[pytest.mark.torch, pytest.mark.long])]


def tables(optimizer: dict[str, Any], *assignments: str) -> dict[str, Any]:
    """Five devices, of which device 4 attacks. Every round waits for all of them."""
    experiment = {
        "name": "dm21",
        "rounds": 20,
        "devices": {"count": 5, "byzantine": [4], "quorum": 5, "deadline_s": PATIENCE_S},
        "problem": {"kind": "softmax-regression", "data": "wine"},
        "coding": {"tasks": "fixed"},
        "sampling": {"batch_size": 4},
        "local": {"steps": 2, "optimizer": optimizer},
        "estimator": {"kind": "byz-dm21", "eta": 0.5},
        "compressor": {"kind": "top-k", "keep": 0.3},
        "aggregator": {"kind": "trimmed-mean"},
        "attack": {"kind": "sign-flip"},
        "step": {"learning_rate": 1.0},
    }
    return with_assignments(experiment, assignments)


def without_attack(optimizer: dict[str, Any]) -> dict[str, Any]:
    """An experiment with only honest devices that runs until the test stops it."""
    endless = tables(optimizer, "rounds=1000000", "devices.byzantine=0", "devices.tolerate=1")
    del endless["attack"]
    return endless


def prepared(experiment: dict[str, Any]) -> PreparedRun:
    return prepare(read_experiment(experiment))


def has_learned(summary: dict[str, Any]) -> bool:
    return bool(summary["loss"]["final"] < summary["loss"]["initial"] / 2)


@pytest.mark.long
@pytest.mark.parametrize("optimizer", QUICK)
def test_learns_the_model_of_the_simulation(optimizer: dict[str, Any], tmp_path: Path) -> None:
    summary = compare_engines(prepared(tables(optimizer)), tmp_path, 2)

    assert has_learned(summary)
    assert summary["accuracy"] > 0.85
    assert not summary["faults"]["by_device"]


@pytest.mark.parametrize("optimizer", SLOW)
@pytest.mark.long
def test_a_killed_device_continues_from_its_state_directory(
    optimizer: dict[str, Any], tmp_path: Path
) -> None:
    endless = without_attack(optimizer)

    with loopback_server(endless, tmp_path) as server, server.devices([0, 1, 2, 4]):
        for restarts in (1, 2):  # the process is killed at the end of its block
            with devices(server.address, 3, options=("--state", tmp_path / "state")):
                server.wait_for_rounds(10)
            wait_until(lambda: server.count("gone") == restarts, "its exit")  # noqa: B023
        summary = server.stop()

    undisturbed = run_simulated(prepared(endless | {"rounds": summary["rounds"]}), tmp_path / "a")
    assert summary["model_sha256"] == undisturbed["model_sha256"]
    assert server.count("lost_state") == server.count("recovered") == 0
    assert not summary["faults"]["by_device"]


@pytest.mark.long
@pytest.mark.parametrize("optimizer", QUICK)
def test_a_device_that_lost_its_state_keeps_training(
    optimizer: dict[str, Any], tmp_path: Path
) -> None:
    endless = without_attack(optimizer)

    with loopback_server(endless, tmp_path) as server, server.devices([0, 1, 2, 4]):
        for restarts in (1, 2):  # a client in this process keeps its state only in memory
            with server.devices([3]):
                server.wait_for_rounds(15)
            wait_until(lambda: server.count("gone") == restarts, "its exit")  # noqa: B023
        summary = server.stop()

    assert summary["lost_states"] == {"3": 1}
    assert [line["recovered"] for line in read_rounds(server.out) if "recovered" in line] == [[3]]
    assert not summary["faults"]["by_device"]
    assert has_learned(summary)
    assert summary["model_sha256"] == replay(endless, server.out, summary["rounds"])
