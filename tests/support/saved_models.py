"""Apply a saved linear model, as docs/guides/own-model.md describes."""

import json
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

__all__ = ["predicted_labels"]


def predicted_labels(directory: str | Path, samples: Any) -> NDArray[Any]:
    """Predict the classes or targets of unscaled samples, which are an array or a DataFrame."""
    model = json.loads(Path(directory, "model.json").read_text("utf-8"))
    rows = np.asarray(samples[model["columns"]] if model["columns"] else samples, float)
    inputs = (rows - model["means"]) * model["factors"]
    outputs = inputs @ model["weights"] + model["bias"]
    if model["classes"]:
        return np.asarray(np.array(model["classes"])[outputs.argmax(axis=1)])
    mean, deviation = model["label_scale"] or (0, 1)
    return np.asarray(mean + deviation * outputs[:, 0])
