"""Data sources: everything that the key `data` can name."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from difflib import get_close_matches
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from os import PathLike, fspath
from pathlib import Path
from typing import Any

import numpy as np

from comlad.config import DEVICE_ID, is_reference, load_references, loaded_function
from comlad.datasets._array_files import idx_files, read_idx_directory, read_libsvm, read_npz
from comlad.datasets._samples import Array, Samples, check_data, data_error
from comlad.datasets._table_files import is_table_file, read_table
from comlad.errors import ConfigError, listed

# The datasets that ship with scikit-learn.
PACKAGED = ("breast-cancer", "diabetes", "digits", "iris", "wine")
NAMED = (*PACKAGED, "fashion-mnist")

# Installed by the Debian package dataset-fashion-mnist.
_FASHION_MNIST = Path("/usr/share/datasets/fashion-mnist")


def read_samples(source: str, label: str = "label", owner: str | None = None) -> Samples:
    """Read a data source; raises ConfigError if it is missing or malformed.

    `source` is a name in `NAMED`, the path of a file or directory, or FILE.py:FUNCTION. `label` and
    `owner` name columns of a table.
    """
    problem = f'{DEVICE_ID} is only allowed in --data, together with data = "devices"'
    check_data(DEVICE_ID not in source, source, problem)
    if source in PACKAGED:
        return _read_packaged(source)
    if source == "fashion-mnist":
        fix = "install the Debian package dataset-fashion-mnist, or set data to your own copy"
        problem = f"{_FASHION_MNIST} does not exist; {fix}"
        check_data(_FASHION_MNIST.is_dir(), source, problem, "not-installed")
        return read_idx_directory(str(_FASHION_MNIST))
    if is_reference(source):
        result = call_function(source)
        if not isinstance(result, tuple | list) or len(result) not in (2, 4):
            expected = "(features, labels) or (features, labels, test_features, test_labels)"
            raise data_error(source, f"the function must return {expected}", "wrong-type")
        return Samples.checked(source, *result[:2], test=result[2:] or None)
    path = Path(source)
    if path.is_dir() or idx_files(path):
        return read_idx_directory(source)
    if not path.is_file():
        check_data(not path.suffix, source, "the file does not exist", "unreadable")
        fix = f"give a path or one of {', '.join(sorted(NAMED))}"
        hint = "".join(f" (did you mean {x!r}?)" for x in get_close_matches(path.name, NAMED, n=1))
        raise data_error(source, f"no such file or dataset{hint}; {fix}", "unknown-name")
    if path.suffix == ".npz":
        return read_npz(source)
    return read_table(source, label, owner) if is_table_file(source) else read_libsvm(source)


def read_new_samples(given: Any, label: str, columns: Sequence[str] | None) -> tuple[str, Samples]:
    """Read a source, DataFrame or array for a prediction; return its name and its samples.

    Labels are optional, and a test set takes precedence. `columns` are the model's features; None
    if it was trained without column names.
    """
    if isinstance(given, str | PathLike):
        source = load_references({"data": fspath(given)})["data"]
        if Path(source).is_file() and is_table_file(source):
            problem = "the model was trained without column names; use an .npz file"
            check_data(columns is not None, source, problem, "mismatch")
            return source, read_table(source, label, None, columns)
        if Path(source).is_file() and source.endswith(".npz"):
            return source, read_npz(source, needs_labels=False).test_set()
        return source, read_samples(source).test_set()
    if columns is not None and hasattr(given, "columns"):
        if hasattr(given, "iloc") and not {*columns} <= {*given.columns}:
            given = given.rename(columns=lambda name: str(name).strip())  # as in a file
        missing = [name for name in columns if name not in given.columns]
        check_data(not missing, "samples", f"missing columns: {listed(missing)}", "missing")
        table = given
        given = np.asarray(given[list(columns)])
        if label in table.columns:
            with suppress(ConfigError):  # some labels are missing
                return "samples", Samples.checked("samples", given, table[label])
    return "samples", Samples.unlabelled("samples", np.asarray(given))


def source_files(source: str) -> list[Path]:
    """The files behind a source: none for a named dataset, the Python file for a function."""
    if source in NAMED:
        return []
    path = Path(source.rpartition(":")[0] if is_reference(source) else source)
    return [path] if path.is_file() else sorted(idx_files(path).values())


def call_function(source: str) -> Any:
    """Call FILE.py:FUNCTION without arguments, and turn any exception into a ConfigError."""
    function = loaded_function(source)
    try:
        return function()
    except Exception as error:
        problem = f"the function raised {type(error).__name__}: {error}"
        raise data_error(source, problem, "failed") from error


def _read_packaged(name: str) -> Samples:
    if (package := find_spec("sklearn")) is None:
        problem = "this dataset requires scikit-learn; run pip install scikit-learn"
        raise data_error(name, problem, "not-installed")
    features, labels, columns = _load(name, Path(package.origin or "").parent)
    if name == "digits":
        return Samples.checked(name, features.reshape(-1, 8, 8) / 16, labels)
    return replace(Samples.checked(name, features, labels), columns=columns)


@cache  # a study of many small runs would otherwise spend a third of its time parsing text
def _load(name: str, package: Path) -> tuple[Array, Array, tuple[str, ...]]:
    """The read-only features and labels of a dataset of scikit-learn, and its column names."""
    # Importing scikit-learn takes longer than the quickstart's whole training.
    if name == "digits" and (file := package / "datasets/data/digits.csv.gz").is_file():
        rows = np.loadtxt(file, delimiter=",")
        features = rows[:, :-1]
        labels = rows[:, -1].astype(np.int64)
        columns = []
    else:
        loaded = getattr(import_module("sklearn.datasets"), f"load_{name.replace('-', '_')}")()
        features = loaded.data
        labels = loaded.target
        columns = loaded.feature_names
    features.flags.writeable = labels.flags.writeable = False
    return features, labels, tuple(map(str, columns))
