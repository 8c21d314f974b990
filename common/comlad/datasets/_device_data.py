"""Federated data, which stays on the devices: `[problem] data = "devices"`.

The server announces the columns or sample shape, the classes and the feature scales. Each device
reads, validates and scales its own samples. The server may have a test set (`test`), which then
provides the default columns and classes. `_disclosure.py` derives the scales from the devices.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from comlad.config import DEVICE_ID, invalid, load_references, require
from comlad.datasets._data import Arrays, Data
from comlad.datasets._encoding import Encoding, Scales, balanced_weights
from comlad.datasets._plausibility import class_warnings, column_warnings
from comlad.datasets._sample_data import SampleData, reading_test_set
from comlad.datasets._samples import Samples, check_data
from comlad.rng import Purpose, device_generator

T = TypeVar("T", bound=SampleData)


def read_device_samples(
    problem: SampleData, source: str, devices: Sequence[int], *, private: bool = False
) -> dict[int, Samples]:
    """Read and arrange the samples of some devices; return them unscaled, by ascending id.

    In `source`, {device} stands for the device id. With `private`, samples with invalid values are
    marked as empty instead of raising ConfigError.
    """
    if len(devices) > 1 and DEVICE_ID not in source:
        hint = "each device of the process needs its own data"
        raise invalid("--data", source, f"must contain {DEVICE_ID}", hint)
    encoding, samples = described_encoding(problem), {}
    for device in sorted(devices):
        # A Python file is executed only if --data names it.
        own = load_references({"data": source.replace(DEVICE_ID, str(device))})["data"]
        read = problem.read_privately if private else problem.read_source
        arrange = encoding.arranged_privately if private else encoding.arranged
        samples[device] = arrange(own, replace(read(own), test=None))
    return samples


def device_column_warnings(problem: SampleData, samples: Mapping[int, Samples]) -> list[str]:
    """Warn about id columns and outliers in the result of `read_device_samples`."""
    encoding = described_encoding(problem)
    return sorted({text for own in samples.values() for text in column_warnings(encoding, own)})


def device_arrays(problem: SampleData, samples: Mapping[int, Samples], subsets: int) -> Arrays:
    """Build N = `subsets` subsets from the result of `read_device_samples`.

    Subset k holds the samples of device k, and f_k is their mean loss. The other subsets are empty.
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
        # Otherwise the server could make one sample overflow, and detect it from the timing.
        is_finite = np.isfinite(features := arrays["features"])
        overflows = ~is_finite.reshape(len(features), -1).all(axis=1)
        arrays["features"] = np.where(is_finite, features, 0)
        arrays["is_empty"] = np.concatenate(empty) | overflows
    return arrays


def hold_out(
    problem: SampleData, arrays: Arrays, keys: Mapping[int, bytes]
) -> tuple[Arrays, dict[int, Arrays]]:
    """Hold out the samples of `device_arrays` on which devices report their metrics.

    `keys` has the random key of each reporting device. Returns the remaining training arrays, and
    the held-out `features` and `labels` by device id.
    """
    sizes = arrays["sizes"].copy()
    ends = np.cumsum(sizes)
    is_kept = np.ones(len(arrays["labels"]), bool)
    held_out: dict[int, Arrays] = {}
    for device, key in keys.items():
        size = int(sizes[device])
        count = round(problem.held_out_fraction * size)
        requirement = "must leave samples for both training and reporting"
        hint = f"device {device} would hold out {count} of its {size} samples"
        require(0 < count < size, "held_out", problem.held_out_fraction, requirement, hint)
        # Unlike a permutation, this keeps most of the selection if samples are appended later.
        order = device_generator(key, Purpose.HELD_OUT, 0).random(size).argsort(kind="stable")
        chosen = ends[device] - size + np.sort(order[:count])
        held_out[device] = {name: arrays[name][chosen] for name in ("features", "labels")}
        is_kept[chosen] = False
        sizes[device] -= count
    kept = {name: arrays[name][is_kept] for name in ("features", "labels")}
    return {**arrays, **kept, "sizes": sizes, "scales": 1 / np.maximum(sizes, 1)}, held_out


def read_test_samples(problem: T) -> tuple[T, Samples | None, tuple[str, ...]]:
    """Read the server's test set.

    Returns:
        The problem with its columns, classes and class weights filled in; the arranged samples, or
        None without `test`; and warnings.
    """
    source = problem.test
    if source is None:
        return problem, None, ()
    warnings: tuple[str, ...] = ()
    with reading_test_set():
        samples = problem.read_source(source).test_set()
        if problem.columns is None and problem.shape is None:
            if samples.columns:
                problem = replace(problem, columns=samples.columns)
            else:
                problem = replace(problem, shape=samples.features.shape[1:])
        if problem.classes is None and (classes := problem.classes_of(source, samples.labels)):
            message = "only one class occurs; list all classes with classes = [...]"
            check_data(len(classes) > 1, source, message, "missing")
            problem = replace(problem, classes=classes)
            warnings = class_warnings(described_encoding(problem))
        encoding = described_encoding(problem)
        samples = encoding.arranged(source, samples)
    if problem.class_weights == "balanced":
        has_all = len(np.unique(samples.labels)) == len(encoding.classes or ())
        hint = "a class is missing from the test set, so the weights cannot be computed"
        require(has_all, "class_weights", "balanced", "must be a list of numbers", hint)
        weights = balanced_weights(np.bincount(samples.labels))
        problem = replace(problem, class_weights=tuple(weights.tolist()))
    return problem, samples, warnings


def described_encoding(problem: SampleData) -> Encoding:
    """The encoding that a problem's settings specify."""
    scales = label_scale = None
    if problem.means and problem.deviations:
        scales = Scales(np.array(problem.means), np.array(problem.deviations))
    if problem.label_scale:
        label_scale = Scales(*np.array(problem.label_scale)[:, None])
    layout = problem.label, problem.sample_shape, problem.columns, problem.class_labels
    return Encoding(*layout, scales, label_scale, problem.has_raw_labels())


def evaluation_data(problem: SampleData, encoding: Encoding, test: Arrays, subsets: int) -> Data:
    """Wrap encoded test samples as the data of an objective that is only evaluated.

    Without test samples, a single all-zero sample determines the model's dimension and dtype.
    """
    train = test or problem.blank_sample(encoding)
    sizes = np.zeros(subsets, np.int64)
    sizes[0] = len(train["labels"])
    train = {**train, "sizes": sizes, **problem.class_arrays(encoding)}
    return Data(train, test, encoding=encoding)


def _joined(parts: list[NDArray[Any]]) -> NDArray[Any]:
    """Concatenate features; if the dtypes differ, uint8 values are scaled to [0, 1]."""
    if len({part.dtype for part in parts}) > 1:
        parts = [part / 255 if part.dtype == np.uint8 else part for part in parts]
    return parts[0] if len(parts) == 1 else np.concatenate(parts)
