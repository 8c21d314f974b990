"""Scripts in numpy: SCAFFOLD and statistics, which have exact results, and coded shards."""

import runpy
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file
from support.cluster import run_comlad, summary_in
from support.example_copies import project_folders

pytestmark = pytest.mark.integration


def enter_example(name: str, directory: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """Copy an example, and return the definitions of its script."""
    shutil.copytree(project_folders()[name], directory, dirs_exist_ok=True)
    monkeypatch.chdir(directory)
    return runpy.run_path("train.py")


def run(*options: str) -> dict[str, Any]:
    done = run_comlad("run", "experiment.toml", "--out=out", "--engine=inprocess", *options)
    assert done.returncode == 0, done.stderr
    assert [line for line in done.stderr.splitlines() if "warning" in line.lower()] == []
    return dict(load_file("out/model.safetensors"))


@pytest.mark.long
def test_scaffold_reaches_the_optimum_despite_absent_devices_and_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = enter_example("scaffold", tmp_path, monkeypatch)
    features, labels = zip(*map(script["load_data"], range(script["SITES"])), strict=True)
    optimum = np.linalg.lstsq(np.vstack(features), np.hstack(labels), rcond=None)[0]

    run("--set=devices.per_round=3", "--set=rounds=10")
    model = run("--set=devices.per_round=3", "--set=rounds=150", "--resume")

    assert summary_in(Path("out"))["resumed"]
    np.testing.assert_allclose(model["weights"], optimum, atol=1e-9)


@pytest.mark.long
def test_statistics_equal_those_of_the_pooled_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = enter_example("statistics", tmp_path, monkeypatch)
    pooled = np.vstack([script["load_data"](site) for site in range(3)])
    counts, _ = np.histogram(pooled[:, 0], script["AGE_BINS"])

    statistics = run()

    np.testing.assert_allclose(statistics["mean"], pooled.mean(axis=0))
    np.testing.assert_allclose(statistics["variance"], pooled.var(axis=0))
    np.testing.assert_allclose(statistics["age_histogram"], counts / len(pooled), atol=1e-15)


@pytest.mark.long
@pytest.mark.parametrize("name", ["scaffold", "statistics"])
def test_an_example_that_needs_the_global_model_refuses_overlap(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = enter_example(name, tmp_path, monkeypatch)
    options = ["--set=devices.overlap=true", "--set=devices.count=1", "--set=devices.quorum=1"]

    done = run_comlad("run", "experiment.toml", "--engine=inprocess", *options)

    assert done.returncode == 1
    assert script["NEEDS_GLOBAL_MODEL"] in done.stderr


@pytest.mark.long
def test_the_shards_train_with_the_low_bandwidth_preset(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = enter_example("shards", tmp_path, monkeypatch)
    subprocess.run([sys.executable, "write_shards.py"], check=True)
    options = ["--set=preset=low-bandwidth", "--set=coding={}", "--set=aggregator={}"]

    checked = run_comlad("check", "--experiment=experiment.toml", *options)

    assert checked.returncode == 0, checked.stdout + checked.stderr
    assert script["evaluate"](run(*options))["accuracy"] > 0.9


@pytest.mark.long
def test_check_refuses_the_low_bandwidth_preset_for_a_script_with_private_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    enter_example("scaffold", tmp_path, monkeypatch)
    options = ["--set=preset=low-bandwidth", "--devices=4"]

    checked = run_comlad("check", *options, "--", sys.executable, "train.py")

    assert checked.returncode != 0
    assert "round.subsets" in checked.stdout + checked.stderr
