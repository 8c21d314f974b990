"""The commands and the claims about private data in own-loop.md and own-model.md."""

import shutil
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest
from numpy.typing import NDArray
from support.cluster import free_address, summary_in
from support.document_text import code_blocks, files_in, read_page
from support.example_copies import EXAMPLES, run_script
from support.page_hosts import complete, follow, make_hosts

from comlad.experiment.toml_tables import read_experiment
from comlad_server.setup.prepare import prepare

pytestmark = pytest.mark.integration

_, _, TABLES = read_page("docs/guides/own-loop.md").partition("\n## Train on private tables\n")
_, _, PAGE = read_page("docs/guides/own-model.md").partition("\n## Weight devices by sample count")
HOSPITALS = [f"hospital-{device}" for device in range(5)]


@pytest.mark.long
def test_invited_hospitals_train_the_model_of_the_local_run(tmp_path: Path) -> None:
    make_hosts(tmp_path, ["home", "server", *HOSPITALS], TABLES)
    home = tmp_path / "home"
    for script in (EXAMPLES / "hospitals").glob("*.py"):
        shutil.copy(script, home)
    port = int(free_address().rpartition(":")[2])
    # The tests in tests/deploy run the commands for containers and for SSH.
    local, _containers, _ssh, copy, serve, join, *_ = code_blocks(TABLES, "sh")
    local = local.removeprefix("cd examples/hospitals\n")

    with follow(tmp_path, "home", local + copy, port) as process:
        complete(process)
    received = {path.name for path in (tmp_path / "hospital-3").iterdir()}
    assert received == {"device-3.invitation", "train.py"}
    with ExitStack() as stack:
        running = [stack.enter_context(follow(tmp_path, "server", serve, port))]
        for device, host in enumerate(HOSPITALS):
            shutil.move(home / f"patients-{device}.csv", tmp_path / host)
            step = join.replace("-0.", f"-{device}.")
            running.append(stack.enter_context(follow(tmp_path, host, step, port)))
        for process in running:
            complete(process)

    networked = summary_in(tmp_path / "server/out")
    local_run = summary_in(home / "out/hospitals")
    assert networked["transport"] == "mtls"
    assert networked["model_sha256"] == local_run["model_sha256"]
    assert f"test rows is {networked['sites']['metrics']['accuracy']:.2f}." in TABLES
    (excerpt, *_) = code_blocks(TABLES, "text")
    assert (tmp_path / "hospital-0/patients-0.csv").read_text().startswith(excerpt)


def run_block(word: str, directory: Path) -> str:
    """Run the first commands that contain `word`, next to the page's experiment."""
    (directory / "unequal.toml").write_text(files_in(PAGE)["unequal.toml"])
    block = next(block for block in code_blocks(PAGE, "sh") if word in block)
    return run_script(block, directory)


@pytest.mark.long
def test_the_weighted_run_has_the_stated_result(tmp_path: Path) -> None:
    run_block("unequal", tmp_path)

    accuracy = summary_in(tmp_path / "out/unequal")["accuracy"]
    assert f"The test accuracy is {accuracy:.3f}." in PAGE
    assert "device 0 has 55" in run_script("comlad report out/unequal", tmp_path)


@pytest.mark.long
def test_early_stopping_keeps_the_best_model(tmp_path: Path) -> None:
    run_block("patience", tmp_path)

    summary = summary_in(tmp_path / "out/early")
    assert summary["rounds"] == summary["best"]["rounds"] + 20
    assert (tmp_path / "out/early/best/model.json").exists()


def first_update(
    features: NDArray[np.float64], labels: list[int], file: Path
) -> NDArray[np.float64]:
    """The first update of a softmax regression with two classes, shape (P + 1, 2)."""
    np.savez(file, x_train=features, y_train=labels, x_test=features + 1, y_test=labels)
    problem = {"kind": "softmax-regression", "data": str(file), "classes": 2, "standardize": False}
    tables = {"rounds": 1, "devices": {"count": 1}, "problem": problem}
    tables["step"] = {"learning_rate": 0.1}
    objective = prepare(read_experiment(tables)).objective
    gradient = objective.gradients(np.zeros(objective.dimension), np.array([0]))
    return gradient.reshape(-1, 2)


def test_the_first_update_reveals_the_share_of_each_class(tmp_path: Path) -> None:
    features = np.random.default_rng(0).normal(size=(4, 3))

    bias = first_update(features, [0, 1, 1, 1], tmp_path / "own.npz")[-1]

    assert 1 / 2 - bias == pytest.approx([1 / 4, 3 / 4])


def test_a_single_sample_can_be_read_from_its_update(tmp_path: Path) -> None:
    sample = np.array([14.25, 21.72, 633])

    update = first_update(sample[None], [1], tmp_path / "own.npz")

    assert update[:-1, 0] / update[-1, 0] == pytest.approx(sample)
