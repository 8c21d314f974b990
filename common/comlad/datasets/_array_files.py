"""Read files without column names: numpy's .npz, IDX (the format of MNIST) and LIBSVM."""

import gzip
import re
from array import array
from collections.abc import Sequence
from dataclasses import replace
from io import BufferedIOBase, BufferedReader
from math import isfinite, prod
from pathlib import Path
from typing import Any
from zipfile import is_zipfile

import numpy as np

from comlad.datasets._samples import Array, Samples, as_data_error, check_data, data_error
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


def read_idx_directory(source: str) -> Samples:
    """Read the training images and labels of a directory, and its test set if it has one.

    If the directory contains several datasets, as EMNIST does, append the prefix of one:
    "gzip/emnist-letters" selects emnist-letters-train-images-idx3-ubyte.gz, ….
    """
    files = idx_files(path := Path(source))
    names = sorted({name for name, _ in files})
    choices = ", ".join(str(path / name) for name in names if name)
    check_data(len(names) < 2, source, f"the directory has several datasets; choose from {choices}")
    found = {content: file for (_, content), file in files.items()}
    prefix = f"{names[0]}-" if any(names) else ""
    for kind, dimensions in (("images", 3), ("labels", 1)):
        problem = f"the file {prefix}train-{kind}-idx{dimensions}-ubyte[.gz] is missing"
        check_data(f"train {kind}" in found, source, problem, "unreadable")
    test = None
    if {"test images", "test labels"} <= found.keys():
        test = _read_idx(found["test images"]), _read_idx(found["test labels"])
    images = _read_idx(found["train images"])
    labels = _read_idx(found["train labels"])
    return Samples.checked(source, images, labels, test=test)


def idx_files(source: Path) -> dict[tuple[str, str], Path]:
    """The IDX files of DIRECTORY or DIRECTORY/NAME, by dataset and content ("train images")."""
    directory, name = (source, None) if source.is_dir() else (source.parent, source.name)
    files = {}
    # In this order, a plain file overrides its .gz.
    for path in sorted(directory.iterdir(), reverse=True) if directory.is_dir() else ():
        match = _IDX_NAME.fullmatch(path.name)
        if match and name in (None, match["set"]):
            part = "train" if match["part"] == "train" else "test"
            files[match["set"] or "", f"{part} {match['array']}"] = path
    return files


def _read_idx(path: Path) -> Array:
    with as_data_error(str(path), "cannot be read"), path.open("rb") as file:
        content = _decompressed(file).read()
    is_idx = len(content) >= 4 and content[:2] == b"\0\0" and content[2] in _IDX_TYPES
    check_data(is_idx, str(path), "the file is not in the IDX format", "unreadable")
    start = 4 + 4 * content[3]
    shape = tuple(np.frombuffer(content[4:start], ">u4").tolist()) if len(content) >= start else ()
    dtype = np.dtype(_IDX_TYPES[content[2]])
    size = prod(shape) * dtype.itemsize
    problem = f"the file has {len(content):,} bytes, which does not match its header"
    check_data(len(content) - start == size, str(path), problem, "unreadable")
    return np.frombuffer(content, dtype, offset=start).reshape(shape)


def read_libsvm(source: str) -> Samples:
    """Read a plain or gzipped LIBSVM file; the largest index determines the number of features.

    Each line is a sample, `label index:value index:value …`, with indices ascending from 1.
    scikit-learn's reader is not used because it does not report which line is malformed.
    """
    is_idx = _IDX_NAME.fullmatch(Path(source).name)
    check_data(not is_idx, source, "this is a single IDX file; use its directory")
    labels = array("d")
    counts = array("q")
    columns = array("q")
    values = array("d")

    def malformed(token: bytes, expected: str) -> ConfigError:
        text = token.decode("ascii", "backslashreplace")
        text = text if len(text) <= _MAX_SHOWN else text[: _MAX_SHOWN - 1] + "…"
        problem = f"line {number} has {text!r} where the LIBSVM format requires {expected}"
        if number == 1 and b":" not in line:
            problem += "; if this is a table, its name must end in .csv, .tsv or .parquet"
        return data_error(source, problem, "unreadable")

    problem = "cannot be read as a plain or gzipped LIBSVM file"
    with as_data_error(source, problem), open(source, "rb") as file:
        for number, line in enumerate(_decompressed(file), 1):  # noqa: B007 (see `malformed`)
            if not (tokens := line.partition(b"#")[0].split()):
                continue
            if not isfinite(label := _number(tokens[0])):
                raise malformed(tokens[0], "a numeric label")
            previous = 0
            for token in tokens[1:]:
                index, _, text = token.partition(b":")
                if not index.isdigit() or not isfinite(value := _number(text)):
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
    height = len(labels)
    width = int(np.max(columns)) + 1
    size = height * width * 8 / 2**30
    problem = f"{height} samples of {width} features need {size:.1f} GiB"
    check_data(size <= _MAX_GIB, source, f"{problem}; the limit is {_MAX_GIB} GiB")
    features = np.zeros((height, width))
    features[np.repeat(np.arange(height), counts), np.asarray(columns)] = np.asarray(values)
    return replace(Samples.checked(source, features, np.array(labels)), omits_zeros=True)


def _number(token: bytes) -> float:
    try:
        return float(token.replace(b"_", b"?"))  # float() would read 70_80 as 7080
    except ValueError:
        return np.nan


def _decompressed(file: BufferedReader) -> BufferedIOBase:
    return gzip.GzipFile(fileobj=file) if file.peek(2).startswith(b"\x1f\x8b") else file
