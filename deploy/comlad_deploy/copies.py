"""Copy an experiment's files to the directory in which scripts run, on a host or in a container.

Scripts write next to their code, and may overwrite their inputs. With links into a host's cache,
these changes would appear in later runs. The directory outlives the run, with the scripts' output.

A reconnection or a resume keeps a copy that a script has changed. If the user has changed that file
too, the user's version takes its place, and the script's version gets the suffix "~".
"""

import filecmp
import json
import os
import shutil
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path

import msgspec

from comlad.system.files import replacing

_RECORDS_FILE = ".copies.json"


class _Record(msgspec.Struct, frozen=True):
    """The origin of a copy, and its status when it was made."""

    source: str
    size: int
    modified_ns: int

    def is_unchanged(self, copy: Path) -> bool:
        status = copy.lstat()
        return (status.st_size, status.st_mtime_ns) == (self.size, self.modified_ns)

    def has_contents_of(self, source: Path) -> bool:
        """Return True if the copy was made from a file with the contents of `source`."""
        with suppress(FileNotFoundError):  # the cache has dropped that file
            return self.source == str(source) or filecmp.cmp(self.source, source, shallow=False)
        return False


class Copies:
    """The copies in the directory of a run, including those from earlier connections."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._records: dict[str, _Record] = {}  # by the path of the copy within the directory
        with suppress(OSError, ValueError):
            text = (directory / _RECORDS_FILE).read_bytes()
            self._records = msgspec.convert(json.loads(text), dict[str, _Record])

    def create(
        self, folders: Iterable[str], files: Mapping[str, Path], links: Mapping[str, Path] = {}
    ) -> None:
        """Fill the directory; raises OSError. All names are relative to it.

        Args:
            folders: The folders to create, even if they stay empty.
            files: The source of each copy, by name.
            links: The target of each symbolic link, by name.
        """
        self.remove_unchanged()  # a process that was killed has left its copies
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        for folder in folders:
            (self.directory / folder).mkdir(parents=True, exist_ok=True)

        try:
            for name, source in files.items():
                self._add(source, name, place=shutil.copy)
            for name, source in links.items():
                self._add(source, name, place=os.symlink)
        finally:
            self._save_records()

    def remove_unchanged(self) -> None:
        """Delete the copies that no script has changed."""
        for name, record in list(self._records.items()):
            with suppress(OSError):
                if not record.is_unchanged(self.directory / name):
                    continue
                (self.directory / name).unlink()
            del self._records[name]
        with suppress(OSError):
            self._save_records()

    def keep_only_output(self) -> None:
        """Delete everything that no script has written. The directory cannot be resumed then."""
        self.remove_unchanged()
        (self.directory / _RECORDS_FILE).unlink(missing_ok=True)
        self.remove_empty_directories()

    def remove_empty_directories(self) -> None:
        """Delete the directories that contain no output, possibly including the run's own."""
        # In this order, a directory comes after its contents.
        for path in sorted([self.directory, *self.directory.rglob("*")], reverse=True):
            if path.name == "__pycache__":
                shutil.rmtree(path, ignore_errors=True)
            with suppress(OSError):  # it is a file, or is not empty
                path.rmdir()

    def _add(self, source: Path, name: str, *, place: Callable[[Path, Path], object]) -> None:
        target = self.directory / name
        target.parent.mkdir(parents=True, exist_ok=True)
        if target.is_symlink() or target.exists():  # a script has written it
            record = self._records.get(name)
            if record is not None and record.has_contents_of(source):
                return
            if record is None and _is_same(target, source):  # a killed process has placed it
                target.unlink()
            else:
                target.replace(f"{target}~")

        try:
            place(source, target)
        except OSError:
            target.unlink(missing_ok=True)  # a full disk leaves a part of the file
            raise
        status = target.lstat()
        self._records[name] = _Record(str(source), status.st_size, status.st_mtime_ns)

    def _save_records(self) -> None:
        file = self.directory / _RECORDS_FILE
        if self._records:
            with replacing(file) as draft:
                # Unlike msgspec, json accepts a file name that is not valid UTF-8.
                draft.write(json.dumps(msgspec.to_builtins(self._records)).encode())
        else:
            file.unlink(missing_ok=True)


def _is_same(target: Path, source: Path) -> bool:
    """Return True for a link to the source, or a file with its contents."""
    with suppress(OSError):
        return target.samefile(source) or filecmp.cmp(target, source, shallow=False)
    return False
