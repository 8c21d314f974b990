"""Write files atomically, and format tables as CSV."""

import csv
import io
import os
import tempfile
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from comlad.errors import ConfigError

__all__ = ["to_csv", "write_bytes", "write_text"]


def write_text(path: Path, text: str) -> None:
    """Write a file atomically, creating its directory if necessary."""
    draft = path.with_name(f"{path.name}.{os.getpid()}.draft")
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        draft.write_text(text, "utf-8")
        draft.replace(path)
    except OSError as error:
        message = f"cannot write {path} ({error}); choose a different --out"
        raise ConfigError(message, key="--out", code="unwritable") from error


def write_bytes(path: Path, data: bytes, mode: int) -> None:
    """Write a file atomically with the given permissions, unless it is already up to date."""
    if path.exists() and path.read_bytes() == data:
        return
    # mkstemp uses O_EXCL and mode 600, so a private key is never readable by other users.
    descriptor, draft = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
            file.flush()
            os.fchmod(descriptor, mode)
            os.fsync(descriptor)
        Path(draft).replace(path)
    except BaseException:
        Path(draft).unlink(missing_ok=True)
        raise


def to_csv(rows: Iterable[Mapping[str, Any]]) -> str:
    """Format rows as CSV at full precision, with a column for every key that occurs in a row."""
    rows = list(rows)
    text = io.StringIO()
    columns = list(dict.fromkeys(key for row in rows for key in row))
    writer = csv.DictWriter(text, columns, lineterminator="\n")
    writer.writeheader()
    writer.writerows(rows)
    return text.getvalue()
