"""Read files without column names: numpy's .npz, IDX (the format of MNIST) and LIBSVM."""

import gzip
import re
import zlib
from array import array
from collections.abc import Iterable, Sequence
from dataclasses import replace
from io import BufferedIOBase, BufferedReader
from math import isfinite, prod
from pathlib import Path
from typing import Any
from zipfile import is_zipfile

import numpy as np

from comlad.datasets._samples import Array, Samples, check_data, data_error
from comlad.errors import ConfigError

_NPZ_NAMES = ("features", "labels", "owners", "test_features", "test_labels")
_WITHOUT_OBJECTS = (
    "save text with .to_numpy(str), a DataFrame with .to_numpy(float), and a sparse matrix with "
    ".toarray()"
)
_IDX_NAME = re.compile(
    r"(?:(?P<set>.+)-)?(?P<part>train|t10k|test)-(?P<array>images|labels)[-.]idx\d-ubyte(?:\.gz)?"
)
_IDX_TYPES = {8: "u1", 9: "i1", 11: ">i2", 12: ">i4", 13: ">f4", 14: ">f8"}
# The maximum size of the dense feature matrix; rcv1, with 47,236 features, would need 7.1 GiB.
_MAX_GIB = 4
_MAX_SHOWN = 40  # characters of a malformed token in an error message


def read_npz(source: str, *, needs_labels: bool = True) -> Samples:
    """Read the arrays `features` and `labels` and, if present, `owners` and a test set."""
    names, arrays = read_arrays(source, _NPZ_NAMES)
    for name in ("features", "labels") if needs_labels else ("features",):
        problem = f"the array {name} is missing; found {', '.join(names) or 'no arrays'}"
        check_data(name in arrays, source, problem, "missing")
    features, labels, owners, *test = map(arrays.get, _NPZ_NAMES)
    if labels is None:
        return Samples.unlabelled(source, arrays["features"])
    has_test = test[0] is not None
    problem = "test_features and test_labels must be given together"
    check_data(has_test == (test[1] is not None), source, problem, "missing")
    return Samples.checked(source, features, labels, owners=owners, test=test if has_test else None)


def read_arrays(source: str, wanted: Sequence[str]) -> tuple[list[str], dict[str, Any]]:
    """Return the names of all arrays in an .npz file, and the wanted arrays that it contains."""
    check_data(Path(source).exists(), source, "the file does not exist", "unreadable")
    # For any other file type, numpy only reports that it would have to load a pickle.
    check_data(is_zipfile(source), source, "the file is not an .npz archive", "unreadable")
    name = "the file"
    try:
        with open(source, "rb") as opened, np.load(opened, allow_pickle=False) as file:
            arrays = {}
            for name in filter(file.files.__contains__, wanted):
                arrays[name] = file[name]
            return list(file.files), arrays
    except Exception as error:  # zipfile, zlib and numpy raise many types
        hint = f"; {_WITHOUT_OBJECTS}" if "pickle" in str(error) else ""
        raise data_error(source, f"{name} cannot be read ({error}){hint}", "unreadable") from error


def has_idx_files(path: Path) -> bool:
    """Return True if the path is DIRECTORY/NAME and the directory has an IDX dataset NAME."""
    return any(name and name == path.name for name, _ in _idx_files(path.parent))


def is_idx_file(path: Path) -> bool:
    return path.is_file() and _IDX_NAME.fullmatch(path.name) is not None


def read_idx_directory(source: str) -> Samples:
    """Read the training images and labels of a directory, and its test set if it has one.

    Args:
        source: The directory. If it contains several datasets, as EMNIST does, append the prefix
            of one: "gzip/emnist-letters" selects emnist-letters-train-images-idx3-ubyte.gz, ….
    """
    path = Path(source)
    files = _idx_files(path if path.is_dir() else path.parent)
    names = sorted({name for name, _ in files}) if path.is_dir() else [path.name]
    choices = ", ".join(str(path / name) for name in names if name)
    check_data(len(names) < 2, source, f"the directory has several datasets; choose from {choices}")
    found = {key: file for (name, key), file in files.items() if name in names}
    prefix = f"{names[0]}-" if any(names) else ""
    for kind, dimensions in (("images", 3), ("labels", 1)):
        problem = f"the file {prefix}train-{kind}-idx{dimensions}-ubyte[.gz] is missing"
        check_data(f"train {kind}" in found, source, problem, "unreadable")
    test = None
    if {"test images", "test labels"} <= found.keys():
        test = _read_idx(found["test images"]), _read_idx(found["test labels"])
    images, labels = _read_idx(found["train images"]), _read_idx(found["train labels"])
    return Samples.checked(source, images, labels, test=test)


def _idx_files(directory: Path) -> dict[tuple[str, str], Path]:
    """The IDX files of a directory, by dataset name and content, such as "train images"."""
    files = {}
    if directory.is_dir():
        for path in sorted(directory.iterdir(), reverse=True):  # a plain file overrides its .gz
            if match := _IDX_NAME.fullmatch(path.name):
                part = "train" if match["part"] == "train" else "test"
                files[match["set"] or "", f"{part} {match['array']}"] = path
    return files


def _read_idx(path: Path) -> Array:
    try:
        with path.open("rb") as file:
            content = _decompressed(file).read()
    except (OSError, EOFError, zlib.error) as error:
        raise data_error(str(path), f"cannot be read ({error})", "unreadable") from error
    if len(content) < 4 or content[:2] != b"\0\0" or content[2] not in _IDX_TYPES:
        raise data_error(str(path), "the file is not in the IDX format", "unreadable")
    start = 4 + 4 * content[3]
    shape = tuple(np.frombuffer(content[4:start], ">u4").tolist()) if len(content) >= start else ()
    dtype = np.dtype(_IDX_TYPES[content[2]])
    if len(content) != start + prod(shape) * dtype.itemsize:
        problem = f"the file has {len(content):,} bytes, which does not match its header"
        raise data_error(str(path), problem, "unreadable")
    return np.frombuffer(content, dtype, offset=start).reshape(shape)


def read_libsvm(source: str) -> Samples:
    """Read a plain or gzipped LIBSVM file; the largest index determines the number of features.

    Each line is a sample, `label index:value index:value …`, with indices ascending from 1.
    scikit-learn's reader is not used because it does not report which line is malformed.
    """
    try:
        with open(source, "rb") as file:
            features, labels = _parse_libsvm(source, _decompressed(file))
    except (OSError, EOFError, zlib.error, ValueError) as error:  # ValueError: NUL in the path
        problem = f"cannot be read as a plain or gzipped LIBSVM file ({error})"
        raise data_error(source, problem, "unreadable") from error
    return replace(Samples.checked(source, features, labels), omits_zeros=True)


def _parse_libsvm(source: str, lines: Iterable[bytes]) -> tuple[Array, Array]:
    labels, counts, columns, values = array("d"), array("q"), array("q"), array("d")

    def malformed(token: bytes, expected: str) -> ConfigError:
        text = token.decode("ascii", "backslashreplace")
        text = text if len(text) <= _MAX_SHOWN else text[: _MAX_SHOWN - 1] + "…"
        problem = f"line {number} has {text!r} where the LIBSVM format requires {expected}"
        if number == 1 and b":" not in line:
            problem += "; if this is a table, its name must end in .csv, .tsv or .parquet"
        return data_error(source, problem, "unreadable")

    for number, line in enumerate(lines, start=1):  # noqa: B007 (`malformed` reads it)
        if not (tokens := line.partition(b"#")[0].split()):
            continue
        if (label := _finite_number(tokens[0])) is None:
            raise malformed(tokens[0], "a numeric label")
        previous = 0
        for token in tokens[1:]:
            index, _, text = token.partition(b":")
            if not index.isdigit() or (value := _finite_number(text)) is None:
                raise malformed(token, "index:value, with an integer index and a finite value")
            if len(index) > 9 or int(index) <= previous:
                raise malformed(token, f"an index above {previous} and below 10^9")
            previous = int(index)
            columns.append(previous - 1)
            values.append(value)
        labels.append(label)
        counts.append(len(tokens) - 1)
    check_data(len(labels) > 0, source, "the file contains no samples", "missing")
    check_data(len(columns) > 0, source, "the samples have no features", "missing")
    height, width = len(labels), int(np.max(columns)) + 1
    size = height * width * 8 / 2**30
    problem = f"{height} samples of {width} features need {size:.1f} GiB"
    check_data(size <= _MAX_GIB, source, f"{problem}; the limit is {_MAX_GIB} GiB")
    features = np.zeros((height, width))
    features[np.repeat(np.arange(height), counts), np.asarray(columns)] = np.asarray(values)
    return features, np.array(labels)


def _finite_number(token: bytes) -> float | None:
    try:
        number = float(token)
    except ValueError:
        return None
    return number if isfinite(number) and b"_" not in token else None


def _decompressed(file: BufferedReader) -> BufferedIOBase:
    return gzip.GzipFile(fileobj=file) if file.peek(2).startswith(b"\x1f\x8b") else file
