"""Custom components: from an installed package, and from a file of the experiment."""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from support.cluster import run_comlad, run_summary, summary_in, write_experiment_file
from support.example_copies import EXAMPLES
from support.paths import TESTS

from comlad.config.toml import read_toml

pytestmark = [pytest.mark.central, pytest.mark.integration, pytest.mark.long]

PLUGIN = TESTS / "support/plugin"
EXPERIMENT: dict[str, Any] = {
    "name": "plugin",
    "rounds": 10,
    "devices": {"count": 5, "byzantine": 2},
    "problem": {"kind": "linear-regression", "dimension": 10},
    "aggregator": {"kind": "sample-median"},
    "attack": {"kind": "sample-ascent", "factor": 50.0},
    "step": {"learning_rate": 1e-5},
}
# One component of every family. The paths are relative to the experiment file.
FROM_A_FILE: dict[str, Any] = {
    "name": "files",
    "rounds": 5,
    "devices": {"count": 5, "byzantine": 2},
    "problem": {
        "kind": "./code/my_parts.py:MyProblem",
        "data": "./code/my_data.py:ones",
        "scale": "./code/my_data.py:half",
    },
    "coding": {"kind": "./code/my_parts.py:MyCoding", "load": 2},
    "estimator": {"kind": "./code/my_parts.py:MyEstimator", "biased": True},
    "compressor": [
        {"kind": "./code/my_parts.py:MySparsifier", "keep": 5},
        {"kind": "./code/int8.py:Int8"},
    ],
    "aggregator": {
        "kind": "./code/my_parts.py:MyMedian",
        "scale": 0.5,
        "before": [{"kind": "./code/my_parts.py:MyMixing"}],
    },
    "attack": {"kind": "./code/my_parts.py:Mirror"},
    "step": {"kind": "./code/my_parts.py:MyStep", "learning_rate": 1e-5},
}


@pytest.fixture(scope="module")
def environment(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """An environment in which the package is installed."""
    target = tmp_path_factory.mktemp("site")
    subprocess.run(
        [
            *(sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--no-index"),
            *("--no-build-isolation", "--target", str(target), str(PLUGIN)),
        ],
        check=True,
        env={**os.environ, "PIP_ROOT_USER_ACTION": "ignore"},
    )
    path = f"{target}{os.pathsep}{os.environ.get('PYTHONPATH', '')}"
    return {**os.environ, "PYTHONPATH": path}


def test_both_engines_run_components_of_another_package(
    environment: dict[str, str], tmp_path: Path
) -> None:
    file = write_experiment_file(tmp_path, EXPERIMENT)
    models = set()

    for engine in ("processes", "inprocess"):
        options = ("--engine", engine, "--per-process", 4, "--out", tmp_path / engine)
        done = run_comlad("run", file, *options, env=environment)
        assert done.returncode == 0, done.stderr
        models.add(summary_in(tmp_path / engine)["model_sha256"])

    assert len(models) == 1


def test_list_shows_the_package_of_a_component(environment: dict[str, str]) -> None:
    listed = run_comlad("list", env=environment).stdout
    details = run_comlad("list", "sample-ascent", env=environment).stdout

    assert "sample-median [comlad_sample]" in " ".join(listed.split())
    assert "comlad_sample" in details
    assert "factor = 100.0" in details


def test_both_engines_run_components_from_a_file(tmp_path: Path) -> None:
    shutil.copytree(PLUGIN / "files", tmp_path / "code")
    shutil.copy(EXAMPLES / "plugins" / "int8.py", tmp_path / "code")
    file = write_experiment_file(tmp_path, FROM_A_FILE)

    networked = run_summary(file, tmp_path / "a", "--per-process", 3)
    again = run_summary(tmp_path / "a" / "experiment.toml", tmp_path / "b", "--engine", "inprocess")

    assert again["model_sha256"] == networked["model_sha256"]
    assert networked["bytes"]["up"]["payload"] == again["bytes"]["up"]["payload"]
    kind = read_toml(tmp_path / "b" / "experiment.toml")["attack"]["kind"]
    assert kind == "../code/my_parts.py:Mirror"
