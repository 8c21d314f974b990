"""The rule for paths: a path is relative to the file that contains it.

Whether a string is a path can depend on a `kind` in a different file, so paths cannot be made
absolute while a file is read. Instead, `written_in` marks each string with its *origin*, the
directory of its file. The marks survive when tables are merged or overridden. A string without a
mark, such as a value of --set, is relative to the working directory.
"""

from collections.abc import Callable, Mapping
from pathlib import Path, PurePath
from typing import Any


class _Written(str):
    """A string with the directory of the file that contains it."""

    origin: Path


def written_in(tables: Any, directory: PurePath) -> Any:
    """Copy nested tables, with `directory` as the origin of each string that has none yet."""
    origin = Path(directory).resolve()

    def mark(text: str) -> str:
        if isinstance(text, _Written):
            return text
        written = _Written(text)
        written.origin = origin
        return written

    return _map_strings(tables, mark)


def origin_of(value: object) -> Path:
    """The directory from which the relative paths in a string, a list or a table start."""
    return min(file_origins(value), default=Path.cwd())


def absolute_path(text: str) -> str:
    """The path that a string of a file or of the command line refers to."""
    return normalized_path(origin_of(text) / text)


def normalized_path(path: str | PurePath) -> str:
    """Remove the ".." from an absolute path, which then outlives the folder that it started from.

    Symbolic links after the last ".." are kept.
    """
    parts = PurePath(path).parts
    if ".." not in parts:
        return str(PurePath(path))
    end = len(parts) - parts[::-1].index("..")
    return str(Path(*parts[:end]).resolve().joinpath(*parts[end:]))


def file_origins(tables: Any) -> set[Path]:
    """The directories of all files that have contributed a string to nested tables."""
    origins: set[Path] = set()

    def collect(text: str) -> str:
        if isinstance(text, _Written):
            origins.add(text.origin)
        return text

    _map_strings(tables, collect)
    return origins


def without_origins(tables: Any) -> Any:
    """Copy nested tables with ordinary strings, once their paths are absolute."""
    return _map_strings(tables, str.__str__)


def _map_strings(value: Any, change: Callable[[str], str]) -> Any:
    if isinstance(value, str):
        return change(value)
    if isinstance(value, Mapping):
        return {key: _map_strings(item, change) for key, item in value.items()}
    if isinstance(value, list):
        return [_map_strings(item, change) for item in value]
    return value
