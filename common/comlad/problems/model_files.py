"""Write a trained model, in the same formats on the server and on a device."""

import json
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import tomli_w
from numpy.typing import NDArray

from comlad.arrays.tensor_files import write_tensors
from comlad.problems._interface import Objective
from comlad.system.files import replacing
from comlad.system.portability import if_supported

__all__ = ["BEST", "EXPORTED", "write_model_directory", "write_network"]

# A run exports a Hugging Face model to this subdirectory, from which `from_pretrained` can load it.
EXPORTED = "fine-tuned"
# The subdirectory with the best model of a run.
BEST = "best"


def write_model_directory(
    directory: Path,
    problem: Mapping[str, Any],
    objective: Objective,
    model: NDArray[Any],
    buffers: NDArray[Any],
    *,
    description: Mapping[str, Any] | None,
) -> None:
    """Write a model so that `start_from` accepts its directory.

    Args:
        directory: The directory to write to, which is created if necessary.
        problem: The [problem] table to record in experiment.toml.
        objective: The objective that exports the model if it is a neural network.
        model: The parameters, shape (Q,).
        buffers: The buffers, such as BatchNorm's statistics, shape (B,). They may be empty.
        description: The contents of model.json, or None if the model predicts no labels.
    """
    directory.mkdir(parents=True, exist_ok=True)
    tables = tomli_w.dumps({"problem": problem})
    experiment_file = directory / "experiment.toml"
    experiment_file.write_text(tables, "utf-8")
    if description:
        (directory / "model.json").write_text(json.dumps(description, indent=2) + "\n", "utf-8")

    if len(buffers):
        np.save(directory / "buffers.npy", buffers)
    trained = objective.with_buffers(buffers)
    write_network(directory / EXPORTED, trained, model, mode_of=experiment_file)

    # Write model.npy last, because it marks the directory as complete.
    with replacing(directory / "model.npy") as stream:
        np.save(stream, model)


def write_network(export: Path, objective: Objective, model: NDArray[Any], mode_of: Path) -> None:
    """Export a neural network in its library's format, if it has one.

    Any other network is written to model.safetensors, next to the directory `export`. Nothing is
    written for a model that is not a neural network.

    Args:
        export: The directory for the library's files.
        objective: The objective that defines the network and its buffers.
        model: The parameters, shape (Q,).
        mode_of: An existing file, whose permissions the exported weight files get.
    """
    if objective.export(model, export):
        for weights in export.glob("*.safetensors"):  # these are created with mode 600
            with if_supported():
                shutil.copymode(mode_of, weights)
    elif arrays := objective.named_arrays(model):
        write_tensors(export.with_name("model.safetensors"), arrays, objective.file_metadata())
