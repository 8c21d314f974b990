"""The batch script of docs/guides/schedulers.md. COMLAD_TEST_SLURM=1 runs it with real Slurm."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import tomli_w
from support.command_lines import commands_in, unknown_options
from support.paths import ROOT

import comlad

BATCH_SCRIPT = ROOT / "deploy/slurm/site.sh"
# The first job blocks in round 2 until it is terminated. Each update depends on the site's state.
TRAINING_SCRIPT = """
import os, signal, sys, time
import numpy as np, comlad

def save(*_):
    time.sleep(2)
    print("saved", flush=True)
    sys.exit(1)

signal.signal(signal.SIGTERM, save)
model = {"w": np.zeros(1)}
state = {"count": np.zeros(1)}
with comlad.join(model, state=state) as run:
    for round in run:
        state["count"] += 1
        if round.number == 2 and "SLURM_RESTART_COUNT" not in os.environ:
            time.sleep(1000)
        model["w"] += state["count"]
        round.send(samples=1)
"""


def test_the_batch_script_uses_existing_options() -> None:
    commands = list(commands_in(BATCH_SCRIPT.read_text("utf-8")))

    assert commands
    for command in commands:
        assert not unknown_options(command), command


@pytest.mark.long
@pytest.mark.skipif(
    os.environ.get("COMLAD_TEST_SLURM") != "1" or not shutil.which("slurmd"),
    reason="needs COMLAD_TEST_SLURM=1, root, slurm-wlm, munge and socat, and takes minutes",
)
def test_a_device_continues_after_its_time_limit(tmp_path: Path) -> None:
    comlad.save_initial({"w": np.zeros(1)}, tmp_path / "initial.safetensors")
    experiment = {
        "name": "slurm",
        "rounds": 4,
        "preset": "fedavg",
        "devices": {"count": 1, "quorum": 1, "too_few": "wait"},
        "problem": {"kind": "script", "initial": "initial.safetensors"},
    }
    (tmp_path / "experiment.toml").write_text(tomli_w.dumps(experiment))
    (tmp_path / "train.py").write_text(TRAINING_SCRIPT)
    namespaces = ["unshare", "--net", "--pid", "--fork", "--mount-proc", "--kill-child"]
    cluster = ["bash", str(Path(__file__).with_name("slurm_cluster.sh")), str(BATCH_SCRIPT)]
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"

    subprocess.run(
        [*namespaces, *cluster, sys.executable, "train.py"],
        cwd=tmp_path,
        env=os.environ | {"PATH": path},
        check=True,
        timeout=500,
    )

    assert (tmp_path / "job.log").read_text().splitlines().count("saved") == 1
    assert {"Restarts=1", "JobState=COMPLETED"} <= set((tmp_path / "job.txt").read_text().split())
    # Each round adds the script's round counter, which must survive the restart.
    assert np.load(tmp_path / "out/model.npy").tolist() == [1 + 2 + 3 + 4]
