"""The scripts in examples/ and tests/support/scripts/projects/ learn, and print nothing."""

import ast
import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file
from support.cluster import run_comlad, summary_in
from support.example_copies import EXAMPLES, project_folders

import comlad
from comlad.arrays.tensors import read_layout

PROJECTS = project_folders()
NAMES = sorted(path.parent.name for path in EXAMPLES.glob("*/train.py"))
TWO_DEVICES = "devices.count=2"  # importing the libraries takes most of the time
PROGRESS = re.compile(
    r'preset "[\w-]*fedavg" \(|comlad: still waiting|\d+ s, |\d+ min'
    r'|preset "fedavg" is overridden by your settings in \[aggregator\]$'
)


@pytest.mark.parametrize("name", NAMES)
def test_marks_the_lines_that_use_comlad(name: str) -> None:
    text = (EXAMPLES / name / "train.py").read_text("utf-8")
    lines = dict(enumerate(text.splitlines(), start=1))
    names = [node for node in ast.walk(ast.parse(text)) if isinstance(node, ast.Name)]

    using = {node.lineno for node in names if node.id in ("comlad", "run", "round")}
    using |= {number for number, line in lines.items() if "comlad" in line.lower()}
    marked = {number for number, line in lines.items() if line.endswith("  # comlad")}

    assert using
    assert using <= marked
    assert len(marked) <= 10  # as examples/README.md states


def test_the_readme_lists_every_example() -> None:
    readme = (EXAMPLES / "README.md").read_text("utf-8")

    assert [name for name in NAMES if f"({name}/train.py)" not in readme] == []


def train(name: str, directory: Path, *settings: str) -> dict[str, float]:
    """Run a copy of an example as the README says, and return the metrics of the final model."""
    shutil.copytree(PROJECTS[name], directory, dirs_exist_ok=True)
    run = [str(Path(sys.executable).with_name("comlad")), "run", "experiment.toml", "--json"]
    run += ["--out=result", *(f"--set={setting}" for setting in settings)]
    done = subprocess.run(run, cwd=directory, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert [line for line in done.stderr.splitlines() if not PROGRESS.match(line)] == []
    summary = json.loads(done.stdout)
    assert summary["sites"]["rounds"] == summary["rounds"]
    metrics: dict[str, float] = summary["sites"]["metrics"]
    return metrics


def by_round(directory: Path, metric: str) -> list[float]:
    """A site metric of the model before each round."""
    lines = (directory / "result" / "rounds.jsonl").read_text().splitlines()
    return [json.loads(line)["sites"][metric] for line in lines]


def shared_tensors(directory: Path) -> set[str]:
    return {*load_file(directory / "result" / "model.safetensors")}


@pytest.mark.examples
def test_scikit_learn_withstands_an_attacker(tmp_path: Path) -> None:
    assert train("scikit-learn", tmp_path)["accuracy"] > 0.9


@pytest.mark.examples
def test_hospitals_withstand_an_attacker(tmp_path: Path) -> None:
    subprocess.run(
        [sys.executable, EXAMPLES / "hospitals/write_tables.py"], cwd=tmp_path, check=True
    )

    metrics = train("hospitals", tmp_path, "devices.byzantine=1", "attack.kind=sign-flip")

    assert metrics["accuracy"] > 0.9


@pytest.mark.examples
def test_validated_weights_withstand_an_attacker_among_non_iid_devices(tmp_path: Path) -> None:
    assert train("non-iid", tmp_path)["accuracy"] > 0.88


@pytest.mark.examples
def test_resnet_learns_its_weights_and_its_batchnorm_statistics(tmp_path: Path) -> None:
    command = 'devices.command=["python", "train.py", "--samples=2000"]'

    metrics = train("resnet", tmp_path, "rounds=4", TWO_DEVICES, command)

    assert metrics["accuracy"] > 0.5  # in evaluation mode
    assert load_file(tmp_path / "result" / "model.safetensors")["0.1.running_mean"].all()


@pytest.mark.examples
def test_private_heads_stay_on_their_sites(tmp_path: Path) -> None:
    import torch

    assert train("private-head", tmp_path, "rounds=8")["accuracy"] > 0.8

    folders = summary_in(tmp_path / "result")["device_directories"]
    sites = [torch.load(Path(folders[str(site)], "model.pt")) for site in range(3)]
    assert [len(site["head.bias"]) for site in sites] == [10, 2, 3]
    assert all(site["body.0.weight"].equal(sites[0]["body.0.weight"]) for site in sites)
    assert shared_tensors(tmp_path) == {name for name in sites[0] if name.startswith("body.")}


@pytest.mark.examples
def test_fsdp_learns_on_two_ranks_per_device(tmp_path: Path) -> None:
    assert train("fsdp", tmp_path, "rounds=3")["accuracy"] > 0.7


@pytest.mark.examples
def test_monai_unet_learns_to_segment(tmp_path: Path) -> None:
    metrics = train("monai-unet", tmp_path, "rounds=4", TWO_DEVICES)

    assert metrics["dice"] > 0.65
    assert by_round(tmp_path, "dice")[0] < 0.6


@pytest.mark.examples
def test_lightning_trains_in_every_round(tmp_path: Path) -> None:
    # A round without a change would print a warning.
    assert train("lightning", tmp_path, "rounds=5", TWO_DEVICES)["accuracy"] > 0.8


@pytest.mark.examples
def test_trainer_lowers_the_loss_and_sends_only_the_adapter(tmp_path: Path) -> None:
    metrics = train("trainer-lora", tmp_path, "rounds=2", TWO_DEVICES)

    before = by_round(tmp_path, "loss")
    assert metrics["loss"] < before[1] < before[0] - 0.1
    layout = read_layout(tmp_path / "result" / "model.safetensors")
    assert all("lora_" in name for name in (*layout.parameters, *layout.buffers))


@pytest.mark.examples
def test_opacus_accounts_for_the_steps_of_all_rounds(tmp_path: Path) -> None:
    from opacus.accountants import PRVAccountant

    accountant = PRVAccountant()
    accountant.history = [(2.0, 50 / 750, 10 * 15)]  # noise multiplier, sampling rate, steps

    metrics = train("opacus", tmp_path, TWO_DEVICES)

    assert metrics["accuracy"] > 0.7
    assert metrics["local/epsilon"] == pytest.approx(accountant.get_epsilon(1e-5))


@pytest.mark.examples
def test_opacus_noise_and_batches_stay_secret_if_the_script_uses_the_seed(tmp_path: Path) -> None:
    script = (EXAMPLES / "opacus/train.py").read_text("utf-8")
    loop = "        for round in run:  # comlad\n"
    seeded = (
        "        torch.manual_seed(run.seed)\n"
        "        torch.cat([y for _, y in loader]).numpy().tofile('drawn')\n"
        "        torch.manual_seed(run.seed)\n"
    )
    assert loop in script
    (tmp_path / "train.py").write_text(script.replace(loop, seeded + loop))
    shutil.copy(EXAMPLES / "opacus/experiment.toml", tmp_path)
    initial = {"weight": np.zeros((10, 64), np.float32), "bias": np.zeros(10, np.float32)}
    comlad.save_initial(initial, tmp_path / "initial.safetensors")
    options = ["--set=rounds=1", "--set=devices.count=1", "--engine=inprocess", "--overwrite"]
    options.append("--set=problem.initial=initial.safetensors")
    noises = []
    batches = []

    for _ in range(2):
        done = run_comlad("run", "experiment.toml", "--out=result", *options, cwd=tmp_path)
        assert done.returncode == 0, done.stderr
        # The first pixel of every digit is 0, so its weights receive nothing but noise.
        noises.append(load_file(tmp_path / "result/model.safetensors")["weight"][:, 0])
        batches.append((tmp_path / "drawn").read_bytes())

    assert (noises[0] != noises[1]).all()
    assert batches[0] != batches[1]


@pytest.mark.examples
@pytest.mark.parametrize("name", PROJECTS)
def test_comlad_check_finds_no_problem(name: str, tmp_path: Path) -> None:
    shutil.copytree(PROJECTS[name], tmp_path, dirs_exist_ok=True)
    command = [str(Path(sys.executable).with_name("comlad")), "check", "--strict"]
    command += ["--experiment=experiment.toml", "--set=rounds=2"]
    if name == "shards":  # the script reads the files that write_shards.py writes
        subprocess.run([sys.executable, "write_shards.py"], cwd=tmp_path, check=True)
    if name == "resnet":
        command += ["--", "python", "train.py", "--samples=500"]
    if name == "hospitals":
        subprocess.run([sys.executable, "write_tables.py"], cwd=tmp_path, check=True)
    if name == "federation":  # its experiment names no command, because the sites start it
        command += ["--", "python", "train.py"]

    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    assert done.returncode == 0, done.stdout + done.stderr
