"""The commands and the claims about federated data in docs/guides/own-data.md."""

from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from comlad_lab.commands.split import split_data
from numpy.typing import NDArray
from support.cluster import free_address, summary_in
from support.document_text import code_blocks, read_page
from support.example_copies import copy_examples, run_script
from support.page_hosts import complete, follow, make_hosts
from support.saved_models import predicted_labels

from comlad.experiment import read_experiment
from comlad_server.setup import prepare, with_device_data

pytestmark = pytest.mark.integration

_, _, PAGE = read_page("docs/guides/own-data.md").partition("\n## Keep the data on the devices\n")
HOSPITALS = [f"hospital-{device}" for device in range(5)]


@pytest.mark.long
def test_the_steps_give_a_model(tmp_path: Path) -> None:
    make_hosts(tmp_path, ["home", "server", *HOSPITALS], PAGE)
    port = int(free_address().rpartition(":")[2])
    local, copy, serve, join, *_ = code_blocks(PAGE, "sh")
    local = local.removeprefix("cd examples/hospitals\n")

    with follow(tmp_path, "home", local + copy, port) as process:
        complete(process)
    assert {path.name for path in (tmp_path / "hospital-3").iterdir()} == {
        *("device-3.invitation", "device-3.csv")
    }
    with ExitStack() as stack:
        running = [stack.enter_context(follow(tmp_path, "server", serve, port))]
        for device, host in enumerate(HOSPITALS):
            step = join.replace("device-0", f"device-{device}")
            running.append(stack.enter_context(follow(tmp_path, host, step, port)))
        for process in running:
            complete(process)

    networked, simulated = (summary_in(tmp_path / x) for x in ("server/out", "home/out/hospitals"))
    assert networked["transport"] == "mtls"
    assert networked["model_sha256"] == simulated["model_sha256"]


def run_block(word: str, clone: Path) -> Path:
    """Run the commands that contain `word` in a copy of the example, and return its folder."""
    example = copy_examples(clone) / "hospitals"
    (block,) = [block for block in code_blocks(PAGE, "sh") if word in block]
    run_script(block.removeprefix("cd examples/hospitals\n"), example)
    return example


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "finding"),
    [("hospitals", "almost ignored device 3"), ("unequal", "device 0 has 55")],
)
def test_the_runs_have_the_stated_results(name: str, finding: str, tmp_path: Path) -> None:
    example = run_block(name, tmp_path)

    accuracy = summary_in(example / "out" / name)["accuracy"]
    assert f"The test accuracy is {accuracy:.3f}." in PAGE
    assert finding in run_script(f"comlad report out/{name}", example)


@pytest.mark.long
def test_early_stopping_selects_the_stated_model(tmp_path: Path) -> None:
    example = run_block("patience", tmp_path)

    test_set = pd.read_csv(example / "held-out.csv")
    best = np.mean(predicted_labels(example / "out/early/best", test_set) == test_set.label)
    last = np.mean(predicted_labels(example / "out/early", test_set) == test_set.label)
    assert f"accuracy of {best:.2f}, and the last model {last:.2f}" in PAGE
    assert "no better model in 20 evaluations" in run_script("comlad report out/early", example)


def test_the_excerpt_is_part_of_its_experiment() -> None:
    (excerpt,) = [block for block in code_blocks(PAGE, "toml") if "samples = " in block]

    assert excerpt in read_page("examples/hospitals/unequal.toml")


def first_vector(directory: Path) -> NDArray[np.float64]:
    """What a device sends in the first round of the page's experiment, shape (P + 1, K)."""
    problem = {"kind": "softmax-regression", "data": "devices", "test": "held-out.csv"}
    tables = {"rounds": 1, "devices": {"count": 1}, "problem": problem}
    tables["step"] = {"learning_rate": 0.1}
    prepared = prepare(read_experiment(tables, directory))
    objective = with_device_data(prepared, f"{directory}/device-0.csv").objective
    gradient = objective.gradients(np.zeros(objective.dimension), np.array([0]))
    return gradient.reshape(-1, 2)


def test_the_first_vector_tells_the_share_of_each_class(tmp_path: Path) -> None:
    split_data("breast-cancer", 1, [], tmp_path)
    lines = (tmp_path / "device-0.csv").read_text().splitlines()[1:]
    malignant = sum(line.endswith(",0") for line in lines) / len(lines)

    bias = first_vector(tmp_path)[-1]

    assert 1 / 2 - bias == pytest.approx([malignant, 1 - malignant])


def test_a_single_sample_can_be_read_from_its_vector(tmp_path: Path) -> None:
    split_data("breast-cancer", 1, [], tmp_path)
    header, sample, *_ = (tmp_path / "device-0.csv").read_text().splitlines()
    (tmp_path / "device-0.csv").write_text(f"{header}\n{sample}\n")
    held_out = np.loadtxt(tmp_path / "held-out.csv", delimiter=",", skiprows=1)[:, :-1]

    vector = first_vector(tmp_path)
    found = vector[:-1, 0] / vector[-1, 0] * held_out.std(axis=0) + held_out.mean(axis=0)

    assert found == pytest.approx([float(value) for value in sample.split(",")[:-1]])
