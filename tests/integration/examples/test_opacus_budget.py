"""Opacus's accountant and noise are refused in `state`, and never rewound in `never_undo`."""

import sys
import textwrap
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.cluster import run_comlad, summary_in
from support.document_text import code_blocks, read_page
from support.example_copies import copy_examples, run_script

import comlad

_, _, GUIDE = read_page("docs/guides/federation.md").partition("\n## Differential privacy\n")
# Records the accountant's steps after each round's training, and dies in the third round.
_KILLED_ONCE = """
print(sum(steps for _, _, steps in engine.accountant.history), file=open("steps", "a"), flush=True)
if round.number == 2 and not os.path.exists("killed"):
    open("killed", "w").close()
    os.kill(os.getpid(), 9)
"""
_PRIVATE = """
import torch, comlad
from opacus import PrivacyEngine

model, engine = torch.nn.Linear(5, 1), PrivacyEngine(accountant="rdp")
torch.manual_seed(0)
private, optimizer, loader = engine.make_private(
    module=model,
    optimizer=torch.optim.SGD(model.parameters(), 0.1, momentum=0.5),
    data_loader=torch.utils.data.DataLoader(torch.zeros(40, 5), batch_size=20),
    noise_multiplier=1.0,
    max_grad_norm=1.0,
)
privacy = {"accountant": engine.accountant, "rng": torch.default_generator}
for name, value in privacy.items():
    try:
        comlad.join(model, state={name: value}, version="1")
    except comlad.errors.ConfigError:
        print("refused", file=open("log", "a"))

with comlad.join(model, state={"optimizer": optimizer}, never_undo=privacy, version="1") as run:
    for round in run:
        for batch in loader:
            optimizer.zero_grad()
            private(batch).sum().backward()
            optimizer.step()
        noise = model.weight.grad[0, 0].item()
        print(noise, engine.accountant.history[0][2], file=open("log", "a"))
        round.skip() if round.number in (2, 3) else round.send(samples=1)
"""


@pytest.mark.examples
def test_counts_every_step_and_never_repeats_its_noise(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: Any
) -> None:
    monkeypatch.chdir(tmp_path)
    initial = tmp_path / "initial.safetensors"
    model = {"weight": np.zeros((1, 5), np.float32), "bias": np.zeros(1, np.float32)}
    comlad.save_initial(model, initial)
    tables = {
        "rounds": 5,
        "preset": "fedavg",
        "devices": {"count": 1, "command": [sys.executable, "-c", _PRIVATE], "max_skipped": 1},
        "problem": {"kind": "script", "initial": str(initial)},
    }

    comlad.run(tables, out="out", progress=False)
    comlad.run(tables, {"rounds": 8}, out="out", resume=True, progress=False)

    lines = Path("log").read_text("utf-8").splitlines()
    noise, steps = np.loadtxt([line for line in lines if line != "refused"], unpack=True)
    assert lines.count("refused") == 4
    assert steps.tolist() == [2, 4, 6, 8, 10, 12, 14, 16]
    assert len(set(noise)) == 8
    assert "comlad: device" not in capfd.readouterr().err


@pytest.mark.examples
def test_the_commands_of_the_guide_print_its_epsilon(tmp_path: Path) -> None:
    copy_examples(tmp_path)
    (script,) = code_blocks(GUIDE, "sh")

    printed = run_script(script, tmp_path)

    assert "local/epsilon 2.348" in GUIDE
    assert "local/epsilon 2.348" in printed


def example_with(code: str, directory: Path) -> Path:
    """Copy the example, insert `code` before it sends an update, and return its folder."""
    folder = copy_examples(directory) / "opacus"
    script = (folder / "train.py").read_text("utf-8")
    send = "            round.send("
    assert send in script
    inserted = textwrap.indent(code, " " * 12)
    (folder / "train.py").write_text(script.replace(send, inserted + send), "utf-8")
    initial = {"weight": np.zeros((10, 64), np.float32), "bias": np.zeros(10, np.float32)}
    comlad.save_initial(initial, folder / "initial.safetensors")
    experiment = folder / "experiment.toml"
    with_initial = 'kind = "script", initial = "initial.safetensors"'
    experiment.write_text(experiment.read_text().replace('kind = "script"', with_initial))
    return folder


@pytest.mark.examples
def test_a_killed_example_counts_every_update_that_it_has_sent(tmp_path: Path) -> None:
    folder = example_with(_KILLED_ONCE, tmp_path)
    command = ["run", "experiment.toml", "--out=out", "--set=devices.count=1", "--set=rounds=3"]

    assert run_comlad(*command, cwd=folder).returncode != 0
    # Without checkpoints, the server repeats the two rounds whose updates it has already seen.
    for checkpoint in folder.glob("out/checkpoints/round-*"):
        checkpoint.unlink()
    for result in [*folder.glob("out/model.*"), *folder.glob("out/summary.json")]:
        result.unlink()
    resumed = run_comlad(*command, "--resume", cwd=folder)

    assert resumed.returncode == 0, resumed.stderr
    # A round has 1500 / 50 = 30 steps. The killed round's update never left, so it is not counted.
    assert np.loadtxt(folder / "steps").tolist() == [30, 60, 90, 90, 120, 150]


@pytest.mark.examples
def test_the_check_of_the_guide_sends_no_update_beyond_the_budget(tmp_path: Path) -> None:
    (check,) = code_blocks(GUIDE, "python")
    # With sampling rate 1/30 and noise multiplier 2, ε is 0.41 after one round and 0.56 after two.
    folder = example_with(check.replace("3.0", "0.5"), tmp_path)

    done = run_comlad("run", "experiment.toml", "--out=out", "--set=devices.count=1", cwd=folder)

    assert done.returncode != 0
    assert "the privacy budget is spent" in done.stderr
    assert summary_in(folder / "out")["accepted"] == 1
