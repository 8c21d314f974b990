"""Copy the experiment's files from the host's cache to the directory of one run.

Scripts write next to their code, and may overwrite their inputs. With links into the cache, these
changes would appear in later runs. The directory outlives the run, with only the scripts' output.
"""

import shutil
from contextlib import suppress
from pathlib import Path

from comlad_deploy.agent.bootstrap import cache_directory
from comlad_deploy.agent.messages import Install


class Copies:
    """The copies that one agent has made."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._stamps: dict[Path, tuple[int, int]] = {}  # of each copy when it was made

    def create(self, files: Install) -> None:
        """Copy the files, replacing those from an earlier connection; raises OSError."""
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        for folder in files.folders:
            (self.directory / folder).mkdir(parents=True, exist_ok=True)

        for bundle, folders in files.bundles.items():
            for source in (cache_directory() / bundle).iterdir():
                for folder in folders:
                    self._copy(source, self.directory / folder / source.name)

    def remove_unchanged(self) -> None:
        """Delete the copies that no script has changed, and the directories that are then empty."""
        for path, stamp in self._stamps.items():
            with suppress(OSError):
                if _stamp_of(path) == stamp:
                    path.unlink()

        # In this order, a directory comes after its contents.
        for path in sorted([self.directory, *self.directory.rglob("*")], reverse=True):
            if path.name == "__pycache__":
                shutil.rmtree(path, ignore_errors=True)
            with suppress(OSError):  # it is a file, or is not empty
                path.rmdir()

    def _copy(self, source: Path, target: Path) -> None:
        target.parent.mkdir(parents=True, exist_ok=True)
        target.unlink(missing_ok=True)  # a script may have made it read-only, or a link
        try:
            shutil.copy(source, target)
        finally:  # a full disk leaves a part of the file
            with suppress(OSError):
                self._stamps[target] = _stamp_of(target)


def _stamp_of(path: Path) -> tuple[int, int]:
    status = path.lstat()
    return status.st_size, status.st_mtime_ns
