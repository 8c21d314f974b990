"""Data sources: everything that the key `data` can name."""

from dataclasses import replace
from difflib import get_close_matches
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np

from comlad.config.checks import install_advice
from comlad.errors import ConfigError, brief
from comlad.plugins.files import is_reference, loaded_function
from comlad.problems.datasets._array_files import (
    idx_files,
    read_idx_directory,
    read_libsvm,
    read_npz,
)
from comlad.problems.datasets._samples import Array, Samples, check_data, data_error
from comlad.problems.datasets._table_files import is_table_file, read_table

# The datasets that ship with scikit-learn.
PACKAGED = ("breast-cancer", "diabetes", "digits", "iris", "wine")
# The key `data` can select these datasets by name, without a path.
NAMED = (*PACKAGED, "fashion-mnist")
ARRAY_FORMS = "(features, labels) or (features, labels, test_features, test_labels)"

# Installed by the Debian package dataset-fashion-mnist.
_FASHION_MNIST = Path("/usr/share/datasets/fashion-mnist")


def read_samples(source: str, label: str = "label", owner: str | None = None) -> Samples:
    """Read the samples of a data source.

    Args:
        source: A name in `NAMED`, the path of a file or a directory, or FILE.py:FUNCTION.
        label: The name of the label column, if the source is a table.
        owner: The name of the column that identifies each sample's owner, if the table has one.

    Raises:
        ConfigError: The source is missing or malformed.
    """
    if source in PACKAGED:
        return _read_packaged(source)
    if source == "fashion-mnist":
        return _read_fashion_mnist(source)
    if is_reference(source):
        return _read_function(source)
    return _read_path(source, label, owner)


def _read_path(source: str, label: str, owner: str | None) -> Samples:
    path = Path(source)
    if path.is_dir() or idx_files(path):
        return read_idx_directory(source)
    if not path.is_file():
        raise _not_found_error(source)
    if path.suffix.lower() == ".npz":
        return read_npz(source)
    if is_table_file(source):
        return read_table(source, label, owner)
    return read_libsvm(source)


def source_files(source: str) -> list[Path]:
    """List the files from which a source is read.

    The list is empty for a named dataset. For FILE.py:FUNCTION, it contains the Python file.
    """
    if source in NAMED:
        return []
    if is_reference(source):
        source, _, _function = source.rpartition(":")

    path = Path(source)
    if path.is_file():
        return [path]
    return sorted(idx_files(path).values())


def _read_function(source: str) -> Samples:
    """Call FILE.py:FUNCTION without arguments, and turn any exception into a ConfigError."""
    function = loaded_function(source)
    try:
        result = function()
    except Exception as error:
        problem = f"the function raised {type(error).__name__}: {error}"
        raise data_error(source, problem, "failed") from error

    samples = samples_from_arrays(source, result)
    if samples is None:
        raise data_error(source, f"the function must return {ARRAY_FORMS}", "wrong-type")
    return samples


def samples_from_arrays(source: str, result: Any) -> Samples | None:
    """Validate arrays in one of the `ARRAY_FORMS`; None if `result` has a different form."""
    if _is_pair(result) and all(map(_is_pair_of_arrays, result)):  # as from Keras's load_data
        result = (*result[0], *result[1])
    if not isinstance(result, tuple | list) or len(result) not in (2, 4):
        return None
    features, labels, *test = result
    return Samples.checked(source, features, labels, test=test or None)


def _is_pair(value: Any) -> bool:
    return isinstance(value, tuple) and len(value) == 2


def _is_pair_of_arrays(value: Any) -> bool:
    return _is_pair(value) and np.ndim(value[0]) >= 2 and np.ndim(value[1]) >= 1


def _read_fashion_mnist(source: str) -> Samples:
    fix = "install the Debian package dataset-fashion-mnist, or set data to your own copy"
    problem = f"{_FASHION_MNIST} does not exist; {fix}"
    check_data(_FASHION_MNIST.is_dir(), source, problem, "not-installed")
    return replace(read_idx_directory(str(_FASHION_MNIST)), is_named=True)


def _not_found_error(source: str) -> ConfigError:
    if "\n" in source:
        problem = "this is not a path; pass the path of a file instead of its contents"
        return data_error(brief(Path(source).name), problem, "unreadable")

    matches = get_close_matches(Path(source).name, NAMED, n=1)
    hint = f" (did you mean {matches[0]!r}?)" if matches else ""
    fix = f"give a path or one of {', '.join(sorted(NAMED))}"
    return data_error(source, f"the file does not exist{hint}; {fix}", "unreadable")


def _read_packaged(name: str) -> Samples:
    package = find_spec("sklearn")
    if package is None:
        problem = f"this dataset requires scikit-learn; {install_advice('scikit-learn')}"
        raise data_error(name, problem, "not-installed")

    features, labels, columns = _load_sklearn_dataset(name, Path(package.origin or "").parent)
    if name == "digits":
        images = features.reshape(-1, 8, 8) / 16  # the pixel values are 0 to 16
        return Samples.checked(name, images, labels)
    return replace(Samples.checked(name, features, labels), columns=columns)


@cache  # a study of many small runs would otherwise spend a third of its time parsing text
def _load_sklearn_dataset(name: str, package: Path) -> tuple[Array, Array, tuple[str, ...]]:
    """Return the features, labels and column names of a dataset; the arrays are read-only.

    `package` is the directory in which scikit-learn is installed.
    """
    # Read the digits file directly, because importing scikit-learn takes longer than the whole
    # training run of the quickstart.
    digits_file = package / "datasets/data/digits.csv.gz"
    if name == "digits" and digits_file.is_file():
        rows = np.loadtxt(digits_file, delimiter=",")
        features = rows[:, :-1]
        labels = rows[:, -1].astype(np.int64)
        columns = []
    else:
        loader_name = "load_" + name.replace("-", "_")
        loader = getattr(import_module("sklearn.datasets"), loader_name)
        loaded = loader()
        features = loaded.data
        labels = loaded.target
        columns = loaded.feature_names

    # The cache hands the same arrays to every caller.
    features.flags.writeable = False
    labels.flags.writeable = False
    return features, labels, tuple(str(column) for column in columns)
