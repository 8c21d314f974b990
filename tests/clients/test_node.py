"""The JavaScript device of examples/node-device, in a run with Python devices."""

import os
import shutil
import subprocess
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from cluster import PATIENCE_S, devices, serving, summary_in
from document_text import code_blocks, read_page
from example_copies import copy_examples, run_script
from parity import run_simulated

from comlad.experiment import prepare, read_experiment, read_experiment_file

pytestmark = [
    pytest.mark.long,  # installs packages from the network
    pytest.mark.skipif(not shutil.which("node"), reason="Node.js is not installed"),
    pytest.mark.skipif(not shutil.which("npm"), reason="npm is not installed"),
]

RUN: dict[str, Any] = {
    "name": "node",
    "rounds": 3,
    "devices": {"count": 5, "deadline_s": PATIENCE_S},
    "coding": {"kind": "cyclic", "load": 3},
}
TOP = {"kind": "top-k", "keep": 3, "dtype": "float64"}
MASKED: dict[str, Any] = {"kind": "random-sparsification", "keep": 0.7, "dtype": "float64"}
LINEAR: dict[str, Any] = RUN | {
    "problem": {"kind": "linear-regression", "dimension": 20},
    "step": {"learning_rate": 1e-5},
}
EXPERIMENTS: dict[str, dict[str, Any]] = {
    "linear regression": LINEAR | {"downlink": {"permutation": "own", "dtype": "float32"}},
    "a model in chunks": LINEAR
    | {
        "problem": {"kind": "linear-regression", "dimension": 20_000},
        "step": {"learning_rate": 1e-8},
    },
    "rotating tasks": LINEAR | {"coding": {"load": 2, "tasks": "rotating"}},
    "indices": LINEAR | {"compressor": TOP, "estimator": {"kind": "plain", "biased": True}},
    "own masks": LINEAR | {"compressor": MASKED | {"index": "seeded"}},
    "linear regression on some subsets": LINEAR | {"coding": {"load": 2, "tasks": "fixed"}},
    "softmax regression on some subsets": RUN
    | {
        "problem": {"kind": "softmax-regression"},
        "coding": {"load": 2, "tasks": "fixed"},
        "step": {"learning_rate": 0.5},
    },
    "a table for each column": RUN
    | {
        "problem": {"kind": "softmax-regression", "standardize": True},
        "step": {"learning_rate": 0.5},
    },
    "local steps": RUN
    | {
        "problem": {"kind": "softmax-regression"},
        "coding": {"load": 2, "tasks": "fixed"},
        "local": {"steps": 3},
        "step": {"learning_rate": 0.5},
    },
    "some devices in each round": LINEAR
    | {"devices": {"count": 5, "per_round": 3, "deadline_s": PATIENCE_S}},
    "softmax regression": RUN
    | {
        "problem": {"kind": "softmax-regression"},
        "compressor": MASKED | {"index": "common"},
        "step": {"learning_rate": 0.5},
    },
}


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The device's program with its packages installed."""
    directory = copy_examples(tmp_path_factory.mktemp("clone")) / "node-device"
    npm = ["npm", "install", "--no-audit", "--no-fund", "--no-package-lock", "--ignore-scripts"]
    done = subprocess.run(npm, cwd=directory, capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.skip(f"npm install failed: {done.stderr.strip()[:200]}")
    return directory / "device.js"


def run_honestly(program: Path, address: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        ["node", program, "--factor=1"],
        env=os.environ | {"COMLAD_SERVER": address, "COMLAD_DEVICE": "4,3"},
        capture_output=True,
        text=True,
        check=False,
        timeout=PATIENCE_S,
    )


def test_attacks_like_the_built_in_sign_flip(program: Path, tmp_path: Path) -> None:
    (script,) = code_blocks(read_page("docs/guides/other-languages.md"), "sh")
    out = program.parent / "out"
    file = program.with_name("experiment.toml")

    run_script(script, program.parents[2])

    built_in = read_experiment_file(file, ["attack={kind='sign-flip',factor=-10}"])
    run_simulated(prepare(built_in), tmp_path)
    model = np.load(out / "node" / "model.npy")
    expected = np.load(tmp_path / "model.npy")
    np.testing.assert_allclose(model, expected, rtol=0, atol=1e-12)
    assert summary_in(out / "node")["accuracy"] > 0.9
    assert summary_in(out / "mean")["accuracy"] < 0.2


@pytest.mark.parametrize("experiment", EXPERIMENTS.values(), ids=EXPERIMENTS)
def test_leads_to_the_same_model(program: Path, tmp_path: Path, experiment: dict[str, Any]) -> None:
    with serving(experiment, tmp_path) as server, devices(server.address, "0-2"):
        done = run_honestly(program, server.address)
        assert done.returncode == 0, done.stderr
        server.finish()

    run_simulated(prepare(read_experiment(experiment)), tmp_path / "python")
    expected = np.load(tmp_path / "python" / "model.npy")
    assert np.abs(expected).max() > 1e-3
    np.testing.assert_allclose(np.load(server.out / "model.npy"), expected, rtol=0, atol=1e-12)


def test_refuses_what_it_does_not_support(program: Path, tmp_path: Path) -> None:
    experiment = LINEAR | {"estimator": {"kind": "ef21"}, "compressor": TOP | {"dtype": "float16"}}

    with serving(experiment, tmp_path) as server:
        done = run_honestly(program, server.address)

    assert done.returncode == 1
    reason = "estimator ef21, dtype float16"
    assert done.stderr == f"device.js: not supported: {reason}\n"


@pytest.mark.parametrize(
    ("tables", "reason"),
    [
        ({"problem": {"kind": "softmax-regression", "class_weights": "balanced"}}, "class weights"),
        ({"local": {"optimizer": {"kind": "sgd", "learning_rate": 0.1}}}, "a local optimizer"),
        ({"privacy": {"epsilon": 8}, "coding": {"load": 1}}, "differential privacy"),
    ],
)
def test_refuses_features_that_change_the_update(
    program: Path, tmp_path: Path, tables: dict[str, Any], reason: str
) -> None:
    experiment = RUN | {"problem": {"kind": "softmax-regression"}, "step": {"learning_rate": 0.5}}
    options = ["--simulate-privacy"] if "privacy" in tables else []

    with serving(experiment | tables, tmp_path, *options) as server:
        done = run_honestly(program, server.address)

    assert done.returncode == 1
    assert reason in done.stderr
