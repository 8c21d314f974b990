"""The key `start_from`: initialize the model from an earlier run or a .npy file."""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import DTypeLike, NDArray

from comlad.arrays.tensor_files import TensorFiles
from comlad.arrays.tensors import equal_up_to_rounding, views
from comlad.config import read_saved_tables, refuse_outdated_run
from comlad.errors import ConfigError, brief
from comlad.problems import Objective, ScriptObjective
from comlad.problems.datasets import SCALE_KEYS


def model_file(start_from: str) -> Path:
    """The path of the model: `start_from` itself, or model.npy if it is a run directory."""
    path = Path(start_from)
    return path / "model.npy" if path.is_dir() else path


def read_start(
    start_from: str, dimension: int | None = None, dtype: DTypeLike = np.float64
) -> NDArray[Any]:
    """Read the model, shape (Q,); raises ConfigError unless it has `dimension` finite values."""
    refuse_outdated_run(model_file(start_from).parent)
    try:
        with model_file(start_from).open("rb") as file, np.errstate(over="ignore"):
            model = np.lib.format.read_array(file)
            model = model.astype(dtype, casting="same_kind", copy=False)
    except (OSError, TypeError, ValueError) as error:
        message = f"start_from = {brief(start_from)} is not a finished run or a .npy file ({error})"
        raise ConfigError(message, key="start_from", code="unreadable") from error
    if dimension is not None and model.shape != (dimension,):
        message = f"the model in {start_from} has shape {model.shape}, but [problem] requires"
        raise ConfigError(f"{message} ({dimension},)", key="start_from", code="mismatch")
    if not np.isfinite(model).all():
        message = f"the model in {start_from} contains NaN or infinite values"
        raise ConfigError(message, key="start_from", code="not-finite")
    return model


def check_start(start_from: str, objective: Objective) -> None:
    """Raise ConfigError unless a run can start from this model.

    model.npy has neither names nor frozen parameters. For a script, it is therefore compared with
    the model.safetensors of its run, if there is one.
    """
    model = read_start(start_from, objective.dimension)
    path = model_file(start_from)
    named_path = path.with_name("model.safetensors")
    has_names = path.name == "model.npy" and named_path.exists()
    if not (has_names and isinstance(objective, ScriptObjective)):
        return

    if name := _first_unrestored(objective, model, saved=TensorFiles(named_path)):
        problem = (
            f"start_from cannot restore {name!r}, because the run in {path.parent} had different "
            "trainable or frozen tensors"
        )
        fix = f"remove start_from, and load {named_path} in the script before comlad.join"
        raise ConfigError(f"{problem}; {fix}", key="start_from", code="mismatch")


def _first_unrestored(
    objective: ScriptObjective, model: NDArray[Any], saved: TensorFiles
) -> str | None:
    """The name of a parameter that would not start from its `saved` values, if any."""
    for name, values in views(objective.layout.parameters, model):
        if name not in saved.stored or not equal_up_to_rounding(values, saved[name]):
            return name

    initial = TensorFiles(Path(objective.problem.initial))
    for name, values in objective.frozen.items():
        if name not in saved.stored or equal_up_to_rounding(values, saved[name]):
            continue
        # An adapter library may keep an unused, frozen copy of a randomly initialized head.
        trainable = (initial[other] for other in objective.layout.parameters)
        if not any(equal_up_to_rounding(values, other) for other in trainable):
            return name
    return None


def read_start_buffers(start_from: str, like: NDArray[Any]) -> NDArray[Any]:
    """Read buffers.npy next to the model; raises ConfigError unless it has the shape of `like`."""
    path = model_file(start_from).with_name("buffers.npy")
    if not len(like):
        return like
    if not path.exists():
        message = f"the model has buffers, such as BatchNorm statistics, but {path} is missing"
        hint = "copy it from the run that saved the model"
        raise ConfigError(f"{message}; {hint}", key="start_from", code="missing")
    return read_start(str(path), len(like), like.dtype)


def start_tables(start_from: str) -> dict[str, Any]:
    """The tables of the run that saved the model; empty if the model is a standalone file."""
    with suppress(ConfigError):
        return read_saved_tables(model_file(start_from).parent)
    return {}


def with_scales_of(problem: Any, table: Mapping[str, Any]) -> Any:
    """Copy any missing feature scales from the [problem] table of an earlier run."""
    missing_keys = [key for key in SCALE_KEYS if key in table and getattr(problem, key) is None]
    return replace(problem, **{key: tuple(table[key]) for key in missing_keys})
