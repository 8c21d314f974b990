"""Data that devices have of their own: `[problem] data = "devices"`.

The server tells them what it expects: the columns or the shape of a sample, the classes, and the
scales of the features. Each device reads, checks and scales its own samples. The server may have
samples to evaluate the model on, `test`, from which columns and classes are taken. The scales come
from the devices: see `_disclosure.py`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import prod
from typing import TYPE_CHECKING, Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from comlad.config import DEVICE_ID, error_context, invalid, load_parts, require
from comlad.datasets._data import Arrays, Data
from comlad.datasets._encoding import Encoding, Scales, balanced_weights
from comlad.datasets._plausibility import class_warnings, column_warnings
from comlad.datasets._samples import Samples
from comlad.errors import ConfigError
from comlad.rng import Purpose, device_generator

if TYPE_CHECKING:
    from comlad.datasets._sample_data import SampleData

T = TypeVar("T", bound="SampleData")

# The value of the key `data`, and the keys that need it.
DEVICES = "devices"
KEYS = ("test", "columns", "shape", "means", "deviations", "label_scale")


def read_device_samples(
    problem: "SampleData", source: str, devices: Sequence[int], *, private: bool = False
) -> dict[int, Samples]:
    """Read and arrange the samples of some devices; returns them by ascending id, unscaled.

    Args:
        problem: The problem with all that the server expects.
        source: Named as in the key `data`, with {device} in place of the device's id.
        devices: The ids of the devices.
        private: Whether a wrong label or a text makes a sample empty, in place of an error.

    Raises:
        ConfigError: The samples of a device cannot be read, or do not fit the problem.
    """
    if len(devices) > 1 and DEVICE_ID not in source:
        requirement = f"must have {DEVICE_ID} in place of the id, to name the data of each device"
        raise invalid("--data", source, requirement)
    encoding, samples = described_encoding(problem), {}
    for device in sorted(devices):
        # Runs a Python file only if the option names it.
        own = load_parts({"data": source.replace(DEVICE_ID, str(device))})["data"]
        read = problem.read_privately if private else problem.read_source
        arrange = encoding.arranged_privately if private else encoding.arranged
        samples[device] = arrange(own, replace(read(own), test=None))
    return samples


def device_column_warnings(problem: "SampleData", samples: Mapping[int, Samples]) -> list[str]:
    """Warn of ids and extreme values in the samples of `read_device_samples`, once of each."""
    encoding = described_encoding(problem)
    return sorted({text for own in samples.values() for text in column_warnings(encoding, own)})


def device_arrays(problem: "SampleData", samples: Mapping[int, Samples], subsets: int) -> Arrays:
    """The training data of some devices; subset k has the samples of device k, f_k is their mean.

    Args:
        problem: The problem with all that the server expects.
        samples: Those of `read_device_samples`; the subsets of other devices are empty.
        subsets: N, the number of all devices.
    """
    encoding = described_encoding(problem)
    parts = [problem.encoded(encoding, own.features, own.labels) for own in samples.values()]
    sizes = np.zeros(subsets, np.int64)
    sizes[list(samples)] = [len(part["labels"]) for part in parts]
    arrays = {
        "features": _joined([part["features"] for part in parts]),
        "labels": np.concatenate([part["labels"] for part in parts]),
        "sizes": sizes,
        "scales": 1 / np.maximum(sizes, 1),
        **problem.class_arrays(encoding),
    }
    if empty := [own.is_empty for own in samples.values() if own.is_empty is not None]:
        # The server's scales can let chosen samples overflow, which must not slow down each round.
        is_finite = np.isfinite(features := arrays["features"])
        overflows = ~is_finite.reshape(len(features), -1).all(axis=1)
        arrays["features"] = np.where(is_finite, features, 0)
        arrays["is_empty"] = np.concatenate(empty) | overflows
    return arrays


def hold_out(
    problem: "SampleData", arrays: Arrays, keys: Mapping[int, bytes]
) -> tuple[Arrays, dict[int, Arrays]]:
    """Hold out a part of the samples of some devices, on which they report.

    Args:
        problem: The problem; `held_out` is the fraction.
        arrays: Those of `device_arrays`.
        keys: By device id, the random key from which the part is drawn.

    Returns:
        The arrays without these samples; and the samples by device id, as `features` and `labels`.

    Raises:
        ConfigError: A device has too few samples.
    """
    sizes = arrays["sizes"].copy()
    ends = np.cumsum(sizes)
    is_kept = np.ones(len(arrays["labels"]), bool)
    held_out: dict[int, Arrays] = {}
    for device, key in keys.items():
        size = int(sizes[device])
        count = round(problem.held_out_fraction * size)
        requirement = f"leaves device {device} {count} of {size} samples to report on, and "
        requirement += f"{size - count} to train on: must be one or more of each"
        require(0 < count < size, "held_out", problem.held_out_fraction, requirement)
        # So that nearly all of them are held out again when more samples have been added.
        order = device_generator(key, Purpose.HELD_OUT, 0).random(size).argsort(kind="stable")
        chosen = ends[device] - size + np.sort(order[:count])
        held_out[device] = {name: arrays[name][chosen] for name in ("features", "labels")}
        is_kept[chosen] = False
        sizes[device] -= count
    kept = {name: arrays[name][is_kept] for name in ("features", "labels")}
    return {**arrays, **kept, "sizes": sizes, "scales": 1 / np.maximum(sizes, 1)}, held_out


def read_test_samples(problem: T) -> tuple[T, Samples | None, tuple[str, ...]]:
    """Read the server's own samples.

    Returns:
        The problem with its columns, classes and class weights; the arranged samples, None without
        `test`; and warnings.

    Raises:
        ConfigError: The samples cannot be read, or do not fit the problem.
    """
    source = problem.test
    if source is None:
        return problem, None, ()
    warnings: tuple[str, ...] = ()
    with error_context("test:"):
        samples = problem.read_source(source).test_set()
        if problem.columns is None and problem.shape is None:
            if samples.columns:
                problem = replace(problem, columns=samples.columns)
            else:
                problem = replace(problem, shape=samples.features.shape[1:])
        if problem.classes is None and (classes := problem.classes_of(source, samples.labels)):
            requirement = "has one class: the experiment must name all in classes = [...]"
            require(len(classes) > 1, "data", source, requirement)
            problem = replace(problem, classes=classes)
            warnings = class_warnings(described_encoding(problem))
        encoding = described_encoding(problem)
        samples = encoding.arranged(source, samples)
    if problem.class_weights == "balanced":
        has_all = len(np.unique(samples.labels)) == len(encoding.classes or ())
        require(has_all, "class_weights", "balanced", "must be numbers, since test lacks a class")
        weights = balanced_weights(np.bincount(samples.labels))
        problem = replace(problem, class_weights=tuple(weights.tolist()))
    return problem, samples, warnings


def described_encoding(problem: "SampleData") -> Encoding:
    """The encoding that the keys of a problem describe."""
    scales = label_scale = None
    if problem.means and problem.deviations:
        scales = Scales(np.array(problem.means), np.array(problem.deviations))
    if problem.label_scale:
        label_scale = Scales(*np.array(problem.label_scale)[:, None])
    shape, classes = _sample_shape(problem), problem.class_labels
    return Encoding(problem.label, shape, problem.columns, classes, scales, label_scale)


def evaluation_data(problem: "SampleData", encoding: Encoding, test: Arrays, subsets: int) -> Data:
    """The data of an objective whose loss and accuracy are those of encoded test samples.

    Without such samples there is one of zeros, for the dimension and the type of the model.
    """
    train = test or problem.blank_sample(encoding)
    sizes = np.zeros(subsets, np.int64)
    sizes[0] = len(train["labels"])
    train = {**train, "sizes": sizes, **problem.class_arrays(encoding)}
    return Data(train, test, encoding=encoding)


def check_keys(problem: "SampleData") -> None:
    """Raise ConfigError unless the keys of a problem fit `data = "devices"` and each other."""
    for key in ("owner", "split", "split_among", "sizes"):
        requirement = 'must be left out with data = "devices": each has data of its own'
        require(getattr(problem, key) is None, key, getattr(problem, key), requirement)
    requirement = 'must be "equal" or "samples" with data = "devices": none knows its share'
    require(problem.weights != "scaled", "weights", problem.weights, requirement)
    columns, shape, classes = problem.columns, problem.shape, problem.classes
    means, deviations = problem.means or (), problem.deviations or ()
    if problem.test is None:
        missing = [] if columns or shape else ["columns (or shape)"]
        if classes is None and not problem.takes_numbers():
            missing.append("classes")
        if problem.class_weights == "balanced":
            missing.append("class_weights as numbers")
        if missing:
            raise ConfigError(f"test is missing: must be given, or else {' and '.join(missing)}")
    require(columns is None or shape is None, "shape", shape, "must be left out with columns")
    distinct = columns is None or len({*columns, problem.label}) == len(columns) + 1 > 1
    require(distinct, "columns", columns, "must be different names, without that of the label")
    require(shape is None or min(shape, default=0) > 0, "shape", shape, "must be numbers above 0")
    count = len(means) if columns is None and shape is None else prod(_sample_shape(problem))
    fits = len(means) == len(deviations) and len(means) in (0, count)
    requirement = f"must be {count} numbers as the means, one for each feature"
    require(fits, "deviations", deviations, requirement)
    require(bool(np.isfinite(means).all()), "means", means, "must be finite")
    valid = all(0 <= deviation < np.inf for deviation in deviations)
    require(valid, "deviations", deviations, "must be finite and at least 0")
    if (scale := problem.label_scale) is not None:
        require(problem.is_regression(), "label_scale", scale, "must be left out with classes")
        valid = len(scale) == 2 and bool(np.isfinite(scale).all()) and scale[1] > 0
        require(valid, "label_scale", scale, "must be a mean and a deviation above 0")


def _sample_shape(problem: "SampleData") -> tuple[int, ...]:
    return (len(problem.columns),) if problem.columns else problem.shape or ()


def _joined(parts: list[NDArray[Any]]) -> NDArray[Any]:
    """The features of several devices, bytes as numbers from 0 to 1 unless all are bytes."""
    if len({part.dtype for part in parts}) > 1:
        parts = [part / 255 if part.dtype == np.uint8 else part for part in parts]
    return parts[0] if len(parts) == 1 else np.concatenate(parts)
