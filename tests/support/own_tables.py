"""Tables as people have them, and `comlad run` on them in this process."""

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

from comlad_cli.main import main as comlad
from support.cluster import summary_in, write_experiment_file

__all__ = ["experiment_on", "patients", "run_on"]


def patients(count: int = 400, seed: int = 0, smokers: float = 0.4) -> Any:
    """A DataFrame with age and smoker; the label is "Yes" for smokers, and above 62 years."""
    rng = np.random.default_rng(seed)
    age = rng.integers(18, 73, count)
    smoker = rng.random(count) < smokers
    label = np.where(smoker | (age > 62), "Yes", "No")
    return pd.DataFrame({"age": age, "smoker": smoker, "label": label})


def experiment_on(problem: dict[str, Any], rate: float = 0.5, **changes: Any) -> dict[str, Any]:
    """The tables of an experiment; by default softmax regression."""
    return {
        "name": "table",
        "rounds": 30,
        "devices": {"count": 2},
        "problem": {"kind": "softmax-regression", **problem},
        "step": {"learning_rate": rate},
        **changes,
    }


def run_on(
    directory: Path, problem: dict[str, Any], *options: str, **changes: Any
) -> dict[str, Any]:
    """Run `experiment_on` with its results in the subdirectory `out`; returns the summary."""
    file = write_experiment_file(directory, experiment_on(problem, **changes))
    out = "--out", str(directory / "out"), "--overwrite"
    comlad(["run", str(file), "--engine", "inprocess", *out, *options])
    return summary_in(directory / "out")
