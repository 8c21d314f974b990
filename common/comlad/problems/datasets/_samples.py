"""Samples as read from a data source, before they are split into subsets."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from numbers import Real
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.arrays.tensors import is_torch, to_numpy
from comlad.errors import ConfigError, ErrorCode, Notice

Array = NDArray[Any]

# R, pandas, SQL, spreadsheets and the UCI datasets write a missing value in these ways. "None" is
# deliberately absent, because it is often the name of a class.
MISSING_VALUES = frozenset(
    {"", "NA", "N/A", "n/a", "#N/A", "<NA>", "NaN", "nan", "NULL", "null", "?"}
)
# A LIBSVM file is expanded to a dense matrix of at most this size. This excludes the dataset rcv1,
# whose 47,236 features would need 7.1 GiB.
_MAX_DENSE_GIB = 4


@dataclass(frozen=True, slots=True)
class Samples:
    """The m labelled samples of a data source, with its test set if it has one.

    Attributes:
        features: An array of shape (m, …). It is float32 or float64, or uint8 for images.
        labels: Classes (integers or strings) or regression targets, shape (m,). A custom loss also
            accepts the shape (m, …).
        owners: The user or site to which each sample belongs, shape (m,).
        test: The features and the labels of the test set.
        columns: The feature names, if the source has any.
        omits_zeros: True if the file format drops trailing features that are 0 in all samples, as
            LIBSVM does.
        unused: The warnings about the parts of the source that were left out.
        is_named: True for a named dataset, whose parts the user has not chosen.
    """

    features: Array
    labels: Array
    owners: Array | None = None
    test: tuple[Array, Array] | None = None
    columns: tuple[str, ...] | None = None
    omits_zeros: bool = False
    unused: tuple[Notice, ...] = ()
    is_named: bool = False

    @classmethod
    def checked(
        cls, source: str, features: Any, labels: Any, *, owners: Any = None, test: Any = None
    ) -> Samples:
        """Validate array-like objects and convert them to the types of the fields.

        Args:
            source: The name of the data source, for error messages.
            features: An array or a DataFrame of shape (m, …).
            labels: Numbers or strings, shape (m, …).
            owners: The owner of each sample, shape (m,).
            test: The features and the labels of a test set.

        Raises:
            ConfigError: A value is missing or not finite, or the shapes or types do not fit.
        """
        columns = _column_names(features)
        features, labels = _checked_pair(source, features, labels)
        if owners is not None:
            owners = np.asarray(owners)
            if owners.shape[1:] == (1,):
                owners = owners[:, 0]
            problem = f"owners has shape {owners.shape}, but labels has shape {labels.shape}"
            check_data(owners.shape == labels.shape[:1], source, problem, "mismatch")

        if test is not None:
            test_features, test_labels = test
            test_columns = _column_names(test_features)
            if columns is not None and test_columns is not None:
                problem = "test_features must have the same columns as features, in the same order"
                check_data(test_columns == columns, source, problem, "mismatch")
            test_features, test_labels = _checked_pair(
                source, test_features, test_labels, prefix="test_"
            )
            if labels.size == len(labels) and test_labels.size == len(test_labels):
                test_labels = test_labels.reshape(-1, *labels.shape[1:])  # only one may be a column
            test = (test_features, test_labels)
            _check_test_set(source, train=(features, labels), test=test)
        return cls(features, labels, owners=owners, test=test, columns=columns)

    def test_set(self) -> Samples:
        """The source's test set, or all samples if it has none."""
        if self.test is None:
            return self
        features, labels = self.test
        return replace(self, features=features, labels=labels, owners=None, test=None)

    def padded(self, source: str, width: int) -> Samples:
        """Restore the trailing zeros that the file format omits, up to `width` features.

        Raises:
            ConfigError: The result would be too large. The message blames `source`.
        """
        if not self.omits_zeros or self.features.shape[1] >= width:
            return self
        height, old_width = self.features.shape
        features = zero_matrix(source, height, width)
        features[:, :old_width] = self.features
        return replace(self, features=features)


def zero_matrix(source: str, height: int, width: int) -> Array:
    """Allocate the float64 features of a sparse source; raises ConfigError if they are too many."""
    gibibytes = height * width * 8 / 2**30  # a float64 has 8 bytes
    problem = f"{height} samples of {width} features need {gibibytes:.1f} GiB"
    check_data(gibibytes <= _MAX_DENSE_GIB, source, f"{problem}; the limit is {_MAX_DENSE_GIB} GiB")
    return np.zeros((height, width))


def data_error(source: str, problem: str, code: ErrorCode = "invalid-value") -> ConfigError:
    """Build the error "SOURCE: PROBLEM" for a data source, attributed to the key `data`."""
    return ConfigError(f"{source}: {problem}", key="data", code=code)


def check_data(valid: bool, source: str, problem: str, code: ErrorCode = "invalid-value") -> None:
    """Raise a `data_error` unless `valid` is true."""
    if not valid:
        raise data_error(source, problem, code)


@contextmanager
def as_data_error(source: str, problem: str, code: ErrorCode = "unreadable") -> Iterator[None]:
    """Turn an exception from a parser into a `data_error` that ends with the parser's message."""
    try:
        yield
    except ConfigError, MemoryError:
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


def is_number(text: str) -> bool:
    try:
        float(text)
    except ValueError:
        return False
    return "_" not in text  # float() ignores underscores between digits


def _column_names(features: Any) -> tuple[str, ...] | None:
    """The column names of a DataFrame, if they are distinct strings."""
    names = tuple(getattr(features, "columns", ()))
    are_strings = all(isinstance(name, str) for name in names)
    if names and are_strings and len(set(names)) == len(names):
        return names
    return None


def to_typed_array(values: Any) -> Array:
    """Convert to an array, replacing bytes and pandas' object dtype by strings or numbers."""
    array = to_numpy(values) if is_torch(values) else np.asarray(values)
    if array.dtype.kind == "S":  # as in arrays from HDF5 files
        return np.char.decode(array, "utf-8")
    if array.dtype != object:
        return array
    if all(isinstance(value, Real | np.bool_) for value in array.flat):
        return array.astype(np.float64)
    if any(isinstance(value, str) for value in array.flat):
        texts = ["" if value is None else str(value) for value in array.flat]
        return np.array(texts).reshape(array.shape)
    return array


def _checked_pair(source: str, features: Any, labels: Any, prefix: str = "") -> tuple[Array, Array]:
    """Validate and convert features and labels; `prefix` precedes their names in messages."""
    features_name = f"{prefix}features"
    labels_name = f"{prefix}labels"
    both_names = f"{features_name} and {labels_name}"
    with as_data_error(source, f"{both_names} cannot be converted to numpy arrays", "wrong-type"):
        features = to_typed_array(features)
        labels = to_typed_array(labels)

    _check_feature_values(source, features_name, features)
    _check_label_values(source, labels_name, labels)
    has_empty_axis = 0 in features.shape[1:] or 0 in labels.shape[1:]
    if features.ndim < 2 or labels.shape[:1] != features.shape[:1] or has_empty_axis:
        problem = f"{both_names} have shapes {features.shape} and {labels.shape}"
        fix = "reshape them to (m, P) or (m, …) and to (m,), for m samples with P features"
        raise data_error(source, f"{problem}; {fix}", "mismatch")
    check_data(len(labels) > 0, source, f"{features_name} contains no samples", "missing")

    if labels.dtype.kind == "U":
        labels = np.char.strip(labels)
        is_missing = np.isin(labels, list(MISSING_VALUES))
        if is_missing.any():
            problem = f"{labels_name}[{is_missing.argmax()}] is missing; drop such samples"
            raise data_error(source, problem, "missing")

    are_pixels = features.dtype == np.uint8 and features.ndim > 2
    if not are_pixels and features.dtype not in (np.float32, np.float64):
        features = features.astype(np.float64)
    return features, labels


def _check_feature_values(source: str, name: str, features: Array) -> None:
    problem = f"{name} must be a dense array of numbers; convert it (get_dummies, or toarray)"
    check_data(features.dtype.kind in "biuf", source, problem, "wrong-type")
    is_finite = np.isfinite(features)
    if not is_finite.all():
        position = np.argwhere(~is_finite)[0].tolist()
        problem = f"{name}{position} is {features[tuple(position)]}"
        fix = "drop or fill in missing and infinite values (pandas: dropna, fillna)"
        raise data_error(source, f"{problem}; {fix}", "not-finite")


def _check_label_values(source: str, name: str, labels: Array) -> None:
    kind = labels.dtype.kind
    check_data(kind in "biufU", source, f"{name} must be numbers or strings", "wrong-type")
    if kind == "f" and not np.isfinite(labels).all():
        raise data_error(
            source, f"{name} has missing or infinite values; drop these samples", "not-finite"
        )


def _check_test_set(source: str, train: tuple[Array, Array], test: tuple[Array, Array]) -> None:
    """Require test samples to have the same dtype and shapes as training samples."""
    features, labels = train
    test_features, test_labels = test
    train_type = f"{features.dtype} {features.shape[1:]}"
    test_type = f"{test_features.dtype} {test_features.shape[1:]}"
    problem = f"test samples are {test_type}, but training samples are {train_type}"
    check_data(test_type == train_type, source, problem, "mismatch")

    problem = f"test_labels has shape {test_labels.shape}, but labels has shape {labels.shape}"
    check_data(test_labels.shape[1:] == labels.shape[1:], source, problem, "mismatch")
