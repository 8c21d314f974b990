"""Scripts with 16-bit weights, master weights or unusual names, compared with FedAvg by hand."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import tomli_w
from safetensors.numpy import load_file
from support.cluster import run_comlad, summary_in
from support.document_text import code_blocks, read_page

import comlad

pytestmark = pytest.mark.integration

# Each site moves the weights halfway to a target, and measures a variance of 0.01.
BFLOAT16_SCRIPT = """
import ml_dtypes, numpy as np, comlad
model = {"w": np.ones(4000, ml_dtypes.bfloat16), "norm/var": np.ones(2, ml_dtypes.bfloat16)}
with comlad.join(model) as run:
    for round in run:
        model["w"][...] = (model["w"] + np.linspace(2, 3, 4000) + run.device) / 2
        model["norm/var"][...] = 0.01
        round.send(samples=1)
"""
MASTERS_SETUP = """
import os, torch, comlad
from torch.utils.data import DataLoader, TensorDataset
torch.manual_seed(0)
model = torch.nn.Linear(8, 3).bfloat16()
loss_function = torch.nn.CrossEntropyLoss()
torch.manual_seed(int(os.environ["COMLAD_DEVICE"]))
loader = DataLoader(TensorDataset(torch.randn(40, 8).bfloat16(), torch.randint(3, [40])), 10)
"""


@pytest.fixture(autouse=True)
def _in_a_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def run(script: str, preset: str, out: str, *settings: str) -> tuple[str, dict[str, Any]]:
    """Run two sites for three rounds, and return the command's output and the final model."""
    Path("train.py").write_text(script)
    devices = {"count": 2, "command": ["python", "train.py"]}
    problem = {"kind": "script", "initial": "initial.safetensors"}
    tables = {"rounds": 3, "preset": preset, "devices": devices, "problem": problem}
    Path("experiment.toml").write_text(tomli_w.dumps(tables))

    options = [f"--set={setting}" for setting in settings]
    done = run_comlad("run", "experiment.toml", "--engine=inprocess", f"--out={out}", *options)
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr, load_file(Path(out, "model.safetensors"))


@pytest.mark.long
@pytest.mark.parametrize("preset", ["fedavg", "diloco"])
def test_16_bit_settings_halve_the_traffic_of_a_bfloat16_model(preset: str) -> None:
    import ml_dtypes  # it would add a second to the collection in every worker

    shapes = {"w": 4000, "norm/var": 2}
    initial = {name: np.ones(shape, ml_dtypes.bfloat16) for name, shape in shapes.items()}
    comlad.save_initial(initial, "initial.safetensors")

    _, wide = run(BFLOAT16_SCRIPT, preset, "wide")
    settings = ["compressor.dtype=bfloat16", "downlink.dtype=float16"]
    _, narrow = run(BFLOAT16_SCRIPT, preset, "narrow", *settings)

    for direction in ("up", "down"):
        before, after = (summary_in(Path(out))["bytes"][direction] for out in ("wide", "narrow"))
        assert after["message"] / before["message"] == pytest.approx(0.5, abs=0.01)
    np.testing.assert_allclose(narrow["w"], wide["w"], rtol=0.02)
    # As a parameter, the variance would be negative after diloco's momentum steps.
    np.testing.assert_allclose(wide["norm/var"], 0.01, rtol=0.01)


@pytest.mark.torch
@pytest.mark.long
def test_the_guides_master_weights_match_fedavg_by_hand(monkeypatch: pytest.MonkeyPatch) -> None:
    torch = pytest.importorskip("torch")
    blocks = code_blocks(read_page("docs/guides/own-loop.md"), "python")
    [snippet] = [block for block in blocks if "masters" in block]
    sites: list[dict[str, Any]] = [{}, {}]
    for device, site in enumerate(sites):
        monkeypatch.setenv("COMLAD_DEVICE", str(device))
        exec(MASTERS_SETUP, site)
    expected = {name: tensor.float() for name, tensor in sites[0]["model"].state_dict().items()}
    comlad.save_initial(expected, "initial.safetensors")

    def train(site: dict[str, Any], weights: dict[str, Any]) -> dict[str, Any]:
        for batch, targets in site["loader"]:
            rounded = {name: tensor.bfloat16().requires_grad_() for name, tensor in weights.items()}
            outputs = torch.nn.functional.linear(batch, **rounded)
            site["loss_function"](outputs, targets).backward()
            weights = {x: weights[x].add(rounded[x].grad.float(), alpha=-0.1) for x in weights}
        return weights

    for _ in range(3):
        first, second = (train(site, expected) for site in sites)
        expected = {name: (first[name] + second[name]) / 2 for name in expected}
    _, model = run(MASTERS_SETUP + snippet, "fedavg", "out")

    for name, tensor in expected.items():
        np.testing.assert_allclose(model[name], tensor, atol=1e-6, err_msg=name)


TIED_SETUP = """
import torch, comlad
torch.manual_seed(0)
embedding = torch.nn.Embedding(50, 8)
output = torch.nn.Linear(8, 50, bias=False)
output.weight = embedding.weight
hidden = torch.nn.Linear(8, 8).requires_grad_(False)
model = {"embedding": embedding, "hidden": hidden, "output": output}
"""
TIED_LOOP = """
optimizer = torch.optim.Adam(embedding.parameters())
def loss(model):
    tokens = torch.arange(50)
    scores = model["output"](model["hidden"](model["embedding"](tokens)))
    return torch.nn.functional.cross_entropy(scores, tokens.roll(1))
def evaluate(model):
    return {"loss": loss(model)}
with comlad.join(model, evaluate=evaluate, state={"optimizer": optimizer}) as run:
    for round in run:
        optimizer.zero_grad()
        loss(model).backward()
        optimizer.step()
        round.send(samples=1)
"""
PLAIN_SCRIPT = """
import numpy as np, comlad
model = {"w": np.zeros((50, 8), np.float32)}
with comlad.join(model) as run:
    for round in run:
        model["w"] += 1
        round.send(samples=1)
"""


@pytest.mark.torch
def test_tied_and_frozen_tensors_are_in_the_files_but_cost_no_bytes() -> None:
    torch = pytest.importorskip("torch")
    comlad.save_initial({"w": np.zeros((50, 8), np.float32)}, "initial.safetensors")
    run(PLAIN_SCRIPT, "fedavg", "plain")
    site: dict[str, Any] = {}
    exec(TIED_SETUP, site)
    comlad.save_initial(site["model"], "initial.safetensors")

    run(TIED_SETUP + TIED_LOOP, "fedavg", "tied", "evaluation.minimize=site_loss")

    for file in ("tied/model.safetensors", "tied/best/model.safetensors"):
        tensors = {name: torch.tensor(array) for name, array in load_file(file).items()}
        torch.nn.ModuleDict(site["model"]).load_state_dict(tensors, strict=True)
    # Both models have 400 trained values. The frozen layer alone would add 18%.
    for direction in ("up", "down"):
        plain, tied = (summary_in(Path(out))["bytes"][direction] for out in ("plain", "tied"))
        assert tied["message"] == pytest.approx(plain["message"], rel=0.05)


@pytest.mark.parametrize("command", [["init", "train.py"], ["check", "--", "python", "train.py"]])
def test_a_command_names_the_reason_why_join_has_refused(command: list[str]) -> None:
    script = "import numpy, comlad\ncomlad.join({'w': numpy.ones(2)}, state={'x': object()})"
    Path("train.py").write_text(script)

    done = run_comlad(*command)

    assert "comlad: the script raised ConfigError: state['x'] has the type object" in done.stderr


def test_a_script_can_join_after_it_has_caught_a_refusal() -> None:
    script = """
import contextlib, numpy, comlad
with contextlib.suppress(comlad.errors.ConfigError):
    comlad.join({'w': numpy.ones(2)}, state={'x': object()})
comlad.join({'w': numpy.ones(2)})
"""
    Path("train.py").write_text(script)

    done = run_comlad("init", "train.py")

    assert done.returncode == 0, done.stderr
