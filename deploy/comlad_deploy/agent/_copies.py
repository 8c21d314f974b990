"""Copy the experiment's files from the host's cache to the directory of one run.

Scripts write next to their code, and may overwrite their inputs. With links into the cache, these
changes would appear in later runs. The directory outlives the run, with only the scripts' output.

A reconnection or a resume keeps a copy that a script has changed. If the user has changed that file
too, the user's version takes its place, and the script's version gets the suffix "~".
"""

import filecmp
import shutil
from contextlib import suppress
from pathlib import Path

import msgspec

from comlad.system.files import replacing
from comlad_deploy.agent.bootstrap import cache_directory
from comlad_deploy.agent.messages import Install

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
            self._records = msgspec.json.decode(text, type=dict[str, _Record])

    def create(self, files: Install) -> None:
        """Copy the files, and create the folders; raises OSError."""
        self.remove_unchanged()  # an agent that was killed has left its copies
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        for folder in files.folders:
            (self.directory / folder).mkdir(parents=True, exist_ok=True)

        for bundle, folders in files.bundles.items():
            for source in (cache_directory() / bundle).iterdir():
                for folder in folders:
                    self._copy(source, name=Path(folder, source.name).as_posix())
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

    def remove_empty_directories(self) -> None:
        """Delete the directories that contain no output, possibly including the run's own."""
        # In this order, a directory comes after its contents.
        for path in sorted([self.directory, *self.directory.rglob("*")], reverse=True):
            if path.name == "__pycache__":
                shutil.rmtree(path, ignore_errors=True)
            with suppress(OSError):  # it is a file, or is not empty
                path.rmdir()

    def _copy(self, source: Path, name: str) -> None:
        target = self.directory / name
        target.parent.mkdir(parents=True, exist_ok=True)
        if target.is_symlink() or target.exists():  # a script has written it
            record = self._records.get(name)
            if record is not None and record.has_contents_of(source):
                return
            target.replace(f"{target}~")

        try:
            shutil.copy(source, target)
        except OSError:
            target.unlink(missing_ok=True)  # a full disk leaves a part of the file
            raise
        status = target.lstat()
        self._records[name] = _Record(str(source), status.st_size, status.st_mtime_ns)

    def _save_records(self) -> None:
        file = self.directory / _RECORDS_FILE
        if self._records:
            with replacing(file) as draft:
                draft.write(msgspec.json.encode(self._records))
        else:
            file.unlink(missing_ok=True)
