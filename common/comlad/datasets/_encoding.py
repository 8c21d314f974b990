"""The encoding of samples for a model: the order of columns, their scales, and the classes.

The server's data, that of each device, and samples to be predicted all pass through one `Encoding`.
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from math import prod
from typing import Any, NamedTuple

import numpy as np

from comlad.config import invalid, require
from comlad.datasets._samples import TRUTH_VALUES, Array, Samples, is_number, listed

ASKS_FOR_REGRESSION = (
    'is it a regression? That is kind = "ridge-regression", or "torch" with loss = "mse"'
)


class Scales(NamedTuple):
    """Means and standard deviations of some columns, both of shape (P,); 0 for a constant one."""

    means: Array
    deviations: Array

    @classmethod
    def of(cls, values: Array) -> "Scales":
        """The scales of m samples, shape (m, …)."""
        values = values.reshape(len(values), -1)
        varies = np.ptp(values, axis=0) > 0  # rounding can give equal numbers a deviation above 0
        return cls(
            np.where(varies, values.mean(axis=0, dtype=np.float64), values[0]),
            np.where(varies, values.std(axis=0, dtype=np.float64), 0),
        )

    def standardized(self, values: Array) -> Array:
        """(values − mean) / deviation for samples of shape (m, …); 0 where the deviation is 0."""
        result: Array = values.reshape(len(values), -1) - self.means
        result /= np.where(self.deviations > 0, self.deviations, np.inf)
        return result.reshape(values.shape)


@dataclass(frozen=True, slots=True, eq=False)
class Encoding:
    """The way from the samples of a source to the numbers that a model gets.

    Args:
        label: The column of the labels in tables.
        shape: The shape of a sample.
        columns: The names of the features in the model's order; None if they have none.
        classes: The labels of the classes 0 … K−1; None if labels are numbers.
        scales: Of the features; None: they stay as they are.
        label_scale: Of labels that are numbers; None: they stay as they are.
    """

    label: str
    shape: tuple[int, ...]
    columns: tuple[str, ...] | None = None
    classes: tuple[str, ...] | None = None
    scales: Scales | None = None
    label_scale: Scales | None = None

    @classmethod
    def from_json(cls, table: Mapping[str, Any]) -> "Encoding":
        """The encoding in the contents of model.json."""
        columns, classes, label_scale = table["columns"], table["classes"], table["label_scale"]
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
        """The classes as pandas reads them: truth values, whole numbers, or else strings."""
        names = np.array(self.classes or (), np.str_)
        if sorted(name.lower() for name in names) == sorted(TRUTH_VALUES):
            return np.array([name.lower() == "true" for name in names])
        with suppress(ValueError, OverflowError):
            if ((numbers := names.astype(np.int64)).astype(np.str_) == names).all():
                return numbers
        return names

    @property
    def feature_names(self) -> tuple[str, ...]:
        """The names of the columns, or their positions, for messages."""
        return self.columns or tuple(f"feature {i}" for i in range(prod(self.shape)))

    def arranged(self, source: str, samples: Samples) -> Samples:
        """The samples with their columns in the model's order, and classes as 0 … K−1; unscaled.

        Raises:
            ConfigError: They have other columns, another shape, or a label of no class.
        """
        features, labels = self.arranged_features(source, samples), samples.labels
        test = samples.test and (
            self.arranged_features(source, samples.test_set()),
            self.coded(source, samples.test[1]),
        )
        return replace(samples, features=features, labels=self.coded(source, labels), test=test)

    def arranged_privately(self, source: str, samples: Samples) -> Samples:
        """Arrange samples without an error that depends on a value; a wrong label empties one.

        A server names the label's column and the classes. If a device left at a label of no class,
        the server could ask for any value of any column whether some sample has it.

        Raises:
            ConfigError: They have other columns or another shape.
        """
        right = "must not be a LIBSVM file with --ledger: one sample can decide its width"
        require(not samples.omits_zeros, "data", source, right)
        features = self.arranged_features(source, samples)
        found, inverse = np.unique(samples.labels, return_inverse=True)
        names = [normal_name(_name(label)) for label in found.tolist()]
        if self.classes is None:
            values = [float(label) if is_number(str(label)) else np.nan for label in found.tolist()]
        else:
            codes = {normal_name(name): code for code, name in enumerate(self.classes)}
            values = [codes.get(name, np.nan) for name in names]
        labels = np.array(values)[inverse]
        is_empty = ~np.isfinite(labels)
        if samples.is_empty is not None:
            is_empty |= samples.is_empty
        labels = np.where(is_empty, 0, labels).astype(np.int64 if self.classes else np.float64)
        return replace(samples, features=features, labels=labels, is_empty=is_empty)

    def scaled(self, features: Array, labels: Array) -> dict[str, Array]:
        """The arrays `features` and `labels` of arranged samples."""
        return {
            "features": self.scales.standardized(features) if self.scales else features,
            "labels": self.label_scale.standardized(labels) if self.label_scale else labels,
        }

    def decoded(self, outputs: Array) -> Array:
        """The labels that a model's outputs predict, given as shape (m, K), or (m, 1) numbers."""
        if self.classes is not None:
            return self.class_values[outputs.argmax(axis=1)]  # type: ignore[no-any-return]
        mean, deviation = self.label_scale or (np.zeros(1), np.ones(1))
        numbers: Array = outputs[:, 0] * deviation + mean
        return numbers

    def arranged_features(self, source: str, samples: Samples) -> Array:
        """The features, in the order of the columns if the source has names, too."""
        features, found, expected, shape = (
            samples.features,
            samples.columns,
            self.columns,
            self.shape,
        )
        if expected is None or found is None:
            # By position the columns of two files could mean different things.
            right = "has columns with names: the experiment must name them in [problem] columns"
            require(found is None, "data", source, right)
            if samples.omits_zeros and len(shape) == 1 and features.shape[1] < shape[0]:
                features = np.pad(features, ((0, 0), (0, shape[0] - features.shape[1])))
            requirement = f"a sample has the shape {features.shape[1:]}: must be {shape}"
            require(features.shape[1:] == shape, "data", source, requirement)
        elif found != expected:
            faults = {
                "lacks": [name for name in expected if name not in found],
                "must not have": [name for name in found if name not in expected],
            }
            if texts := [f"{fault} {listed(names)}" for fault, names in faults.items() if names]:
                requirement = f"must have the columns {listed([*expected, self.label])}"
                raise invalid("data", source, f"{' and '.join(texts)}: {requirement}")
            features = features[:, [found.index(name) for name in expected]]
        return np.ascontiguousarray(features)  # the order in memory changes the last bits of sums

    def coded(self, source: str, labels: Array) -> Array:
        """The labels as classes 0 … K−1, or as numbers if no classes are expected."""
        if labels.ndim > 1:  # one for each token
            return labels
        if self.classes is None:
            if labels.dtype.kind == "U":
                first = int(np.argmin([is_number(label) for label in labels]))
                requirement = "has names as labels: must have numbers for a regression"
                found_name = f"sample {first + 1} has {str(labels[first])!r}"
                raise invalid("data", source, f"{requirement} ({found_name})")
            return labels.astype(np.float64)
        exact = {name: code for code, name in enumerate(self.classes)}
        by_value = {normal_name(name): code for name, code in exact.items()}
        found, inverse = np.unique(labels, return_inverse=True)
        codes = []
        for label in found.tolist():
            name = _name(label)
            codes.append(exact.get(name, by_value.get(normal_name(name))))
            if codes[-1] is None:
                sample = int((labels == label).argmax()) + 1
                every = listed([f'"{each}"' for each in (*self.classes, name)])
                requirement = (
                    f"sample {sample} has the label {name!r}: must be one of "
                    f"{listed(self.classes)}, or the experiment must have classes = [{every}]"
                )
                raise invalid("data", source, requirement)
        return np.array(codes, np.int64)[inverse]


def class_names(source: str, labels: Array) -> tuple[str, ...]:
    """The different labels as text, in ascending order.

    Raises:
        ConfigError: A label is a fraction.
    """
    found = np.unique(labels)
    if found.dtype.kind == "f" and (fractions := found[found % 1 != 0]).size:
        requirement = f"has the label {fractions[0]:g}: must be whole numbers or names"
        raise invalid("data", source, f"{requirement}; {ASKS_FOR_REGRESSION}")
    return tuple(map(_name, found.tolist()))


def balanced_weights(counts: Array) -> Array:
    """Weights with which classes of so many samples count the same; 1 for one without any."""
    weights: Array = counts.mean() / np.where(counts > 0, counts, counts.mean())
    return weights


def normal_name(label: object) -> str:
    """A label as text, the same for 1, 1.0 and "1", and for pandas' True and R's TRUE."""
    try:
        number = float(str(label))
    except ValueError:
        return str(label).title() if str(label).lower() in TRUTH_VALUES else str(label)
    return _name(number) if abs(number) < 2**53 and "_" not in str(label) else str(label)


def _name(label: object) -> str:
    return str(int(label)) if isinstance(label, float) and label % 1 == 0 else str(label)
