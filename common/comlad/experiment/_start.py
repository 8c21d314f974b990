"""The key `start_from`: a saved model as x_0."""

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import DTypeLike, NDArray

from comlad.config import invalid, read_toml, require
from comlad.datasets import SCALE_KEYS, Encoding, SampleData, Scales, is_on_devices, listed
from comlad.errors import ConfigError

# In deviations; other held-out samples of the same table move the scales less.
_MAX_SHIFT = 0.25


def model_file(start_from: str) -> Path:
    """The file that the key names: a .npy file, or model.npy in the directory of a run."""
    path = Path(start_from)
    return path / "model.npy" if path.is_dir() else path


def read_start(
    start_from: str, dimension: int | None = None, dtype: DTypeLike = np.float64
) -> NDArray[Any]:
    """Read the model, shape (Q,).

    Raises:
        ConfigError: The file is missing, or is not one of `dimension` finite numbers.
    """
    try:
        with model_file(start_from).open("rb") as file, np.errstate(over="ignore"):
            model = np.lib.format.read_array(file).astype(dtype, casting="same_kind", copy=False)
    except (OSError, TypeError, ValueError) as error:
        requirement = f"must be the directory of a finished run, or a .npy file ({error})"
        raise invalid("start_from", start_from, requirement) from error
    requirement = f"has shape {model.shape}; must be ({dimension},), as the model of [problem]"
    require(dimension is None or model.shape == (dimension,), "start_from", start_from, requirement)
    require(bool(np.isfinite(model).all()), "start_from", start_from, "must have finite numbers")
    return model


def start_tables(start_from: str) -> dict[str, Any]:
    """The experiment of the run that saved the model; empty if no run did."""
    with suppress(ConfigError):
        return read_toml(model_file(start_from).with_name("experiment.toml"))
    return {}


def with_scales_of(problem: Any, table: Mapping[str, Any]) -> Any:
    """The problem with the scales that it lacks from the [problem] table of an earlier run."""
    lacking = [key for key in SCALE_KEYS if key in table and getattr(problem, key) is None]
    return replace(problem, **{key: tuple(table[key]) for key in lacking})


def start_warnings(start_from: str | None, problem: object, seed: int) -> list[str]:
    """Warn of a model whose run drew other data, and so may have trained on held-out samples."""
    if start_from is None or is_on_devices(problem):
        return []
    own = getattr(problem, "data_seed", None)
    with suppress(KeyError):  # the model is not that of a run
        tables = start_tables(start_from)
        earlier = tables["problem"].get("data_seed", tables["seed"])
        if earlier != (seed if own is None else own):
            return [
                f"start_from = {start_from!r}: that run drew its data with another seed, "
                f"{earlier}, and may have trained on samples that are now held out; must be the "
                "same seed or [problem] data_seed, unless the data has a test set of its own"
            ]
        if isinstance(problem, SampleData):
            held_out = SampleData(held_out=tables["problem"].get("held_out")).held_out_fraction
            if held_out < problem.held_out_fraction:
                return [
                    f"start_from = {start_from!r}: that run has trained on samples that are now "
                    f"held out; [problem] held_out must be the same, {held_out}"
                ]
    return []


def encoding_warnings(start_from: str | None, encoding: Encoding | None) -> list[str]:
    """Warn of a saved model that was trained with other columns, classes or scales."""
    if start_from is None or encoding is None:
        return []
    try:
        text = model_file(start_from).with_name("model.json").read_text("utf-8")
        saved = Encoding.from_json(json.loads(text))
    except (OSError, KeyError, TypeError, ValueError):  # the model is not that of a run
        return []
    if saved.columns and encoding.columns and saved.columns != encoding.columns:
        found = f"the columns {listed(saved.columns)}, in this order"
    elif saved.class_values.tolist() != encoding.class_values.tolist():
        found = f"the classes {listed(saved.classes or ['none'])}, in this order"
    elif _differ(saved.scales, encoding.scales) or _differ(saved.label_scale, encoding.label_scale):
        found = "other means and deviations"
    else:
        return []
    return [
        f"start_from = {start_from!r}: that run had {found}, so that its model predicts "
        "differently here: must be the same, or the model must be trained as long as a new one"
    ]


def _differ(saved: Scales | None, own: Scales | None) -> bool:
    if saved is None or own is None or len(saved.means) != len(own.means):
        return saved is not own
    return bool((np.abs(np.subtract(saved, own)) > _MAX_SHIFT * saved.deviations).any())
