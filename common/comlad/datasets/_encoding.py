"""Encode samples for a model: column order, standardization and class indices.

The server's data, each device's data and samples to predict all pass through the same `Encoding`.
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from math import prod
from typing import Any, NamedTuple

import numpy as np

from comlad.datasets._samples import Array, Samples, check_data, data_error, is_number
from comlad.errors import listed

REGRESSION_HINT = 'for a regression, use kind = "ridge-regression", or "torch" with loss = "mse"'
# The dtypes that cannot be sent to a device, and their replacements.
_WIDENED = dict.fromkeys(("int8", "int16", "int32", "uint16", "uint32", "uint64"), "int64")
_WIDENED["float16"] = "float32"


class Scales(NamedTuple):
    """The means and standard deviations of P columns, both of shape (P,)."""

    means: Array
    deviations: Array

    @classmethod
    def of(cls, values: Array) -> "Scales":
        """Compute the scales of samples of shape (m, …)."""
        values = values.reshape(len(values), -1)
        varies = np.ptp(values, axis=0) > 0  # std() of equal numbers can be nonzero due to rounding
        return cls(
            np.where(varies, values.mean(axis=0, dtype=np.float64), values[0]),
            np.where(varies, values.std(axis=0, dtype=np.float64), 0),
        )

    def standardized(self, values: Array) -> Array:
        """Standardize samples of shape (m, …); constant columns become 0."""
        result: Array = values.reshape(len(values), -1) - self.means
        result /= np.where(self.deviations > 0, self.deviations, np.inf)
        return result.reshape(values.shape)


@dataclass(frozen=True, slots=True, eq=False)
class Encoding:
    """The mapping from raw samples to a model's inputs and targets.

    Samples are first *arranged* (columns in the model's order, classes as 0 … K−1), then *scaled*.
    """

    label: str  # the name of the label column in tables
    shape: tuple[int, ...]  # of one sample
    columns: tuple[str, ...] | None = None  # in the model's order; None if features are unnamed
    classes: tuple[str, ...] | None = None  # the names of the classes 0 … K−1; None in a regression
    scales: Scales | None = None  # of the features; None leaves them unchanged
    label_scale: Scales | None = None  # of regression targets; None leaves them unchanged
    raw_labels: bool = False  # without classes, labels keep their values, shape and dtype

    @classmethod
    def from_json(cls, table: Mapping[str, Any]) -> "Encoding":
        """Read the encoding from the contents of model.json."""
        columns = table["columns"]
        classes = table["classes"]
        label_scale = table["label_scale"]
        return cls(
            table["label"],
            tuple(table["shape"]),
            columns and tuple(columns),
            classes and tuple(map(str, classes)),
            table["deviations"] and Scales(np.array(table["means"]), np.array(table["deviations"])),
            label_scale and Scales(*np.array(label_scale)[:, None]),
        )

    @property
    def class_values(self) -> Array:
        """The classes with the type that pandas would infer: booleans, integers or strings."""
        names = np.array(self.classes or (), np.str_)
        if sorted(name.lower() for name in names) == ["false", "true"]:
            return np.array([name.lower() == "true" for name in names])
        with suppress(ValueError, OverflowError):
            if ((numbers := names.astype(np.int64)).astype(np.str_) == names).all():
                return numbers
        return names

    @property
    def feature_names(self) -> tuple[str, ...]:
        """The column names for messages; unnamed features are numbered."""
        return self.columns or tuple(f"feature {i}" for i in range(prod(self.shape)))

    def arranged(self, source: str, samples: Samples) -> Samples:
        """Reorder the columns and convert classes to indices; raises ConfigError on a mismatch."""
        features = self.arranged_features(source, samples)
        if samples.test:
            test = self.arranged(source, samples.test_set())
            samples = replace(samples, test=(test.features, test.labels))
        labels = self.arranged_labels(source, samples.labels)
        return replace(samples, features=features, labels=labels)

    def arranged_privately(self, source: str, samples: Samples) -> Samples:
        """Like `arranged`, but mark samples with an invalid label as empty instead of raising.

        The server chooses the label column and the classes. If an unknown label made a device
        exit, the server could test whether any value occurs in any column.
        """
        problem = "--ledger cannot use LIBSVM files, where one sample can change the feature count"
        check_data(not samples.omits_zeros, source, problem, "conflict")
        features = self.arranged_features(source, samples)
        if samples.labels.ndim > 1 or (self._keeps(samples.labels) and samples.is_empty is None):
            samples = self.arranged(source, samples)  # depends only on shapes and dtypes
            return replace(samples, is_empty=np.zeros(len(features), bool))
        if self.classes is None:
            texts = map(str, samples.labels.tolist())
            labels = np.array([float(text) if is_number(text) else np.nan for text in texts])
        else:
            labels = self.class_indices(samples.labels)
        is_empty = labels < 0 if self.classes else ~np.isfinite(labels)
        if samples.is_empty is not None:
            is_empty |= samples.is_empty
        labels = np.where(is_empty, 0, labels)
        return replace(samples, features=features, labels=labels, is_empty=is_empty)

    def decoded(self, outputs: Array) -> Array:
        """Convert model outputs, shape (m, K) or (m, 1) in a regression, to predicted labels."""
        if self.classes is not None:
            return self.class_values[outputs.argmax(axis=1)]  # type: ignore[no-any-return]
        mean, deviation = self.label_scale or (np.zeros(1), np.ones(1))
        return np.asarray(outputs[:, 0] * deviation + mean)

    def arranged_features(self, source: str, samples: Samples) -> Array:
        """The features in the model's column order."""
        features = samples.features
        found = samples.columns
        expected = self.columns
        if expected is None or found is None:
            # Matching by position could silently mix up the columns of two files.
            problem = "the columns have names, so they must be listed in [problem] columns"
            check_data(found is None, source, problem, "mismatch")
            if samples.omits_zeros and len(self.shape) == 1 and features.shape[1] < self.shape[0]:
                features = np.pad(features, ((0, 0), (0, self.shape[0] - features.shape[1])))
            problem = f"samples have shape {features.shape[1:]}, but the model expects {self.shape}"
            check_data(features.shape[1:] == self.shape, source, problem, "mismatch")
        elif found != expected:
            faults = {
                "missing columns": [name for name in expected if name not in found],
                "unexpected columns": [name for name in found if name not in expected],
            }
            if texts := [f"{fault}: {listed(names)}" for fault, names in faults.items() if names]:
                texts.append(f"the model expects {listed([*expected, self.label])}")
                raise data_error(source, "; ".join(texts), "mismatch")
            features = features[:, [found.index(name) for name in expected]]
        return np.ascontiguousarray(features)  # the memory layout affects floating-point rounding

    def arranged_labels(self, source: str, labels: Array) -> Array:
        """Convert labels to class indices 0 … K−1, or to floats in a regression."""
        if self._keeps(labels):
            problem = "labels are booleans; convert them to integers or floats, or set classes"
            check_data(labels.dtype != bool, source, problem, "wrong-type")
            return labels.astype(_WIDENED.get(labels.dtype.name, labels.dtype), copy=False)
        problem = f"labels has shape {labels.shape}; expected one label per sample"
        fix = 'for several, use kind = "torch" with a custom loss, or comlad.join'
        check_data(labels.ndim == 1, source, f"{problem}; {fix}", "mismatch")
        if self.classes is None:
            if labels.dtype.kind == "U":
                first = int(np.argmin([is_number(label) for label in labels]))
                problem = f"sample {first + 1} has the label {str(labels[first])!r}"
                raise data_error(source, f"{problem}, but a regression needs numbers", "wrong-type")
            return labels.astype(np.float64)
        if (indices := self.class_indices(labels)).min() < 0:
            name = _name(labels[indices.argmin()].item())
            every = listed([f'"{each}"' for each in (*self.classes, name)])
            problem = f"sample {indices.argmin() + 1} has the unknown label {name!r}"
            fix = f"to allow it, set [problem] classes = [{every}]"
            raise data_error(source, f"{problem}; {fix}", "unknown-name")
        return indices

    def class_indices(self, labels: Array) -> Array:
        """The index of each label's class, or −1 if the label is unknown."""
        exact = {name: index for index, name in enumerate(self.classes or ())}
        by_value = {normalized_label(name): index for name, index in exact.items()}
        found, inverse = np.unique(labels, return_inverse=True)
        names = map(_name, found.tolist())
        indices = [exact.get(name, by_value.get(normalized_label(name), -1)) for name in names]
        return np.array(indices, np.int64)[inverse]

    def _keeps(self, labels: Array) -> bool:
        return self.raw_labels and self.classes is None and labels.dtype.kind != "U"


def class_names(source: str, labels: Array) -> tuple[str, ...]:
    """The distinct labels as text, in ascending order."""
    found = np.unique(labels)
    if found.dtype.kind == "f" and (fractions := found[found % 1 != 0]).size:
        problem = f"the label {fractions[0]:g} is neither an integer nor a class name"
        raise data_error(source, f"{problem}; {REGRESSION_HINT}", "wrong-type")
    return tuple(map(_name, found.tolist()))


def normalized_label(label: object) -> str:
    """Normalize a label, so that 1, 1.0 and "1" are equal, as are pandas' True and R's TRUE."""
    try:
        number = float(str(label))
    except ValueError:
        return str(label).title() if str(label).lower() in ("false", "true") else str(label)
    return _name(number) if abs(number) < 2**53 and "_" not in str(label) else str(label)


def _name(label: object) -> str:
    return str(int(label)) if isinstance(label, float) and label % 1 == 0 else str(label)
