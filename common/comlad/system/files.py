"""Write files atomically, even if other programs read them, and format tables as CSV.

Windows cannot rename, replace or delete a file that any process has open or mapped. Most readers,
such as the dashboard or a virus scanner, soon close it, so these functions wait for a few seconds.
A notebook may never close it. Each kind of file then has its own rule:

- A record, such as summary.json, is overwritten in place (`write_record`).
- An obsolete file stays (`discard`).
- Any other operation fails. `check_not_open` detects this before the first of several changes.
"""

import csv
import io
import logging
import os
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import chain
from pathlib import Path, PurePath
from typing import Any, BinaryIO

from comlad.errors import ConfigError, Notice, log_notice
from comlad.system.portability import if_supported, sync_directory, sync_file

logger = logging.getLogger(__name__)

# A launcher sets this variable to choose the `home` of `device_directory`.
FILES_HOME = "COMLAD_FILES_HOME"
FILES_FOLDER = "files"
RUN_ID_DIGITS = 12  # in the name of a directory

_READER_WAIT_S = 5.0
_RECORD_WAIT_S = 0.2  # short, because an event loop may be waiting
_RETRY_INTERVAL_S = 0.02
# Windows reports an open file as ERROR_ACCESS_DENIED or as ERROR_SHARING_VIOLATION.
_OPEN_FILE_ERRORS = (5, 32)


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
    is_overwritten = in_place and exists(path)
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
    move(draft, path)
    sync_directory(path.parent)


def write_record(path: Path, data: bytes) -> None:
    """Like `replacing`, but overwrite the file in place if a reader keeps it open.

    Use it only if outdated contents are worse than the damage from a crash during that write.
    """
    draft = path.with_suffix(".draft")
    with open_synced(draft) as file:
        file.write(data)
    _move_or_copy(draft, path)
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
            _move_or_copy(draft, path)
        finally:
            discard(draft)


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
    if exists(path) and path.read_bytes() == data:
        return
    # mkstemp uses O_EXCL and mode 600, so other users can never read a private key. On Windows,
    # the file inherits the permissions of its directory instead.
    descriptor, draft = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
            file.flush()
            with if_supported():
                os.chmod(draft, mode)
            sync_file(descriptor)
        move(Path(draft), path)
    finally:
        discard(Path(draft))
    sync_directory(path.parent)


def move(source: Path, target: Path) -> None:
    """Rename a file or directory, replacing any file `target`, once no reader has either open."""
    _retry_while_open(lambda: source.replace(target), _READER_WAIT_S)


def remove(path: Path) -> None:
    """Delete a file if it exists, once no reader has it open."""
    _retry_while_open(lambda: path.unlink(missing_ok=True), _READER_WAIT_S)


def discard(path: Path) -> None:
    """Delete an obsolete file if that is possible now."""
    with suppress(OSError):
        path.unlink()


def is_held_open(path: Path, wait_s: float = 0.0) -> bool:
    """Return True if a reader still keeps a file from being replaced after `wait_s` seconds."""
    try:
        # This changes nothing, but it requires the same access as a deletion.
        _retry_while_open(lambda: path.rename(path), wait_s)
    except OSError as error:
        return _is_open_file_error(error)
    return False


def check_not_open(paths: Iterable[Path], next_step: str) -> None:
    """Raise ConfigError if a reader keeps any of these files from being deleted or replaced."""
    for path in paths:
        if is_held_open(path, _READER_WAIT_S):
            problem = f"{path} must be replaced, but a different program has it open"
            fix = f"close it there, and {next_step}"
            raise ConfigError(f"{problem}; {fix}", key="--out", code="unavailable")


def _move_or_copy(draft: Path, path: Path) -> None:
    """Give a file the contents of its draft. If that fails, the draft stays."""
    try:
        _retry_while_open(lambda: draft.replace(path), _RECORD_WAIT_S)
    except OSError as error:
        if not _is_open_file_error(error):
            raise
        try:
            with open_synced(path) as file:
                file.write(draft.read_bytes())
        except OSError:  # the reader has mapped the file, or admits no writer
            move(draft, path)
        discard(draft)


def _retry_while_open(operation: Callable[[], object], wait_s: float) -> None:
    for _ in range(round(wait_s / _RETRY_INTERVAL_S)):
        try:
            operation()
            return
        except OSError as error:
            if not _is_open_file_error(error):
                raise
        time.sleep(_RETRY_INTERVAL_S)
    operation()


def _is_open_file_error(error: OSError) -> bool:
    return getattr(error, "winerror", None) in _OPEN_FILE_ERRORS


def open_private(path: Path, flags: int) -> BinaryIO:
    """Open a file with the flags of `os.open`, unless it is a link. A new file gets mode 600."""
    no_follow = getattr(os, "O_NOFOLLOW", 0)  # on Windows, ordinary users cannot create links
    descriptor = os.open(path, flags | no_follow, 0o600)
    return os.fdopen(descriptor, "wb" if flags & os.O_WRONLY else "rb")


def state_home() -> Path:
    """The user's directory for files that outlive a run; raises RuntimeError if there is none."""
    return Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state", "comlad")


def device_directory[PathT: PurePath](home: PathT, run_id: str, device: int) -> PathT:
    """The `run.directory` of a device's script, in a results directory or a state directory."""
    return home / FILES_FOLDER / run_id[:RUN_ID_DIGITS] / f"device-{device}"


def to_csv(rows: Iterable[Mapping[str, Any]]) -> str:
    """Format rows as CSV at full precision, with a column for every key that occurs in a row."""
    rows = list(rows)
    columns = list(dict.fromkeys(chain.from_iterable(rows)))  # in the order of first occurrence
    text = io.StringIO()
    writer = csv.DictWriter(text, columns, lineterminator="\n")
    writer.writeheader()
    writer.writerows(rows)
    return text.getvalue()


def exists(path: Path) -> bool:
    """Return False only if a path is known to be missing.

    `Path.exists` also returns False if it cannot tell, as in an unreadable directory. Keys,
    revocations and saved states must not count as absent in that case.

    Raises:
        OSError: The system cannot tell whether the path exists.
    """
    try:
        path.stat()
    except FileNotFoundError, NotADirectoryError:
        return False
    return True
