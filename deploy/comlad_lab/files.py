"""Write the data files of `comlad split` and `comlad predict`."""

import csv
from collections.abc import Iterable
from io import StringIO
from pathlib import Path

from comlad.errors import ConfigError
from comlad_deploy.files import write_bytes

__all__ = ["csv_text", "write_file"]


def write_file(path: Path, contents: bytes) -> None:
    """Write a file atomically, creating its directory if necessary."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        write_bytes(path, contents, 0o644)
    except OSError as error:
        message = f"--out: cannot write {path} ({error.strerror})"
        raise ConfigError(message, key="--out", code="unwritable") from error


def csv_text(rows: Iterable[Iterable[object]]) -> str:
    csv.writer(text := StringIO(), lineterminator="\n").writerows(rows)
    return text.getvalue()
