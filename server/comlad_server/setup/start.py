"""The key `start_from`: initialize the model from an earlier run, a checkpoint or a .npy file."""

import zlib
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import DTypeLike, NDArray

from comlad.arrays.tensor_files import TensorFiles
from comlad.arrays.tensors import equal_up_to_rounding, views
from comlad.config.saved import read_saved_tables, refuse_outdated_run
from comlad.errors import ConfigError, brief
from comlad.experiment.saved_paths import absolute_from
from comlad.problems import Objective, ScriptObjective
from comlad_server.records.checkpoint_format import read_checkpoint


def model_file(start_from: str) -> Path:
    """The path of the model: `start_from` itself, or model.npy if it is a run directory."""
    path = Path(start_from)
    return path / "model.npy" if path.is_dir() else path


def _is_checkpoint(start_from: str) -> bool:
    return model_file(start_from).suffix == ".npz"


def _read_checkpoint_arrays(start_from: str) -> dict[str, NDArray[Any]]:
    try:
        _, arrays = read_checkpoint(Path(start_from))
    except ConfigError as error:
        message = f"start_from = {brief(start_from)} {error}"
        raise ConfigError(message, key="start_from", code="unreadable") from error
    return arrays


def _read_vector(start_from: str) -> NDArray[Any]:
    if _is_checkpoint(start_from):
        return _read_checkpoint_arrays(start_from)["model"]

    with model_file(start_from).open("rb") as file:
        return np.lib.format.read_array(file)


def read_start(
    start_from: str, dimension: int | None = None, dtype: DTypeLike = np.float64
) -> NDArray[Any]:
    """Read the model, shape (Q,); raises ConfigError unless it has `dimension` finite values."""
    refuse_outdated_run(model_file(start_from).parent)
    try:
        with np.errstate(over="ignore"):
            model = _read_vector(start_from).astype(dtype, casting="same_kind", copy=False)
    except (OSError, TypeError, ValueError) as error:
        message = (
            f"start_from = {brief(start_from)} is not a finished run or a .npy file ({error}); "
            "for an unfinished run, name an .npz file in its checkpoints/"
        )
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
    the model.safetensors of its run, if there is one. A checkpoint has a checksum of its tensors.
    """
    model = read_start(start_from, objective.dimension)
    if not isinstance(objective, ScriptObjective):
        return

    if _is_checkpoint(start_from):
        _check_layout(start_from, objective)
        return

    path = model_file(start_from)
    named_path = path.with_name("model.safetensors")
    if path.name != "model.npy" or not named_path.exists():
        return

    if name := _first_unrestored(objective, model, saved=TensorFiles(named_path)):
        problem = (
            f"start_from cannot restore {name!r}, because the run in {path.parent} had different "
            "trainable or frozen tensors"
        )
        fix = f"remove start_from, and load {named_path} in the script before comlad.join"
        raise ConfigError(f"{problem}; {fix}", key="start_from", code="mismatch")


def _check_layout(checkpoint: str, objective: ScriptObjective) -> None:
    """Raise ConfigError unless the script of the checkpoint's run had the same tensors.

    The training data of a script is its layout, which also summarizes the frozen tensors.
    """
    header, _ = read_checkpoint(Path(checkpoint))
    is_from_script = header["experiment"]["problem"]["kind"] == "script"
    if is_from_script and header["data_crc32"] != zlib.crc32(objective.layout.to_json().encode()):
        problem = f"the run of {checkpoint} had different trainable or frozen tensors"
        fix = "build that run's model in the script, and load its initial file before comlad.join"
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
    """Read the buffers of the model; raises ConfigError unless they have the shape of `like`."""
    path = model_file(start_from).with_name("buffers.npy")
    if not len(like):
        return like
    if _is_checkpoint(start_from):
        buffers = _read_checkpoint_arrays(start_from).get("buffers", like[:0])
        if buffers.shape != like.shape:
            message = f"{start_from} has {len(buffers)} buffer values instead of {len(like)}"
            raise ConfigError(message, key="start_from", code="mismatch")
        return buffers.astype(like.dtype, copy=False)
    if not path.exists():
        message = f"the model has buffers, such as BatchNorm statistics, but {path} is missing"
        hint = "copy it from the run that saved the model"
        raise ConfigError(f"{message}; {hint}", key="start_from", code="missing")
    return read_start(str(path), len(like), like.dtype)


def start_tables(start_from: str) -> dict[str, Any]:
    """The tables of the run that saved the model; empty if the model is a standalone file."""
    with suppress(ConfigError):
        folder = model_file(start_from).parent
        run = folder.parent if _is_checkpoint(start_from) else folder
        return absolute_from(run, read_saved_tables(run))
    return {}
