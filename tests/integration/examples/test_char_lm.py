"""The character-level language model, on a stand-in for the dictionary."""

import gzip
import runpy
from pathlib import Path

import numpy as np
import pytest
from support.example_copies import EXAMPLES
from support.samples import fresh_rng

import comlad
from comlad.algorithms.optimizers import LocalStep
from comlad.arrays.named_tensors import NamedTensors

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.torch

EXAMPLE = EXAMPLES / "char-lm"


@pytest.mark.parametrize("shape", [(12, 6), (6, 12)])
def test_muon_takes_the_steps_of_pytorch(shape: tuple[int, int]) -> None:
    """PyTorch orthogonalizes in bfloat16, which explains the tolerance."""
    weights = torch.ones(shape)
    theirs = torch.optim.Muon(
        [weights], lr=0.1, weight_decay=0.1, momentum=0.9, adjust_lr_fn="match_rms_adamw"
    )
    ours = runpy.run_path(str(EXAMPLE / "muon.py"))["Muon"](0.1, weight_decay=0.1)
    tensors = NamedTensors.of({"hidden.weight": shape})
    model = np.ones(tensors.size, np.float32)
    moments = [np.zeros_like(model), np.zeros_like(model)]

    for done, gradient in enumerate(fresh_rng().standard_normal((3, *shape), np.float32)):
        weights.grad = torch.tensor(gradient)
        theirs.step()
        ours.step(LocalStep(model, gradient.ravel(), moments, done, 0.1, tensors))

    assert model == pytest.approx(weights.numpy().ravel(), abs=0.003)


@pytest.mark.long
def test_both_engines_catch_an_attacker_without_uploads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    dictionary = tmp_path / "gcide.dict.dz"
    dictionary.write_bytes(gzip.compress(b"the quick brown fox jumps over a lazy dog " * 4000))
    monkeypatch.setenv("GCIDE", str(dictionary))
    changes = {
        "rounds": 3,
        "local.steps": 5,
        "devices": {"count": 3, "tolerate": 1, "byzantine": [2]},
        "attack.kind": "dead-units",
        "audit.per_round": 3,
        "evaluation.samples": 16,
    }

    networked = comlad.run(EXAMPLE / "experiment.toml", changes, engine="processes", progress=False)
    simulated = comlad.run(EXAMPLE / "experiment.toml", changes, engine="inprocess", progress=False)

    assert np.array_equal(networked.model, simulated.model)
    audit = networked.summary["audit"]
    assert [finding["device"] for finding in audit["caught"]] == [2]
    assert networked.summary["verdict"]["kind"] == "trained"
