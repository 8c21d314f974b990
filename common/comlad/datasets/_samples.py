"""Samples as a source has them, before they are split into subsets."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from numbers import Real
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.config import invalid, require

Array = NDArray[Any]

# As R, pandas, SQL, spreadsheets and UCI's data sets write them. "None" is often a class.
MISSING_VALUES = frozenset(
    {"", "NA", "N/A", "n/a", "#N/A", "<NA>", "NaN", "nan", "NULL", "null", "?"}
)
TRUTH_VALUES = {"true": 1.0, "false": 0.0}

_SHOWN = 10  # names in a message


@dataclass(frozen=True, slots=True)
class Samples:
    """Labelled samples, and the source's own test set if it has one.

    Args:
        features: Numbers of any shape (m, …): float32, float64, or uint8 for pixels of images.
        labels: Classes, as whole numbers or strings, or real targets; shape (m,).
        owners: Whose sample it is, such as a user or a hospital; shape (m,).
        test: The features and labels of the test set.
        columns: The names of the features, if the source has columns.
        omits_zeros: Whether the source may lack the last features, if they are 0 in all samples.
        has_labels: False for samples whose labels are to be predicted; `labels` are then zeros.
        is_empty: With a ledger, the samples that add nothing to a gradient, shape (m,).
    """

    features: Array
    labels: Array
    owners: Array | None = None
    test: tuple[Array, Array] | None = None
    columns: tuple[str, ...] | None = None
    omits_zeros: bool = False
    has_labels: bool = True
    is_empty: Array | None = None

    @classmethod
    def checked(
        cls,
        data: str,
        features: Any,
        labels: Any,
        *,
        owners: Any = None,
        test: Any = None,
        columns: tuple[str, ...] | None = None,
    ) -> "Samples":
        """The samples with arrays of the types above.

        Raises:
            ConfigError: They are not samples; names the key `data` and its value.
        """
        columns = columns or _column_names(features)
        features, labels = _pair(data, features, labels, "")
        if owners is not None:
            owners = np.asarray(owners)
            requirement = f"owners has shape {owners.shape}: must be {labels.shape}, as of labels"
            require(owners.shape == labels.shape, "data", data, requirement)
        if test is not None:
            found_columns = _column_names(test[0]) or columns
            requirement = "test_features must have the columns of features, in the same order"
            require(columns in (None, found_columns), "data", data, requirement)
            test = _pair(data, test[0], test[1], "test_")
            found, needed = (f"{x.dtype} {x.shape[1:]}" for x in (test[0], features))
            requirement = f"test samples are {found}: must be {needed}, as in training"
            require(found == needed, "data", data, requirement)
        return cls(features, labels, owners, test, columns)

    @classmethod
    def unlabelled(
        cls, data: str, features: Array, columns: tuple[str, ...] | None = None
    ) -> "Samples":
        """Checked samples without labels."""
        samples = cls.checked(data, features, np.zeros(features.shape[:1]), columns=columns)
        return replace(samples, has_labels=False)

    def test_set(self) -> "Samples":
        """The source's test set; all samples if it has none."""
        if self.test is None:
            return self
        return replace(self, features=self.test[0], labels=self.test[1], owners=None, test=None)


def listed(names: Sequence[str]) -> str:
    """Names for a message; of many the first ten, and how many more."""
    more = f" and {len(names) - _SHOWN} more" if len(names) > _SHOWN else ""
    return ", ".join(names[:_SHOWN]) + more


def is_number(text: str) -> bool:
    try:
        float(text)
    except ValueError:
        return False
    return "_" not in text  # Python ignores it between digits


def _column_names(features: Any) -> tuple[str, ...] | None:
    """The names of a DataFrame's columns, if they are different strings."""
    names = tuple(getattr(features, "columns", ()))
    are_names = all(isinstance(name, str) for name in names) and len({*names}) == len(names)
    return names if names and are_names else None


def _typed(values: Any) -> Array:
    """An array of strings or numbers in place of Python objects, which pandas has for texts."""
    array = np.asarray(values)
    if array.dtype != object:
        return array
    if all(isinstance(value, Real | np.bool_) for value in array.flat):
        return array.astype(np.float64)
    if any(isinstance(value, str) for value in array.flat):
        texts = ["" if value is None else str(value) for value in array.flat]
        return np.array(texts).reshape(array.shape)
    return array


def _pair(data: str, features: Any, labels: Any, prefix: str) -> tuple[Array, Array]:
    requirement = f"{prefix}features are a sparse matrix: must be dense, as from .toarray()"
    require(not hasattr(features, "toarray"), "data", data, requirement)
    try:
        features, labels = _typed(features), _typed(labels)
    except Exception as error:  # such as a RuntimeError of torch
        requirement = f"{prefix}features and {prefix}labels must be numpy arrays ({error})"
        raise invalid("data", data, requirement) from error
    if features.dtype.kind not in "biuf":
        raise invalid("data", data, f"{prefix}features must be finite numbers")
    if not (finite := np.isfinite(features)).all():
        first = tuple(np.argwhere(~finite)[0].tolist())
        found = f"{prefix}features{list(first)} is {features[first]}"
        raise invalid("data", data, f"{found}: {prefix}features must be finite numbers")
    if labels.dtype.kind not in "biufU" or (
        labels.dtype.kind == "f" and not np.isfinite(labels).all()
    ):
        raise invalid("data", data, f"{prefix}labels must be finite numbers or strings")
    if features.ndim < 2 or labels.shape != features.shape[:1] or 0 in features.shape[1:]:
        requirement = (
            f"{prefix}features {features.shape} and {prefix}labels {labels.shape}: "
            "must be (m, …) and (m,) for m samples"
        )
        raise invalid("data", data, requirement)
    require(len(labels) > 0, "data", data, f"{prefix}features must have at least one sample")
    if labels.dtype.kind == "U":
        labels = np.char.strip(labels)
        if (is_missing := np.isin(labels, list(MISSING_VALUES))).any():
            found = f"{prefix}labels[{is_missing.argmax()}] is {str(labels[is_missing][0])!r}"
            raise invalid("data", data, f"{found}, a missing value: must be a number or name")
    are_pixels = features.dtype == np.uint8 and features.ndim > 2
    keeps_type = are_pixels or features.dtype in (np.float32, np.float64)
    return features if keeps_type else features.astype(np.float64), labels
