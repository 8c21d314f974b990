"""The key `start_from`: initialize the model from an earlier run or a .npy file."""

import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import DTypeLike, NDArray

from comlad.config import read_saved_tables
from comlad.errors import ConfigError, Notice, join_names
from comlad.problems.datasets import SCALE_KEYS, Encoding, SampleData, Scales, is_on_devices
from comlad_server.records import read_summary

# The largest accepted difference between two runs' feature scales, in standard deviations. A
# different held-out split of the same data shifts the scales by less than this.
_MAX_SHIFT = 0.25


def model_file(start_from: str) -> Path:
    """The path of the model: `start_from` itself, or model.npy if it is a run directory."""
    path = Path(start_from)
    return path / "model.npy" if path.is_dir() else path


def read_start(
    start_from: str, dimension: int | None = None, dtype: DTypeLike = np.float64
) -> NDArray[Any]:
    """Read the model, shape (Q,); raises ConfigError unless it has `dimension` finite values."""
    try:
        with model_file(start_from).open("rb") as file, np.errstate(over="ignore"):
            model = np.lib.format.read_array(file)
            model = model.astype(dtype, casting="same_kind", copy=False)
    except (OSError, TypeError, ValueError) as error:
        message = f"start_from = {start_from!r} is not a finished run or a .npy file ({error})"
        raise ConfigError(message, key="start_from", code="unreadable") from error
    if dimension is not None and model.shape != (dimension,):
        message = f"the model in {start_from} has shape {model.shape}, but [problem] requires"
        raise ConfigError(f"{message} ({dimension},)", key="start_from", code="mismatch")
    if not np.isfinite(model).all():
        message = f"the model in {start_from} contains NaN or infinite values"
        raise ConfigError(message, key="start_from", code="not-finite")
    return model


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


def start_warnings(start_from: str | None, problem: object, seed: int) -> Iterator[Notice]:
    """Warn if the saved model may have been trained on samples that are now held out."""
    if start_from is None or is_on_devices(problem):
        return
    if isinstance(problem, SampleData) and problem.test is not None:  # nothing is held out
        return
    data_seed = getattr(problem, "data_seed", None)
    if data_seed is None:
        data_seed = seed

    prefix = f"start_from = {start_from!r}: that run"
    with suppress(KeyError):  # the model is a standalone file
        tables = start_tables(start_from)
        earlier_seed = tables["problem"].get("data_seed", tables["seed"])
        earlier_test = tables["problem"].get("test")
        if earlier_test is not None and tables["problem"].get("data") != "devices":
            yield Notice(
                "start-had-test-set",
                f"{prefix} held out no samples, so it may have trained on those that are now held "
                f"out; set problem.test = {earlier_test!r}",
            )
        elif earlier_seed != data_seed:
            yield Notice(
                "start-has-different-split",
                f"{prefix} split its data with seed {earlier_seed}, so it may have trained on "
                "samples that are now held out; unless the data has a separate test set, "
                f"set problem.data_seed = {earlier_seed}",
            )
        elif isinstance(problem, SampleData):
            earlier_split = SampleData(held_out=tables["problem"].get("held_out"))
            earlier_fraction = earlier_split.held_out_fraction
            if earlier_fraction < problem.held_out_fraction:
                fix = f"set problem.held_out = {earlier_fraction}"
                yield Notice(
                    "start-held-out-less",
                    f"{prefix} trained on samples that are now held out; {fix}",
                )


def held_out_warnings(start_from: str, problem: SampleData, seed: int) -> Iterator[Notice]:
    """Warn if the saved model was trained on samples that the devices now hold out themselves."""
    summary = None
    with suppress(ConfigError):
        summary = read_summary(model_file(start_from).parent)
    if summary is None or summary.rounds == 0:  # the model's training is unknown
        return

    earlier = summary.experiment
    earlier_fraction = SampleData(held_out=earlier["problem"].get("held_out")).held_out_fraction
    has_held_out = any(claim.metrics is not None for claim in summary.claimed.values())
    if not has_held_out:
        fix = "give the devices different samples with --data, or train with --report"
    elif earlier["seed"] != seed:
        fix = f"set seed = {earlier['seed']}"
    elif earlier_fraction < problem.held_out_fraction:
        fix = f"set problem.held_out = {earlier_fraction}"
    else:
        return
    yield Notice(
        "start-trained-on-device-samples",
        f"start_from = {start_from!r}: that run may have trained on samples that the devices "
        f"now hold out, so their metrics may be too good; {fix}",
    )


def encoding_warnings(start_from: str | None, encoding: Encoding | None) -> list[Notice]:
    """Warn if the saved model was trained with different columns, classes or scales."""
    if start_from is None or encoding is None:
        return []
    try:
        text = model_file(start_from).with_name("model.json").read_text("utf-8")
        saved = Encoding.from_json(json.loads(text))
    except (OSError, KeyError, TypeError, ValueError):  # the model is a standalone file
        return []

    if saved.columns and encoding.columns and saved.columns != encoding.columns:
        difference = f"the columns {join_names(saved.columns)}, in this order"
    elif saved.class_values.tolist() != encoding.class_values.tolist():
        difference = f"the classes {join_names(saved.classes or ['none'])}, in this order"
    elif _any_scales_differ(saved, encoding):
        difference = "different means and standard deviations"
    else:
        return []
    return [
        Notice(
            "start-has-different-encoding",
            f"start_from = {start_from!r}: that run used {difference}, so its model does not match "
            "this data; use the same settings, or expect to train as long as from scratch",
        )
    ]


def _any_scales_differ(saved: Encoding, current: Encoding) -> bool:
    if _scales_differ(saved.scales, current.scales):
        return True
    return _scales_differ(saved.label_scale, current.label_scale)


def _scales_differ(saved: Scales | None, current: Scales | None) -> bool:
    """Return True if a mean or a standard deviation has shifted by more than `_MAX_SHIFT`."""
    if saved is None and current is None:
        return False
    if saved is None or current is None or len(saved.means) != len(current.means):
        return True
    shifts = np.abs(np.subtract(saved, current))  # one row of means, and one of deviations
    return bool((shifts > _MAX_SHIFT * saved.deviations).any())
