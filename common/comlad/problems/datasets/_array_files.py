"""Read files without column names: numpy's .npz, IDX (the format of MNIST) and LIBSVM."""

import gzip
import re
from array import array
from collections.abc import Sequence
from dataclasses import replace
from functools import lru_cache
from io import BufferedIOBase, BufferedReader
from math import isfinite, prod
from pathlib import Path
from typing import Any
from zipfile import is_zipfile

import numpy as np

from comlad.errors import ConfigError, join_names
from comlad.problems.datasets._array_names import find_array_names
from comlad.problems.datasets._samples import (
    Array,
    Samples,
    as_data_error,
    check_data,
    data_error,
    zero_matrix,
)
from comlad.problems.datasets._table_files import table_error
from comlad.problems.datasets._unused import describe_unused_arrays, with_unused
from comlad.system.printable import printable

# `encode_samples` keeps the column names of a DataFrame in this array of an .npz file.
COLUMN_NAMES = "comlad_columns"

_NPZ_REMEDY = (
    "save it again with np.savez, and convert text with .to_numpy(str), a DataFrame with "
    ".to_numpy(float), and a sparse matrix with .toarray()"
)
_IDX_NAME = re.compile(
    r"(?:(?P<set>.+)-)?(?P<part>train|t10k|test)-(?P<array>images|labels)[-.]idx\d-ubyte(?:\.gz)?"
)
# Maps each type code in the header of an IDX file to its numpy dtype.
_IDX_TYPES = {8: "u1", 9: "i1", 11: ">i2", 12: ">i4", 13: ">f4", 14: ">f8"}
_MAX_QUOTED_CHARACTERS = 40  # an error message truncates a longer malformed token
_MAX_INDEX_DIGITS = 9
_GZIP_MAGIC = b"\x1f\x8b"
_BZIP2_MAGIC = b"BZh"
_XZ_MAGIC = b"\xfd7zXZ\0"


def read_npz(source: str) -> Samples:
    """Read the samples of an .npz file.

    The file has the arrays `features` and `labels`. It may also have `owners`, and a test set in
    `test_features` and `test_labels`.
    `_array_names.py` describes the other names that these arrays may have.

    Raises:
        ConfigError: The file is unreadable, or an array is missing, ambiguous or malformed.
    """
    all_names, _ = read_arrays(source, wanted=())
    names = find_array_names(source, all_names)
    used = [name for name in names if name is not None]
    if COLUMN_NAMES in all_names:
        used.append(COLUMN_NAMES)
    _, arrays = read_arrays(source, used)

    features = arrays[names.features]
    owners = arrays[names.owners] if names.owners else None
    test = None
    if names.test_features and names.test_labels:
        test = (arrays[names.test_features], arrays[names.test_labels])
    samples = Samples.checked(source, features, arrays[names.labels], owners=owners, test=test)

    if COLUMN_NAMES in arrays:
        columns = arrays[COLUMN_NAMES]
        problem = f"{COLUMN_NAMES} must have one name for each feature"
        check_data(columns.shape == features.shape[1:], source, problem, "mismatch")
        samples = replace(samples, columns=tuple(str(name) for name in columns))
    if unused := [name for name in all_names if name not in used]:
        return with_unused(samples, source, describe_unused_arrays(unused, used))
    return samples


def read_arrays(source: str, wanted: Sequence[str]) -> tuple[list[str], dict[str, Any]]:
    """Return the names of all arrays in an .npz file, and the wanted arrays that it contains.

    Raises:
        ConfigError: The file is missing or corrupt, or a wanted array contains Python objects.
    """
    # For any other file type, numpy only reports that it would have to load a pickle.
    check_data(is_zipfile(source), source, "there is no .npz archive at this path", "unreadable")

    try:
        with open(source, "rb") as file, np.load(file, allow_pickle=False) as archive:
            arrays = {}
            for name in wanted:
                if name in archive.files:
                    arrays[name] = archive[name]
            return list(archive.files), arrays
    except Exception as error:  # zipfile, zlib and numpy raise many types
        problem = f"the file cannot be read ({error}); {_NPZ_REMEDY}"
        raise data_error(source, problem, "unreadable") from error


def read_idx_directory(source: str) -> Samples:
    """Read the training images and labels of a directory, and its test set if it has one.

    If the directory contains several datasets, as EMNIST does, `source` must end with the prefix of
    one dataset's files. For example, "gzip/emnist-letters" selects the files in the directory gzip
    whose names start with "emnist-letters-".
    """
    files = idx_files(Path(source))
    datasets = sorted({dataset for dataset, _ in files})
    problem = f"the directory has the datasets {join_names(datasets)}; write DIRECTORY/DATASET"
    check_data(len(datasets) < 2, source, problem)

    by_content = {content: file for (_, content), file in files.items()}
    problem = "the directory must have train-images-idx3-ubyte and train-labels-idx1-ubyte"
    check_data({"train images", "train labels"} <= by_content.keys(), source, problem, "unreadable")

    test_files = [by_content[name] for name in ("test images", "test labels") if name in by_content]
    test = None
    if len(test_files) == 2:
        test = _read_idx(by_content["test images"]), _read_idx(by_content["test labels"])
    images = _read_idx(by_content["train images"])
    labels = _read_idx(by_content["train labels"])
    samples = Samples.checked(source, images, labels, test=test)
    if len(test_files) == 1:
        description = f"ignoring {test_files[0].name}, because a test set needs images and labels"
        return with_unused(samples, source, description)
    return samples


def idx_files(source: Path) -> dict[tuple[str, str], Path]:
    """Find the IDX files in DIRECTORY, or those of one dataset in DIRECTORY/NAME.

    Returns:
        The files by dataset and content, such as ("emnist-letters", "train images"). The dataset
        is "" if the file name has no prefix.
    """
    if source.is_dir():
        directory = source
        wanted_dataset = None
    else:
        directory = source.parent
        wanted_dataset = source.name
    if not directory.is_dir():
        return {}

    files = {}
    # Reverse order visits NAME.gz before NAME, so an uncompressed file takes precedence.
    for path in sorted(directory.iterdir(), reverse=True):
        match = _IDX_NAME.fullmatch(path.name)
        if match is None:
            continue
        dataset = match["set"] or ""
        if wanted_dataset is None or wanted_dataset == match["set"]:
            part = "train" if match["part"] == "train" else "test"
            files[dataset, f"{part} {match['array']}"] = path
    return files


def _read_idx(path: Path) -> Array:
    with as_data_error(str(path), "cannot be read"), path.open("rb") as file:
        content = _decompressed(file).read()

    # The header has two zero bytes, a type code, the number of axes, and a uint32 for each axis.
    is_idx = len(content) >= 4 and content[:2] == b"\0\0" and content[2] in _IDX_TYPES
    check_data(is_idx, str(path), "the file is not in the IDX format", "unreadable")
    dtype = np.dtype(_IDX_TYPES[content[2]])
    axis_count = content[3]
    header_size = 4 + 4 * axis_count
    shape = []
    if len(content) >= header_size:
        shape = np.frombuffer(content[4:header_size], ">u4").tolist()

    data_size = prod(shape) * dtype.itemsize
    problem = f"the file has {len(content):,} bytes, which does not match its header"
    check_data(len(content) == header_size + data_size, str(path), problem, "unreadable")
    return np.frombuffer(content, dtype, offset=header_size).reshape(shape)


def read_libsvm(source: str) -> Samples:
    """Read a LIBSVM file, which may be compressed with bzip2, gzip or xz.

    Each line is a sample, `label index:value index:value …`, with indices ascending from 1. The
    largest index determines the number of features.

    scikit-learn's reader is not used because it does not report which line is malformed.
    """
    # Typed arrays need far less memory than lists; "d" is float64 and "q" is int64.
    labels = array("d")
    counts = array("q")  # the number of index:value pairs of each sample
    columns = array("q")
    values = array("d")
    problem = "cannot be read as a plain or compressed LIBSVM file"
    with as_data_error(source, problem), open(source, "rb") as file:
        for number, line in enumerate(_decompressed(file), start=1):
            content, _, _comment = line.partition(b"#")
            tokens = content.split()
            if not tokens:
                continue

            label = _parse_number(tokens[0])
            if not isfinite(label):
                raise _token_error(source, number, tokens[0])
            labels.append(label)
            counts.append(len(tokens) - 1)

            previous_index = 0
            for token in tokens[1:]:
                index, value = _parse_feature(token)
                if index <= previous_index or not isfinite(value):
                    raise _token_error(source, number, token)
                previous_index = index
                columns.append(index - 1)
                values.append(value)

    features = _dense_matrix(source, counts=counts, columns=columns, values=values)
    samples = Samples.checked(source, features, np.array(labels))
    return replace(samples, omits_zeros=True)


def _dense_matrix(
    source: str, *, counts: Sequence[int], columns: Sequence[int], values: Sequence[float]
) -> Array:
    """Build a matrix from its entries in row order; row i has `counts[i]` entries."""
    check_data(len(columns) > 0, source, "the file contains no samples with features", "missing")
    height = len(counts)
    width = int(np.max(columns)) + 1

    matrix = zero_matrix(source, height, width)
    rows = np.repeat(np.arange(height), counts)
    matrix[rows, np.asarray(columns)] = np.asarray(values)
    return matrix


def _token_error(source: str, line_number: int, token: bytes) -> ConfigError:
    text = printable(token.decode("ascii", "backslashreplace"), _MAX_QUOTED_CHARACTERS)
    problem = (
        f"line {line_number} has {text!r}, but a file that is not a .csv or .npz file is read as "
        "LIBSVM, which requires a numeric label and finite index:value pairs, with indices that "
        f"ascend from 1 and stay below 10^{_MAX_INDEX_DIGITS}"
    )
    return table_error(source, problem, "unreadable")


@lru_cache(maxsize=4096)  # binary features repeat: a9a has only 123 distinct tokens
def _parse_feature(token: bytes) -> tuple[int, float]:
    """Parse index:value. An invalid index becomes 0, and an invalid value becomes NaN."""
    index_text, _, value_text = token.partition(b":")
    is_index = index_text.isdigit() and len(index_text) <= _MAX_INDEX_DIGITS
    index = int(index_text) if is_index else 0
    return index, _parse_number(value_text)


def _parse_number(token: bytes) -> float:
    """Parse a number, and return NaN if the token is not one."""
    try:
        return float(token.replace(b"_", b"?"))  # float() would read 70_80 as 7080
    except ValueError:
        return np.nan


def _decompressed(file: BufferedReader) -> BufferedIOBase:
    """Recognize a compressed file by its first bytes, whatever its name is."""
    start = file.peek(len(_XZ_MAGIC))
    if start.startswith(_GZIP_MAGIC):
        return gzip.GzipFile(fileobj=file)
    # Python can be built without bz2 and lzma, so import them only for a file that needs them.
    if start.startswith(_BZIP2_MAGIC):
        import bz2

        return bz2.BZ2File(file)
    if start.startswith(_XZ_MAGIC):
        import lzma

        return lzma.LZMAFile(file)
    return file
