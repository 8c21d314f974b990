"""Opacus's accountant and noise are refused in `state`, and never rewound in `never_undo`."""

import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import comlad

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
