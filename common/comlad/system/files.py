"""Write files atomically, and format tables as CSV."""

import csv
import io
import logging
import os
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from itertools import chain
from pathlib import Path, PurePath
from typing import Any, BinaryIO, TypeVar

from comlad.errors import ConfigError, Notice, log_notice
from comlad.system.portability import if_supported, sync_directory, sync_file

logger = logging.getLogger(__name__)

# A launcher sets this variable to choose the `home` of `device_directory`.
FILES_HOME = "COMLAD_FILES_HOME"
FILES_FOLDER = "files"
RUN_ID_DIGITS = 12  # in the name of a directory

PathT = TypeVar("PathT", bound=PurePath)


@contextmanager
def writing(path: Path | None, key: str = "--out") -> Iterator[None]:
    """Turn an OSError from writing to `path` into a ConfigError about the option `key`."""
    try:
        yield
    except OSError as error:
        message = f"cannot write to {path} ({error}); choose a different {key}"
        raise ConfigError(message, key=key, code="unwritable") from error


@contextmanager
def open_synced(path: Path, *, in_place: bool = False) -> Iterator[BinaryIO]:
    """Open a file for new contents, and flush it to disk at the end of the block.

    With `in_place`, an existing file is overwritten without freeing its disk space first. It then
    ends at the position where the block has stopped writing.
    """
    is_overwritten = in_place and path.exists()
    with path.open("r+b" if is_overwritten else "w+b") as file:
        yield file
        if is_overwritten:
            file.truncate()
        file.flush()
        sync_file(file.fileno())


@contextmanager
def replacing(path: Path) -> Iterator[BinaryIO]:
    """Open a temporary file that atomically replaces `path` at the end of the block.

    The new file is flushed to disk first. If the block raises an exception, `path` is unchanged.
    """
    draft = path.with_suffix(".draft")
    with open_synced(draft) as file:
        yield file
    draft.replace(path)
    sync_directory(path.parent)


def write_file(path: Path, contents: str | bytes) -> None:
    """Write an output file atomically, creating its directory if necessary.

    Raises:
        ConfigError: The file cannot be written. The error suggests a different --out.
    """
    draft = path.with_name(f"{path.name}.{os.getpid()}.draft")
    with writing(path):
        path.parent.mkdir(parents=True, exist_ok=True)
        try:
            data = contents.encode() if isinstance(contents, str) else contents
            draft.write_bytes(data)
            draft.replace(path)
        finally:
            draft.unlink(missing_ok=True)


def write_generated_file(path: Path, contents: str | bytes) -> None:
    """Write a file that the user may have edited, with a warning if its contents change.

    Warns:
        file-replaced: A command has overwritten an existing file with different contents.
            Fix: Repeat any edits that you had made. To keep a file next time, pass a different
            --out.
    """
    data = contents.encode() if isinstance(contents, str) else contents
    with writing(path):
        if path.is_file() and path.read_bytes() != data:
            log_notice(logger, Notice("file-replaced", f"replacing {path}"))
    write_file(path, data)


def write_key_file(path: Path, data: bytes, mode: int = 0o644) -> None:
    """Write a key or a certificate atomically, unless the file already contains `data`.

    The contents are flushed to disk, and the file gets the permission bits `mode`.
    """
    if path.exists() and path.read_bytes() == data:
        return
    # mkstemp uses O_EXCL and mode 600, so a private key is never readable by other users.
    descriptor, draft = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
            file.flush()
            with if_supported():
                os.chmod(draft, mode)
            sync_file(descriptor)
        Path(draft).replace(path)
    finally:
        Path(draft).unlink(missing_ok=True)
    sync_directory(path.parent)


def state_home() -> Path:
    """The user's directory for files that outlive a run; raises RuntimeError if there is none."""
    return Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state", "comlad")


def device_directory(home: PathT, run_id: str, device: int) -> PathT:
    """The `run.directory` of a device's script, in a results directory or a state directory."""
    return home / FILES_FOLDER / run_id[:RUN_ID_DIGITS] / f"device-{device}"


def to_csv(rows: Iterable[Mapping[str, Any]]) -> str:
    """Format rows as CSV at full precision, with a column for every key that occurs in a row."""
    rows = list(rows)
    columns = list(dict.fromkeys(chain.from_iterable(rows)))  # in the order of first occurrence
    lines = [[row.get(column) for column in columns] for row in rows]
    return csv_text([columns, *lines])


def csv_text(rows: Iterable[Iterable[object]]) -> str:
    """Format rows of cells as CSV with Unix line endings; None becomes an empty cell."""
    text = io.StringIO()
    csv.writer(text, lineterminator="\n").writerows(rows)
    return text.getvalue()
