"""Sources of samples, all named by the key `data`."""

from collections.abc import Sequence
from functools import cache
from importlib import import_module
from pathlib import Path, PurePath
from typing import Any

from comlad.config import DEVICE_ID, invalid, is_reference, loaded_function, require
from comlad.datasets._idx import has_idx_files, is_idx_file, read_idx_directory
from comlad.datasets._libsvm import read_libsvm
from comlad.datasets._npz import read_npz
from comlad.datasets._samples import Array, Samples
from comlad.datasets._table_files import is_table_file, read_table

# Sets that come with scikit-learn, each with its loader.
PACKAGED = {
    "breast-cancer": "load_breast_cancer",
    "diabetes": "load_diabetes",
    "digits": "load_digits",
    "iris": "load_iris",
    "wine": "load_wine",
}
NAMED = (*PACKAGED, "fashion-mnist")

# Where Debian's package dataset-fashion-mnist has its files.
_FASHION_MNIST = Path("/usr/share/datasets/fashion-mnist")


def read_samples(data: str, label: str = "label", owner: str | None = None) -> Samples:
    """Read the samples that `data` names.

    Args:
        data: A name of `NAMED`, the path of a directory or file, or FILE.py:FUNCTION.
        label: The column of the labels in a table.
        owner: The column of the owners in a table.

    Raises:
        ConfigError: There is no such source, or it is malformed; names the key `data`.
    """
    requirement = f'must be one source; {DEVICE_ID} belongs in --data, with data = "devices"'
    require(DEVICE_ID not in data, "data", data, requirement)
    if data in PACKAGED:
        return _read_packaged(data)
    if data == "fashion-mnist":
        return _read_fashion_mnist()
    if is_reference(data):
        return _read_function(data)
    return _read_path(data, label, owner)


def read_new_samples(data: str, label: str, columns: Sequence[str] | None) -> Samples:
    """Read samples to predict: files need no labels, and of a source with a test set that is read.

    Args:
        data: As for `read_samples`.
        label: The column of the labels, if a table has them.
        columns: The columns of a table that are read; None: the model knows none.

    Raises:
        ConfigError: There is no such source, or it is malformed.
    """
    if Path(data).is_file() and is_table_file(data):
        requirement = "must be an .npz file: the model was trained on columns without names"
        require(columns is not None, "data", data, requirement)
        return read_table(data, label, None, columns)
    if Path(data).is_file() and data.endswith(".npz"):
        return read_npz(data, needs_labels=False).test_set()
    return read_samples(data).test_set()


def resolve_data(data: str, directory: PurePath) -> str:
    """`data` with its path, if it is one, resolved against `directory`."""
    return data if data in NAMED else str(directory / data)


def source_files(data: str) -> list[Path]:
    """The files that `data` names: none for a set of `NAMED`, and of a function its Python file."""
    if data in NAMED:
        return []
    path = Path(data.rpartition(":")[0] if is_reference(data) else data)
    if path.is_file():
        return [path]
    if path.is_dir() or has_idx_files(path):
        return sorted(filter(is_idx_file, (path if path.is_dir() else path.parent).iterdir()))
    return []


def call_function(data: str) -> Any:
    """Call FILE.py:FUNCTION without arguments; its error becomes a ConfigError."""
    function = loaded_function(data)
    try:
        return function()
    except Exception as error:
        raise invalid("data", data, f"fails with {type(error).__name__}: {error}") from error


def _read_function(data: str) -> Samples:
    """The samples that a function returns as two or four arrays."""
    result = call_function(data)
    if not isinstance(result, tuple | list) or len(result) not in (2, 4):
        requirement = (
            "must return (features, labels) or (features, labels, test_features, test_labels)"
        )
        raise invalid("data", data, requirement)
    return Samples.checked(data, *result[:2], test=result[2:] or None)


def _read_path(data: str, label: str, owner: str | None) -> Samples:
    path = Path(data)
    if path.is_dir() or has_idx_files(path):
        return read_idx_directory(data)
    if is_idx_file(path):
        raise invalid("data", data, "must be the directory of this file, which has the labels too")
    if not path.is_file():
        raise invalid("data", data, f"does not exist{'' if path.suffix else _names(path.name)}")
    if path.suffix == ".npz":
        return read_npz(data)
    return read_table(data, label, owner) if is_table_file(data) else read_libsvm(data)


def _names(name: str) -> str:
    """The rest of an error message: the sets that have a name."""
    from difflib import get_close_matches  # only an error needs its memory

    near = get_close_matches(name, NAMED, n=1)
    hint = f"did you mean {near[0]!r}? " if near else ""
    return f"; {hint}must be a path or one of {', '.join(sorted(NAMED))}"


def _read_packaged(data: str) -> Samples:
    try:
        import_module("sklearn.datasets")
    except ImportError as error:
        requirement = "needs scikit-learn, which is not installed: pip install 'comlad[lab]'"
        raise invalid("data", data, requirement) from error
    features, labels, names = _load_packaged(data)
    if data == "digits":
        return Samples.checked(data, features.reshape(-1, 8, 8) / 16, labels)
    return Samples.checked(data, features, labels, columns=names)


@cache  # a study of many small runs would spend a third of its time reading text
def _load_packaged(data: str) -> tuple[Array, Array, tuple[str, ...]]:
    """Features and labels of one of scikit-learn's data sets, read-only, and columns' names."""
    loaded = getattr(import_module("sklearn.datasets"), PACKAGED[data])()
    features, labels = loaded["data"], loaded["target"]
    features.setflags(write=False)
    labels.setflags(write=False)
    return features, labels, tuple(map(str, loaded["feature_names"]))


def _read_fashion_mnist() -> Samples:
    if not _FASHION_MNIST.is_dir():
        requirement = (
            f"{_FASHION_MNIST} does not exist: install Debian's package dataset-fashion-mnist, "
            "or give a directory with the four files of Fashion-MNIST as data"
        )
        raise invalid("data", "fashion-mnist", requirement)
    return read_idx_directory(str(_FASHION_MNIST))
