"""Logistic regression on a device's own samples. Its update is the gradient of their mean loss.

The first argument is the directory of `write_samples`. The others select a behavior:

- "claim:DEVICE:COUNT" states a false number of samples.
- "silent:DEVICE" evaluates nothing.
- "blocked" evaluates only the final model, and first waits for the file "continue".
"""

import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

import comlad

FEATURES = 20
TEST_SAMPLES = 10


def write_samples(directory: Path, sizes: Sequence[int]) -> None:
    """Write the initial model, and samples that are so few and noisy that models overfit."""
    comlad.save_initial({"w": np.zeros(FEATURES)}, directory / "table.safetensors")
    rng = np.random.default_rng(0)
    for device, size in enumerate(sizes):
        labels = np.arange(size + TEST_SAMPLES) % 2
        features = rng.normal(0.3 * labels[:, None] - 0.15, 1, (len(labels), FEATURES))
        np.savez(directory / f"own-{device}.npz", features=features, labels=labels)


def problem(directory: Path, weights: str = "equal") -> dict[str, Any]:
    return {"kind": "script", "initial": str(directory / "table.safetensors"), "weights": weights}


def command(directory: Path, *behaviors: str) -> list[str]:
    return [sys.executable, __file__, str(directory), *behaviors]


def samples_of(directory: Path, device: int, part: slice) -> tuple[Any, Any]:
    with np.load(directory / f"own-{device}.npz") as samples:
        return samples["features"][part], samples["labels"][part]


def gradient(weights: Any, directory: Path, device: int) -> Any:
    features, labels = samples_of(directory, device, slice(TEST_SAMPLES, None))
    errors = 1 / (1 + np.exp(-features @ weights)) - labels
    return features.T @ errors / len(labels)


def metrics(weights: Any, directory: Path, device: int) -> dict[str, float]:
    features, labels = samples_of(directory, device, slice(TEST_SAMPLES))
    logits = features @ weights
    losses = np.logaddexp(0, logits) - labels * logits
    return {"loss": losses.mean(), "accuracy": np.mean((logits > 0) == labels)}


def main(directory: Path, behaviors: list[str]) -> None:
    model = {"w": np.zeros(FEATURES)}

    def evaluate(model: dict[str, Any]) -> dict[str, float]:
        if f"silent:{run.device}" in behaviors:
            return {}
        return metrics(model["w"], directory, run.device)

    is_blocked = "blocked" in behaviors
    with comlad.join(model, evaluate=None if is_blocked else evaluate) as run:
        _, labels = samples_of(directory, run.device, slice(TEST_SAMPLES, None))
        count = len(labels)
        for behavior in behaviors:
            if behavior.startswith(f"claim:{run.device}:"):
                count = int(behavior.rpartition(":")[2])

        for round in run:
            model["w"] -= gradient(model["w"], directory, run.device)
            round.send(samples=count)
        if is_blocked:
            while not (directory / "continue").exists():
                time.sleep(0.01)
            run.report(evaluate(model))


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
