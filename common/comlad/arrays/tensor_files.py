"""Read and write safetensors files one tensor at a time, so that no model is in memory twice.

A file has the size of its header as a uint64, the header in JSON, and then the tensors' bytes. The
safetensors library validates the files, but its numpy interface lacks bfloat16, and holds all
tensors in memory when it writes.

A sharded model, as `save_pretrained` writes it, has an index that names the file of each tensor.
"""

import json
import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.config.checks import read_file, unreadable_file_error
from comlad.errors import ConfigError
from comlad.paths import peer_path

# The numpy dtype for each dtype of the safetensors format.
_DTYPES = {
    "BOOL": "?",
    "BF16": "<u2",  # numpy has no bfloat16, so `StoredTensor.read` converts the bits
    "F16": "<f2",
    "F32": "<f4",
    "F64": "<f8",
    "I8": "<i1",
    "I16": "<i2",
    "I32": "<i4",
    "I64": "<i8",
    "U8": "<u1",
    "U16": "<u2",
    "U32": "<u4",
    "U64": "<u8",
}
_KINDS = {np.dtype(dtype): kind for kind, dtype in _DTYPES.items() if kind != "BF16"}
_SIZE_BYTES = 8  # the size of the header's length, and the alignment of the data
_METADATA = "__metadata__"
# The files that may describe the model of a directory, in order of preference.
_DIRECTORY_FILES = ("model.safetensors", "model.safetensors.index.json")
_SHARD_NAME = re.compile(r".+-\d{5}-of-(?P<count>\d{5})\.safetensors")


class StoredTensor(NamedTuple):
    """The location of a tensor in a file. `kind` is its type in the format, such as "BF16"."""

    path: Path
    offset: int
    kind: str
    shape: tuple[int, ...]

    @property
    def dtype(self) -> np.dtype[Any]:
        """The type that `read` returns."""
        return np.dtype(np.float32 if self.kind == "BF16" else _DTYPES[self.kind])

    def read(self) -> NDArray[Any]:
        """Read the tensor from its file; raises ConfigError if that fails."""
        array = np.empty(self.shape, _DTYPES[self.kind])
        try:
            with self.path.open("rb") as file:
                file.seek(self.offset)
                size = file.readinto(array.reshape(-1).view(np.uint8).data)
        except OSError as error:
            raise unreadable_file_error(self.path, error) from error
        if size != array.nbytes:
            raise ConfigError(f"{self.path} has changed while it was read", code="unreadable")

        if self.kind != "BF16":
            return array
        bits = array.astype(np.uint32)
        bits <<= 16  # a bfloat16 consists of the upper 16 bits of a float32
        return bits.view(np.float32)


class TensorFiles(Mapping[str, NDArray[Any]]):
    """The tensors of a model on disk, sorted by name. Each lookup reads one tensor.

    Args:
        path: A safetensors file, the JSON index of several files, or a directory with either.

    Attributes:
        stored: The location, type and shape of each tensor.
        metadata: The metadata of each file.

    Raises:
        ConfigError: A file is missing or malformed, or a tensor has an unsupported type.
    """

    def __init__(self, path: Path) -> None:
        path = _model_file(path)
        file_by_name = _read_index(path) if path.suffix == ".json" else None
        files = [path] if file_by_name is None else sorted(set(file_by_name.values()))
        headers = {file: _read_header(file) for file in files}
        if file_by_name is None:
            file_by_name = dict.fromkeys(headers[path].tensors, path)

        self.metadata = [header.metadata for header in headers.values()]
        self.stored: dict[str, StoredTensor] = {}
        for name, file in sorted(file_by_name.items()):
            if name not in headers[file].tensors:
                problem = f"{path} lists the tensor {name!r} in {file.name}, which lacks it"
                raise ConfigError(f"{problem}; save or download the model again", code="missing")
            self.stored[name] = headers[file].tensors[name]

    def __getitem__(self, name: str) -> NDArray[Any]:
        return self.stored[name].read()

    def __iter__(self) -> Iterator[str]:
        return iter(self.stored)

    def __len__(self) -> int:
        return len(self.stored)


def files_of_model(path: Path) -> list[Path]:
    """List the files that `TensorFiles` reads; raises ConfigError if it has no valid index."""
    path = _model_file(path)
    shards = set(_read_index(path).values()) if path.suffix == ".json" else set()
    return [path, *sorted(shards)]


def write_tensors(
    path: Path, arrays: Mapping[str, NDArray[Any]], metadata: Mapping[str, str] | None = None
) -> None:
    """Write a safetensors file. `arrays` may compute each array when it is looked up."""
    header: dict[str, Any] = {} if metadata is None else {_METADATA: dict(metadata)}
    types = {name: (array.dtype.newbyteorder("<"), array.shape) for name, array in arrays.items()}
    # Wide types come first, so that every tensor is aligned.
    names = sorted(types, key=lambda name: (-types[name][0].itemsize, name))
    start = 0
    for name in names:
        dtype, shape = types[name]
        if dtype not in _KINDS:
            raise _unsupported(name, dtype)
        end = start + dtype.itemsize * int(np.prod(shape))
        header[name] = {"dtype": _KINDS[dtype], "shape": shape, "data_offsets": [start, end]}
        start = end

    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % _SIZE_BYTES)
    with path.open("wb") as file:
        file.write(len(text).to_bytes(_SIZE_BYTES, "little") + text)
        for name in names:
            values = np.ascontiguousarray(arrays[name], types[name][0])
            file.write(values.reshape(-1).view(np.uint8).data)


class _Header(NamedTuple):
    tensors: dict[str, StoredTensor]
    metadata: dict[str, str]


def _read_header(path: Path) -> _Header:
    from safetensors import SafetensorError, safe_open

    try:
        with path.open("rb") as file, safe_open(path, "numpy"):  # which validates the header
            size = int.from_bytes(file.read(_SIZE_BYTES), "little")
            entries = json.loads(file.read(size))
    except (OSError, ValueError) as error:  # ValueError: a null character in the path
        raise unreadable_file_error(path, error) from error
    except SafetensorError as error:
        message = f"{path} is not a safetensors file ({error}); create it with comlad.save_initial"
        raise ConfigError(message, code="unreadable") from error

    metadata = entries.pop(_METADATA, None) or {}
    tensors = {}
    for name, entry in entries.items():
        if entry["dtype"] not in _DTYPES:
            raise _unsupported(name, entry["dtype"])
        offset = _SIZE_BYTES + size + entry["data_offsets"][0]
        tensors[name] = StoredTensor(path, offset, entry["dtype"], tuple(entry["shape"]))
    return _Header(tensors, metadata)


def _read_index(path: Path) -> dict[str, Path]:
    """The file of each tensor, from the index of a sharded model."""
    content = read_file(path)
    try:
        files = {name: os.fspath(file) for name, file in json.loads(content)["weight_map"].items()}
    except (AttributeError, LookupError, RecursionError, TypeError, ValueError) as error:
        problem = f'{path} is not an index of safetensors files with a "weight_map"'
        message = f"{problem}; name a .safetensors file instead"
        raise ConfigError(message, code="unreadable") from error

    # A downloaded index must not make the server send any other model on its disk to the devices.
    fix = "save or download the model again"
    return {
        name: path.parent / peer_path(file, subject=f"{path}: the shard", fix=fix)
        for name, file in files.items()
    }


def _model_file(path: Path) -> Path:
    """The safetensors file or the index that `path` names, directly or as its directory."""
    if not path.is_dir():
        _check_not_a_shard(path)
        return path
    for name in _DIRECTORY_FILES:
        if (path / name).exists():
            return path / name
    problem = f"{path} contains neither {' nor '.join(_DIRECTORY_FILES)}"
    raise ConfigError(f"{problem}; name the model's file or its index", code="missing")


def _check_not_a_shard(path: Path) -> None:
    """Raise ConfigError if a file's name marks it as only one part of a model."""
    match = _SHARD_NAME.fullmatch(path.name)
    if match is None or int(match["count"]) == 1:
        return
    problem = f"{path} is only one of the {int(match['count'])} shards of a model"
    raise ConfigError(f"{problem}; name its .safetensors.index.json instead", code="mismatch")


def _unsupported(name: str, kind: object) -> ConfigError:
    message = f"tensor {name!r} has the type {kind}, which cannot be trained; use float32"
    return ConfigError(message, code="wrong-type")
