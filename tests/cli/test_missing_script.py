"""Every command that starts devices refuses a training script without a command."""

from pathlib import Path

import numpy as np
import pytest
from support.cluster import run_comlad

import comlad

EXPERIMENT = """
rounds = 2
preset = "fedavg"
devices.count = 3
problem = { kind = "script", initial = "initial.safetensors" }
"""
STUDY = """
seeds = 1
experiment.from = "experiment.toml"
axis.rate.slow = { step.learning_rate = 0.5 }
"""


@pytest.mark.parametrize(
    "arguments",
    [
        "run experiment.toml --engine inprocess",
        "run experiment.toml --engine processes",
        "run experiment.toml --hosts a.invalid,b.invalid",
        "study study.toml --engine processes",
        "bandwidth experiment.toml --loopback",
    ],
)
def test_names_the_key_that_starts_the_scripts(arguments: str, tmp_path: Path) -> None:
    comlad.save_initial({"w": np.zeros(3, np.float32)}, tmp_path / "initial.safetensors")
    (tmp_path / "experiment.toml").write_text(EXPERIMENT)
    (tmp_path / "study.toml").write_text(STUDY)

    done = run_comlad(*arguments.split(), cwd=tmp_path)

    assert done.returncode == 2
    assert "set devices.command" in done.stderr
