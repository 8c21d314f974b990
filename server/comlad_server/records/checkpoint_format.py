"""The file format of checkpoints.

A checkpoint is an .npz file with the snapshot's arrays and a JSON header, followed by a SHA-256
of the whole file, because the zip format does not checksum every byte. It is flushed under a
temporary name and then renamed, so the newest checkpoint is complete even after a power failure.

A large model is stored in a separate .npy file, whose digest is in the header. The final model.npy
can then be a hard link to that file.
"""

import json
import os
import shutil
import zipfile
import zlib
from collections.abc import Collection, Mapping
from contextlib import suppress
from hashlib import sha256
from math import prod
from pathlib import Path
from typing import IO, Any, BinaryIO

import numpy as np
from numpy.typing import NDArray

from comlad.arrays.blocks import blocks
from comlad.arrays.memory import is_large, pooled, recycled
from comlad.config.saved import RUN_FORMAT, format_error
from comlad.errors import ConfigError
from comlad.rounds.plan import LastAccepted
from comlad.system.files import discard, replacing

_HEADER_KEY = "header"
_MODEL_KEY = "model"
_DIGEST_BYTES = 32
_SEPARATE_MODEL_BYTES = 2**24  # a model of at least this size gets its own file
_READ_BYTES = 2**20
_USE_ANOTHER = "name a different checkpoint in --resume-from or --start-from"
_CORRUPTION_ERRORS = (
    OSError,
    ValueError,
    KeyError,
    TypeError,
    AttributeError,
    EOFError,
    MemoryError,
    zipfile.BadZipFile,
    zlib.error,
    RuntimeError,
)

ROUND_PATTERN = "round-" + "[0-9]" * 10  # a glob for the stem of a checkpoint's files
DEVICE_STATES = Path("checkpoints", "devices")  # the --state of devices that `comlad run` starts


def checkpoint_path(directory: Path, rounds: int) -> Path:
    """The checkpoint of the run in `directory` after this many rounds."""
    return directory / "checkpoints" / f"round-{rounds:010}.npz"


def write_checkpoint(
    path: Path, header: Mapping[str, Any], arrays: Mapping[str, NDArray[np.generic]]
) -> None:
    """Write a checkpoint, or raise OSError and leave no partial file."""
    header = {"format": RUN_FORMAT, **header}
    arrays = dict(arrays)
    try:
        if arrays[_MODEL_KEY].nbytes >= _SEPARATE_MODEL_BYTES:
            with replacing(path.with_suffix(".npy")) as file:
                np.save(file, arrays.pop(_MODEL_KEY))
                header[_MODEL_KEY] = _digest(file).hex()
        encoded_header = np.frombuffer(json.dumps(header).encode(), np.uint8)
        _write_arrays(path, {_HEADER_KEY: encoded_header, **arrays})
    except OSError:
        discard(path.with_suffix(".draft"))  # frees space for other files
        if not path.exists():
            discard(path.with_suffix(".npy"))
        raise


def read_checkpoint(path: Path) -> tuple[dict[str, Any], dict[str, NDArray[np.generic]]]:
    """Read and verify a checkpoint, and return its header and arrays.

    Raises:
        ConfigError: A file is missing or corrupt, or has a different format. The message has no
            subject ("does not exist"), because the caller puts the path in front of it.
    """
    try:
        with path.open("rb") as file:
            computed_digest = _digest(file, omitted=_DIGEST_BYTES)
            stored_digest = file.read()
            if computed_digest != stored_digest:
                raise ValueError("its SHA-256 checksum is wrong")
            file.seek(0)
            with np.load(file, allow_pickle=False) as members:
                arrays = {name: _pooled_if_vector(members[name]) for name in members.files}

        header = json.loads(arrays.pop(_HEADER_KEY).tobytes())
        version = header["format"]
        if "experiment" not in header:
            raise KeyError("experiment")
        if _MODEL_KEY in header:
            arrays[_MODEL_KEY] = _read_model(path.with_suffix(".npy"), digest=header[_MODEL_KEY])
    except FileNotFoundError as error:
        problem = f"cannot be read, because {error.filename} is missing; {_USE_ANOTHER}"
        raise ConfigError(problem, code="unreadable") from error
    except _CORRUPTION_ERRORS as error:
        problem = f"is corrupt or is not a checkpoint ({error}); {_USE_ANOTHER}"
        raise ConfigError(problem, code="unreadable") from error

    if version != RUN_FORMAT:
        raise format_error(version)
    return header, arrays


def last_accepted_in(directory: Path, rounds: int) -> dict[int, LastAccepted] | None:
    """Each device's last accepted reply in a run's checkpoint; None if that cannot be read."""
    path = checkpoint_path(directory, rounds)
    with suppress(*_CORRUPTION_ERRORS), path.open("rb") as file:
        rows = np.load(file, allow_pickle=False)["last_accepted"].tolist()
        return {device: LastAccepted(next_round, checksum) for device, next_round, checksum in rows}
    return None


def discard_checkpoints(directory: Path, kept: Collection[Path]) -> None:
    """Delete all other checkpoints. If a reader has one open, it stays until the next call."""
    for path in list_checkpoints(directory):
        if path not in kept:
            discard(path)
    for model in directory.glob(f"{ROUND_PATTERN}.npy"):
        if not model.with_suffix(".npz").exists():
            discard(model)


def remove_device_states(directory: Path) -> None:
    """Remove the states that local devices saved in a run's directory."""
    for state in (directory / DEVICE_STATES).glob("[0-9a-f]" * 16):
        shutil.rmtree(state, ignore_errors=True)
    with suppress(OSError):  # it is missing, or contains unrelated files
        (directory / DEVICE_STATES).rmdir()


def drop_sent_model(directory: Path, rounds: int) -> None:
    """Remove the downlink state from a checkpoint; a resumed run then sends the full model."""
    path = checkpoint_path(directory, rounds)
    with suppress(OSError), np.load(path, allow_pickle=False) as members:
        kept = [name for name in members.files if not name.startswith("downlink/")]
        if kept != members.files:
            arrays = {name: members[name] for name in kept}
            members.close()  # Windows cannot replace an open file
            _write_arrays(path, arrays)


def save_model(path: Path, model: NDArray[Any], rounds: int, is_final: bool) -> None:
    """Write the model after `rounds` rounds to `path`.

    If the checkpoint of that round stores the same model in a separate file, `path` becomes a hard
    link to that file. In that case, `is_final` also removes the other checkpoints, to save space.
    """
    checkpoint = checkpoint_path(path.parent, rounds)
    with suppress(OSError, ValueError, EOFError):  # no such file, or no hard links
        saved = checkpoint.with_suffix(".npy")
        if checkpoint.exists() and _file_equals(saved, model):
            if is_final:
                discard_checkpoints(checkpoint.parent, kept=[checkpoint])
            os.link(saved, path)
            return

    with replacing(path) as file:  # a partial model must not look like a result
        np.save(file, model)


def list_checkpoints(directory: Path) -> list[Path]:
    """List the checkpoints in a directory, newest first."""
    return sorted(directory.glob(f"{ROUND_PATTERN}.npz"), reverse=True)


def _read_model(path: Path, digest: str) -> NDArray[np.generic]:
    with path.open("rb") as file:
        if _digest(file).hex() != digest:
            raise ValueError(f"{path.name} does not match its digest")

        file.seek(0)
        shape, dtype = _read_header(file)
        model = recycled(prod(shape), dtype)
        if file.readinto(model.data) != model.nbytes:
            raise EOFError(f"{path.name} is too short")
    return model


def _pooled_if_vector(array: NDArray[Any]) -> NDArray[Any]:
    """Move a large vector into the pool, where the next step can reuse its memory."""
    return pooled(array) if array.ndim == 1 else array


def _file_equals(path: Path, model: NDArray[Any]) -> bool:
    """Return True if an .npy file contains this model. The file is read in blocks."""
    with path.open("rb") as file:
        if _read_header(file) != (model.shape, model.dtype):
            return False
        parts = (model[block] for block in blocks(len(model)))
        return all(file.read(part.nbytes) == part.tobytes() for part in parts)


def _read_header(file: BinaryIO) -> tuple[tuple[int, ...], np.dtype[Any]]:
    """Read the shape and the type of the vector in an .npy file, and stop before its values."""
    np.lib.format.read_magic(file)
    shape, _, dtype = np.lib.format.read_array_header_1_0(file)
    return shape, dtype


def _write_arrays(path: Path, arrays: Mapping[str, Any]) -> None:
    with replacing(path) as file:
        with zipfile.ZipFile(file, "w") as archive:
            for name, array in arrays.items():
                with archive.open(f"{name}.npy", "w", force_zip64=True) as member:
                    _write_member(member, np.asarray(array))
        file.write(_digest(file))


def _write_member(member: IO[bytes], array: NDArray[Any]) -> None:
    """Write an array as `np.savez` does, which would copy 16 MiB of a long vector at a time."""
    if array.ndim != 1 or not is_large(len(array), array.dtype):
        np.lib.format.write_array(member, array, allow_pickle=False)
        return
    np.lib.format.write_array_header_1_0(member, np.lib.format.header_data_from_array_1_0(array))
    for block in blocks(len(array)):
        member.write(array[block].tobytes())


def _digest(file: BinaryIO, omitted: int = 0) -> bytes:
    """Hash a file with SHA-256, leaving the last `omitted` bytes for the caller to read next."""
    remaining_bytes = file.seek(0, os.SEEK_END) - omitted
    digest = sha256()
    file.seek(0)
    while remaining_bytes > 0:
        data = file.read(min(remaining_bytes, _READ_BYTES))
        if not data:
            break
        digest.update(data)
        remaining_bytes -= len(data)
    return digest.digest()
