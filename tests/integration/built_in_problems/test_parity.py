"""A networked run and the in-process run of an experiment give the same model and the same bytes.

One test for each program starts real processes. The other tests run the server and the devices as
coroutines that connect over loopback, which is faster.
"""

import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.cluster import DIGITS, PATIENCE_S, SAFE_DEADLINE_S, SMALL, devices, read_rounds
from support.long_cases import long_values_except
from support.loopback import loopback_server
from support.parity import assert_same_run, compare_engines, run_simulated
from support.paths import SCRIPTS

from comlad.experiment.files import read_experiment_file
from comlad.experiment.toml_tables import read_experiment
from comlad_cli.engines.run import RunSettings, run_prepared
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun

pytestmark = [pytest.mark.central, pytest.mark.integration]


def prepared(tables: dict[str, Any]) -> PreparedRun:
    return prepare(read_experiment(tables))


def run_as_processes(experiment: PreparedRun, out: Path, per_process: int = 1) -> dict[str, Any]:
    return run_prepared(experiment, out, RunSettings("processes", per_process)).to_json()


FIGURE_6: dict[str, Any] = {
    "name": "figure-6",
    "rounds": 5,
    "devices": {"count": 100, "byzantine": 30, "deadline_s": PATIENCE_S},
    "problem": {"kind": "linear-regression", "dimension": 100, "heterogeneity": 0.3},
    "coding": {"kind": "cyclic", "load": 3},
    "compressor": {"kind": "random-sparsification", "keep": 30},
    "aggregator": {"kind": "trimmed-mean", "trim": 0.1, "before": [{"kind": "nnm"}]},
    "attack": {"kind": "sign-flip", "factor": -2.0},
    "step": {"learning_rate": 3e-7},
}
LAD: dict[str, Any] = FIGURE_6 | {
    "rounds": 6,
    "devices": {"count": 6, "byzantine": 2, "deadline_s": PATIENCE_S},
}
DM21: dict[str, Any] = {
    "name": "dm21",
    "rounds": 12,
    "devices": {"count": 6, "byzantine": 2, "deadline_s": PATIENCE_S},
    "problem": {"kind": "logistic-regression", "split": "dirichlet"},
    "coding": {"tasks": "fixed"},
    "sampling": {"batch_size": 1},
    "estimator": {"kind": "byz-vr-dm21"},
    "compressor": {"kind": "top-k", "keep": 0.1},
    "aggregator": {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]},
    "attack": {"kind": "alie", "z": 1.5},  # by the formula 0, the honest mean
    "step": {"learning_rate": 0.5},
}
REDRAWN = {"count": 6, "byzantine": 2, "redraw": True, "deadline_s": PATIENCE_S}
SPARSE = {"kind": "random-sparsification", "keep": 0.2}


@pytest.mark.parametrize(
    "tables",
    [
        LAD,
        # comlad-byzantine has to know in which rounds to attack, and the honest vectors.
        LAD | {"devices": REDRAWN, "attack": {"kind": "mimic"}, "sampling": {"batch_size": 2}},
    ],
    ids=["fixed Byzantine devices", "redrawn omniscient devices"],
)
@pytest.mark.long  # the quick case is in tests/deploy/test_fork_server.py
def test_processes_give_the_results_of_the_simulation(
    tables: dict[str, Any], tmp_path: Path
) -> None:
    experiment = prepared(tables)

    networked = run_as_processes(experiment, tmp_path / "networked", 4)
    simulated = run_simulated(experiment, tmp_path / "simulated", 4)

    assert_same_run(tmp_path / "networked", tmp_path / "simulated")
    assert (networked["engine"], simulated["engine"]) == ("processes", "inprocess")
    assert networked["faults"]["missing"] == networked["faults"]["rejected"] == 0


@pytest.mark.long
def test_a_hundred_devices_in_processes_give_the_results_of_the_simulation(tmp_path: Path) -> None:
    """Starting a process takes a second, so devices share them. A loopback test has 100 streams."""
    experiment = prepared(FIGURE_6)

    run_as_processes(experiment, tmp_path / "networked", per_process=35)
    run_simulated(experiment, tmp_path / "simulated", per_process=35)

    assert_same_run(tmp_path / "networked", tmp_path / "simulated")


@pytest.mark.long
def test_devices_make_the_same_local_steps_over_the_network(tmp_path: Path) -> None:
    changes: dict[str, Any] = {
        "sampling": {"batch_size": 5},
        "local": {"steps": 3, "learning_rate": 0.1},
        "estimator": {"kind": "momentum"},
        "compressor": SPARSE,
    }

    summary = compare_engines(prepared(DM21 | changes), tmp_path, 2)

    assert summary["rounds"] == 12


@pytest.mark.long
def test_the_model_does_not_depend_on_the_number_of_clients(tmp_path: Path) -> None:
    experiment = prepared(FIGURE_6 | {"rounds": 2})

    hundred = compare_engines(experiment, tmp_path / "hundred", 1)
    three = compare_engines(experiment, tmp_path / "three", 50)

    assert three["model_sha256"] == hundred["model_sha256"]
    assert sorted(len(stream["devices"]) for stream in three["streams"]) == [20, 30, 50]


SAMPLED = {"count": 9, "byzantine": 2, "per_round": 5, "deadline_s": PATIENCE_S}


CASES: dict[str, dict[str, Any]] = {
    "some devices in a round": LAD | {"devices": SAMPLED},
    "some devices with masks of their own": LAD
    | {
        "devices": SAMPLED,
        "compressor": {"kind": "random-sparsification", "keep": 0.2, "index": "seeded"},
        "downlink": {"permutation": "own", "delta": True},
    },
    "some devices with an estimator": DM21
    | {"devices": SAMPLED | {"redraw": True}, "attack": {"kind": "sign-flip"}},
    "some devices, attacked with knowledge of the others": LAD
    | {"devices": SAMPLED | {"redraw": True}, "attack": {"kind": "min-max"}},
    "some devices with rotating tasks and round-robin signs": LAD
    | {
        "devices": SAMPLED,
        "coding": {"load": 2, "tasks": "rotating"},
        "estimator": {"kind": "plain", "biased": True},
        "compressor": [
            {"kind": "round-robin", "keep": 0.3},
            {"kind": "chunk-quantization", "bits": 1},
        ],
        "step": {"kind": "adam", "learning_rate": 0.1, "beta1": 0.0},
        "downlink": {"bits": 1},
        "attack": {"kind": "ipm"},
    },
    "top-k and QSGD": LAD
    | {"compressor": [{"kind": "top-k", "keep": 0.2}, {"kind": "qsgd", "levels": 4}]},
    "redrawn Byzantine devices": LAD | {"devices": REDRAWN},
    "opt-alie, which knows the aggregator": LAD | {"attack": {"kind": "opt-alie"}},
    "min-max, which knows the honest vectors": LAD | {"attack": {"kind": "min-max"}},
    "mimic, which has a state, redrawn": LAD | {"attack": {"kind": "mimic"}, "devices": REDRAWN},
    "quantizer-range, which sends payloads": LAD
    | {"attack": {"kind": "quantizer-range"}, "compressor": {"kind": "stochastic-quantization"}},
    "byz-vr-dm21": DM21,
    "ipm with momentum and own subsets": LAD
    | {
        "attack": {"kind": "ipm"},
        "estimator": {"kind": "ef21-sgdm"},
        "compressor": {"kind": "top-k", "keep": 0.3},
        "downlink": {"permutation": "own"},
    },
    "the task of another device, whose data is not sent": LAD
    | {"attack": {"kind": "wrong-task", "choose": "next"}, "coding": {"tasks": "fixed", "load": 2}},
    "batches larger than some subsets": DM21
    | {"sampling": {"batch_size": 60}, "estimator": {"kind": "momentum"}, "compressor": SPARSE},
    "label-flip": DM21 | {"attack": {"kind": "label-flip"}},
    "mimic after its warm-up": DM21 | {"attack": {"kind": "mimic", "warmup": 3}},
    "ipm, redrawn": DM21 | {"attack": {"kind": "ipm"}, "devices": REDRAWN},
    "oppose, which predicts error feedback": DM21 | {"attack": {"kind": "oppose"}},
    "opt-ipm with error feedback, redrawn": DM21
    | {"attack": {"kind": "opt-ipm"}, "devices": REDRAWN},
    "alie on messages with seeded masks": LAD
    | {
        "attack": {"kind": "alie", "z": 1.5, "replaces": "message"},
        "compressor": SPARSE | {"index": "seeded"},
    },
    "byz-vr-marina": DM21
    | {"estimator": {"kind": "byz-vr-marina", "probability": 0.3}, "compressor": SPARSE},
    "byz-dasha-page with a seeded mask": DM21
    | {
        "estimator": {"kind": "byz-dasha-page", "probability": 0.3},
        "compressor": SPARSE | {"index": "seeded"},
    },
    "diana": DM21 | {"estimator": {"kind": "diana"}, "compressor": SPARSE},
    "worker momentum and Adam": DM21
    | {
        "estimator": {"kind": "momentum"},
        "compressor": SPARSE,
        "step": {"kind": "adam", "learning_rate": 0.01},
    },
    "rosdhb": DM21 | {"estimator": {"kind": "rosdhb"}, "compressor": SPARSE | {"index": "common"}},
    "byz-dm21 with a warm start": DM21 | {"estimator": {"kind": "byz-dm21", "start": "warm"}},
    "ef21-sgdm with random tasks": DM21
    | {"estimator": {"kind": "ef21-sgdm"}, "coding": {"load": 3}},
    "sampled gradients without a state": DM21
    | {"estimator": {"kind": "plain"}, "compressor": SPARSE, "coding": {"load": 2}},
}


@pytest.mark.parametrize(
    "tables",
    long_values_except(
        CASES, "some devices with masks of their own", "redrawn Byzantine devices", "byz-vr-dm21"
    ),
)
def test_loopback_gives_the_results_of_the_simulation(
    tables: dict[str, Any], tmp_path: Path
) -> None:
    biased = {"estimator": {"kind": "plain", "biased": True}} if "estimator" not in tables else {}

    summary = compare_engines(prepared(tables | biased), tmp_path, 2)

    assert summary["faults"]["missing"] == summary["faults"]["rejected"] == 0


@pytest.mark.long
@pytest.mark.parametrize("sampling", [{}, {"batch_size": 2}], ids=["full batches", "minibatches"])
@pytest.mark.parametrize(
    "coding", [{"kind": "draco-cyclic", "load": 5}, {"kind": "draco-repetition", "load": 6}]
)
def test_decoding_finds_the_byzantine_devices(
    coding: dict[str, Any], sampling: dict[str, Any], tmp_path: Path
) -> None:
    devices = {"count": 12, "byzantine": 2, "deadline_s": PATIENCE_S}
    tables = SMALL | {"devices": devices, "coding": coding, "attack": {"kind": "sign-flip"}}
    tables |= {"problem": {"kind": "least-squares", "samples": 96}, "sampling": sampling}

    summary = compare_engines(prepared(tables), tmp_path, 4)
    honest = tables | {"attack": {"kind": "sign-flip", "factor": 1.0}}
    run_simulated(prepared(honest), tmp_path / "honest")

    assert summary["decode_failed"] == 0
    for record in read_rounds(tmp_path / "networked"):
        assert record["suspects"] == summary["configured_byzantine"]
    model, expected = (np.load(tmp_path / out / "model.npy") for out in ("networked", "honest"))
    assert np.linalg.norm(model - expected) < 1e-9 * np.linalg.norm(expected)


@pytest.mark.long
@pytest.mark.parametrize("redraw", [False, True])
def test_crashed_devices_are_missing(redraw: bool, tmp_path: Path) -> None:
    devices = {"count": 7, "byzantine": 2, "redraw": redraw, "deadline_s": SAFE_DEADLINE_S}
    tables = SMALL | {
        # The last round must wait for its deadline, or an empty reply can arrive after the run.
        "rounds": 4 if redraw else 3,
        "devices": devices,
        "attack": {"kind": "crash", "since": 2},
        "aggregator": {"kind": "trimmed-mean", "trim": 0.2},
    }

    # With `redraw` a client has crashed devices and others.
    compare_engines(prepared(tables), tmp_path, 3 if redraw else 2)

    missing = [record["missing"] for record in read_rounds(tmp_path / "networked")]
    assert [len(devices) for devices in missing] == ([0, 0, 2, 2] if redraw else [0, 0, 2])


@pytest.mark.long
def test_comlad_byzantine_can_replace_the_message(tmp_path: Path) -> None:
    """The server's file has the default target, so only the command line selects the message."""
    tables = DM21 | {
        "devices": {"count": 4, "byzantine": [3], "deadline_s": PATIENCE_S},
        "estimator": {"kind": "ef14"},
        "aggregator": {"kind": "mean"},
        "attack": {"kind": "gaussian"},
    }
    options = ("--attack", "gaussian", "--set", "replaces=message")

    with (
        loopback_server(tables, tmp_path) as server,
        server.devices(range(3)),
        devices(server.address, 3, options=options, program="comlad_device.byzantine"),
    ):
        model = server.finish()["model_sha256"]

    for target in ("update", "message"):
        attack = {"attack": {"kind": "gaussian", "replaces": target}}
        simulated = run_simulated(prepared(tables | attack), tmp_path / target)
        assert (model == simulated["model_sha256"]) == (target == "message")


@pytest.mark.long
@pytest.mark.parametrize("kind", ["model-negation", "class-swap"])
def test_comlad_byzantine_follows_a_schedule(kind: str, tmp_path: Path) -> None:
    tables = DIGITS | {
        "rounds": 8,
        "devices": {"count": 4, "byzantine": [3], "deadline_s": PATIENCE_S},
        "coding": {"tasks": "redrawn"},
        "aggregator": {"kind": "mean"},
        "attack": {"kind": kind, "schedule": {"first": 2, "probability": 0.5}},
    }
    options = ("--attack", kind, "--set", "schedule.first=2", "--set", "schedule.probability=0.5")

    with (
        loopback_server(tables, tmp_path) as server,
        server.devices(range(3)),
        devices(server.address, 3, options=options, program="comlad_device.byzantine"),
    ):
        model = server.finish()["model_sha256"]

    assert model == run_simulated(prepared(tables), tmp_path / "simulated")["model_sha256"]


@pytest.mark.long
def test_the_experiment_file_of_a_run_repeats_it(tmp_path: Path) -> None:
    first = prepared(DIGITS | {"seed": 7, "rounds": 8})
    run_simulated(first, tmp_path / "first")

    second = prepare(read_experiment_file(tmp_path / "first" / "experiment.toml"))
    run_simulated(second, tmp_path / "second")

    assert_same_run(tmp_path / "first", tmp_path / "second")


@pytest.mark.long
def test_an_attack_program_needs_only_the_proto_files(tmp_path: Path) -> None:
    stranger = SCRIPTS / "stranger.py"
    tables = {
        "name": "stranger",
        "rounds": 10,
        "devices": {"count": 3, "byzantine": 1},
        "problem": {"kind": "linear-regression", "dimension": 30},
        "aggregator": {"kind": "mean"},
        "attack": {"command": [sys.executable, str(stranger)]},
        "step": {"learning_rate": 1e-6},
    }

    summary = run_as_processes(prepared(tables), tmp_path, 2)

    assert summary["faults"]["rejected"] == summary["faults"]["missing"] == 0
    assert summary["loss"]["final"] > 1e60
