"""Read IDX files, the format of MNIST, Fashion-MNIST, KMNIST and EMNIST."""

import gzip
import math
import re
import zlib
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.datasets._samples import Samples, check_data, data_error

_NAME = re.compile(
    r"(?:(?P<set>.+)-)?(?P<part>train|t10k|test)-(?P<array>images|labels)[-.]idx\d-ubyte(?:\.gz)?"
)
_TYPES = {8: "u1", 9: "i1", 11: ">i2", 12: ">i4", 13: ">f4", 14: ">f8"}
_GZIP = b"\x1f\x8b"


def has_idx_files(path: Path) -> bool:
    """Return True if the path is DIRECTORY/NAME and the directory has an IDX dataset NAME."""
    return any(name and name == path.name for name, _ in _files(path.parent))


def is_idx_file(path: Path) -> bool:
    return path.is_file() and _NAME.fullmatch(path.name) is not None


def read_idx_directory(source: str) -> Samples:
    """Read the training images and labels of a directory, and its test set if it has one.

    Args:
        source: The directory. If it contains several datasets, as EMNIST does, append the prefix
            of one: "gzip/emnist-letters" selects emnist-letters-train-images-idx3-ubyte.gz, ….
    """
    path = Path(source)
    files = _files(path if path.is_dir() else path.parent)
    names = sorted({name for name, _ in files}) if path.is_dir() else [path.name]
    choices = ", ".join(str(path / name) for name in names if name)
    check_data(len(names) < 2, source, f"the directory has several datasets; choose from {choices}")
    found = {key: file for (name, key), file in files.items() if name in names}
    prefix = f"{names[0]}-" if any(names) else ""
    for array, dimensions in (("images", 3), ("labels", 1)):
        problem = f"the file {prefix}train-{array}-idx{dimensions}-ubyte[.gz] is missing"
        check_data(f"train {array}" in found, source, problem, "unreadable")
    test = None
    if {"test images", "test labels"} <= found.keys():
        test = _read(found["test images"]), _read(found["test labels"])
    images, labels = _read(found["train images"]), _read(found["train labels"])
    return Samples.checked(source, images, labels, test=test)


def _files(directory: Path) -> dict[tuple[str, str], Path]:
    """The IDX files of a directory, by dataset name and content, such as "train images"."""
    files = {}
    if directory.is_dir():
        for path in sorted(directory.iterdir(), reverse=True):  # a plain file overrides its .gz
            if match := _NAME.fullmatch(path.name):
                part = "train" if match["part"] == "train" else "test"
                files[match["set"] or "", f"{part} {match['array']}"] = path
    return files


def _read(path: Path) -> NDArray[Any]:
    try:
        content = path.read_bytes()
        if content.startswith(_GZIP):
            content = gzip.decompress(content)
    except (OSError, EOFError, zlib.error) as error:
        raise data_error(str(path), f"cannot be read ({error})", "unreadable") from error
    if len(content) < 4 or content[:2] != b"\0\0" or content[2] not in _TYPES:
        raise data_error(str(path), "the file is not in the IDX format", "unreadable")
    start = 4 + 4 * content[3]
    shape = tuple(np.frombuffer(content[4:start], ">u4").tolist()) if len(content) >= start else ()
    dtype = np.dtype(_TYPES[content[2]])
    if len(content) != start + math.prod(shape) * dtype.itemsize:
        problem = f"the file has {len(content):,} bytes, which does not match its header"
        raise data_error(str(path), problem, "unreadable")
    return np.frombuffer(content, dtype, offset=start).reshape(shape)
