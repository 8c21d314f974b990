"""Samples as read from a data source, before they are split into subsets."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from numbers import Real
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.errors import ConfigError, ErrorCode, listed

Array = NDArray[Any]

# The spellings of R, pandas, SQL, spreadsheets and the UCI datasets. "None" is often a class name.
MISSING_VALUES = frozenset(
    {"", "NA", "N/A", "n/a", "#N/A", "<NA>", "NaN", "nan", "NULL", "null", "?"}
)


@dataclass(frozen=True, slots=True)
class Samples:
    """Labelled samples, with the source's test set if it has one."""

    features: Array  # shape (m, …); float32, float64, or uint8 for images
    labels: Array  # integers, strings or regression targets; shape (m,), or (m, …) for custom loss
    owners: Array | None = None  # the user or site of each sample, shape (m,)
    test: tuple[Array, Array] | None = None  # features and labels
    columns: tuple[str, ...] | None = None  # the feature names, if the source has any
    omits_zeros: bool = False  # the format drops trailing features that are 0 in all samples
    has_labels: bool = True  # if False, `labels` is all zeros
    is_empty: Array | None = None  # with a privacy ledger, the samples to ignore; shape (m,)

    @classmethod
    def checked(
        cls, source: str, features: Any, labels: Any, *, owners: Any = None, test: Any = None
    ) -> "Samples":
        """Validate array-like objects and convert them to the types listed above."""
        columns = _column_names(features)
        features, labels = _checked_pair(source, features, labels, "")
        if owners is not None:
            owners = np.asarray(owners)
            problem = f"owners has shape {owners.shape}, but labels has shape {labels.shape}"
            check_data(owners.shape == labels.shape[:1], source, problem, "mismatch")
        if test is not None:
            agree = columns in (None, _column_names(test[0]) or columns)
            problem = "test_features must have the same columns as features, in the same order"
            check_data(agree, source, problem, "mismatch")
            test = _checked_pair(source, test[0], test[1], "test_")
            found, expected = (f"{x.dtype} {x.shape[1:]}" for x in (test[0], features))
            problem = f"test samples are {found}, but training samples are {expected}"
            check_data(found == expected, source, problem, "mismatch")
            problem = f"test_labels has shape {test[1].shape}, but labels has shape {labels.shape}"
            check_data(test[1].shape[1:] == labels.shape[1:], source, problem, "mismatch")
        return cls(features, labels, owners, test, columns)

    @classmethod
    def unlabelled(cls, source: str, features: Array) -> "Samples":
        samples = cls.checked(source, features, np.zeros(features.shape[:1]))
        return replace(samples, has_labels=False)

    def test_set(self) -> "Samples":
        """The source's test set, or all samples if it has none."""
        if self.test is None:
            return self
        return replace(self, features=self.test[0], labels=self.test[1], owners=None, test=None)


def data_error(source: str, problem: str, code: ErrorCode = "invalid-value") -> ConfigError:
    return ConfigError(f"{source}: {problem}", key="data", code=code)


def check_data(valid: bool, source: str, problem: str, code: ErrorCode = "invalid-value") -> None:
    if not valid:
        raise data_error(source, problem, code)


@contextmanager
def as_data_error(source: str, problem: str, code: ErrorCode = "unreadable") -> Iterator[None]:
    """Turn the many exception types of parsers into a `data_error` that quotes them."""
    try:
        yield
    except (ConfigError, MemoryError):
        raise
    except Exception as error:
        raise data_error(source, f"{problem} ({error})", code) from error


@contextmanager
def reading_test_set() -> Iterator[None]:
    """Attribute errors in a data source to the key `test` instead of `data`."""
    try:
        yield
    except ConfigError as error:
        key = "test" if error.key == "data" else error.key
        raise ConfigError(f"test: {error}", key=key, code=error.code) from error


def names_where(names: tuple[str, ...], applies: Array) -> str:
    """List the names that a boolean mask selects."""
    return listed([names[i] for i in np.flatnonzero(applies)])


def is_number(text: str) -> bool:
    try:
        float(text)
    except ValueError:
        return False
    return "_" not in text  # float() ignores underscores between digits


def _column_names(features: Any) -> tuple[str, ...] | None:
    """The column names of a DataFrame, if they are distinct strings."""
    names = tuple(getattr(features, "columns", ()))
    are_names = all(isinstance(name, str) for name in names) and len({*names}) == len(names)
    return names if names and are_names else None


def _typed(values: Any) -> Array:
    """Convert to an array, replacing pandas' object dtype by strings or numbers."""
    array = np.asarray(values)
    if array.dtype != object:
        return array
    if all(isinstance(value, Real | np.bool_) for value in array.flat):
        return array.astype(np.float64)
    if any(isinstance(value, str) for value in array.flat):
        texts = ["" if value is None else str(value) for value in array.flat]
        return np.array(texts).reshape(array.shape)
    return array


def _checked_pair(source: str, features: Any, labels: Any, prefix: str) -> tuple[Array, Array]:
    x = f"{prefix}features"
    y = f"{prefix}labels"
    problem = f"{x} is a sparse matrix; convert it with .toarray()"
    check_data(not hasattr(features, "toarray"), source, problem, "wrong-type")
    with as_data_error(source, f"{x} and {y} cannot be converted to numpy arrays", "wrong-type"):
        features = _typed(features)
        labels = _typed(labels)
    check_data(features.dtype.kind in "biuf", source, f"{x} must be numbers", "wrong-type")
    if not (finite := np.isfinite(features)).all():
        first = np.argwhere(~finite)[0].tolist()
        problem = f"{x}{first} is {features[*first]}; features must be finite"
        raise data_error(source, problem, "not-finite")
    kind = labels.dtype.kind
    check_data(kind in "biufU", source, f"{y} must be numbers or strings", "wrong-type")
    is_finite = kind != "f" or np.isfinite(labels).all()
    check_data(is_finite, source, f"{y} must be finite", "not-finite")
    is_empty = 0 in features.shape[1:] + labels.shape[1:]
    if features.ndim < 2 or labels.shape[:1] != features.shape[:1] or is_empty:
        problem = f"{x} and {y} have shapes {features.shape} and {labels.shape}"
        raise data_error(source, f"{problem}; expected (m, …) and (m,) for m samples", "mismatch")
    check_data(len(labels) > 0, source, f"{x} contains no samples", "missing")
    if kind == "U":
        labels = np.char.strip(labels)
        if (is_missing := np.isin(labels, list(MISSING_VALUES))).any():
            raise data_error(source, f"{y}[{is_missing.argmax()}] is a missing value", "missing")
    are_pixels = features.dtype == np.uint8 and features.ndim > 2
    keeps_type = are_pixels or features.dtype in (np.float32, np.float64)
    return features if keeps_type else features.astype(np.float64), labels
