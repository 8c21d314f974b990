"""Measure the time per round with and without overlap, if transfers take as long as training.

Three scripts train with `fedavg` over emulated links. Their training only sleeps, so the result
hardly depends on the machine. This benchmark requires Linux.
"""

import argparse
import json
import os
import subprocess
import sys
import time
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory

import numpy as np
import tomli_w

import comlad

_TRAINING_S = 2.0
_PARAMETERS = 50_000
_LINK = {"uplink": "1900kbit", "downlink": "1900kbit", "rtt_ms": 50}  # 0.9 s in each direction
_WARM_UP_ROUNDS = 2


def main() -> None:
    from benchmarks.harness import (  # the scripts, which run this file, cannot import it
        describe_machine,
        markdown,
    )

    parser = argparse.ArgumentParser(prog="python -m benchmarks.overlap", description=__doc__)
    parser.add_argument("--rounds", type=int, default=10)
    options = parser.parse_args()

    without = measure(options.rounds, overlap=False)
    with_overlap = measure(options.rounds, overlap=True)
    rows = [("", "seconds per round", "ratio", "share of time training")]
    for label, seconds in (("without overlap", without), ("with overlap", with_overlap)):
        share = _TRAINING_S / seconds
        rows.append((label, f"{seconds:.2f}", f"{seconds / without:.2f}", f"{share:.0%}"))
    print(f"{markdown(iter(rows))}\n\n{describe_machine()}")


def measure(rounds: int, *, overlap: bool) -> float:
    """Return the mean seconds between the starts of a script's rounds."""
    devices = {"count": 3, "command": [sys.executable, "-P", __file__]}
    tables = {
        "rounds": rounds,
        "preset": "fedavg",
        "devices": (devices | {"overlap": True}) if overlap else devices,
        "problem": {"kind": "script", "initial": "initial.safetensors"},
        "network": _LINK,
    }
    command = [str(Path(sys.executable).with_name("comlad")), "run", "overlap.toml", "--out", "out"]

    with TemporaryDirectory() as name:
        directory = Path(name)
        comlad.save_initial(_new_model(), directory / "initial.safetensors")
        (directory / "overlap.toml").write_text(tomli_w.dumps(tables))
        environment = os.environ | {"XDG_STATE_HOME": name}
        subprocess.run(command, cwd=directory, env=environment, stdout=sys.stderr, check=True)
        starts = [json.loads(file.read_text()) for file in directory.glob("starts-*.json")]
    return fmean(np.diff(starts)[:, _WARM_UP_ROUNDS:].flat)


def _new_model() -> dict[str, np.ndarray]:
    return {"weight": np.zeros(_PARAMETERS, np.float32)}


def _train() -> None:
    model = _new_model()
    starts = []
    with comlad.join(model) as run:
        rng = np.random.default_rng(run.seed)
        for round in run:
            starts.append(time.monotonic())
            model["weight"] += 1e-3 * rng.standard_normal(_PARAMETERS, np.float32)
            time.sleep(max(starts[-1] + _TRAINING_S - time.monotonic(), 0))
            round.send(samples=1)
    Path(f"starts-{run.device}.json").write_text(json.dumps(starts))


if __name__ == "__main__":
    if "COMLAD_DEVICE" in os.environ:
        _train()
    else:
        main()
