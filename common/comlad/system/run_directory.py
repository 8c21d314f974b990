"""Notice that the output directory of a run was moved, deleted or replaced while the run lasts.

A run finds its files by their paths. If a different run takes over that path, the first run must
neither write there nor report the other run's results as its own.
"""

import os
from pathlib import Path


class RunDirectory:
    """The output directory of a run that has started.

    The directory is recognized by its rounds.jsonl. The run keeps that file open, so no new file
    can get the same inode. If the file does not exist yet, the first one that appears is the run's.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._log = self._stat_log()

    def is_ours(self, log_bytes: int = 0) -> bool:
        """Return True if the path still leads to the run's log, with at least `log_bytes` bytes."""
        if self._log is None:
            self._log = self._stat_log()
            return True
        log = self._stat_log()
        return log is not None and os.path.samestat(log, self._log) and log.st_size >= log_bytes

    def checked(self, log_bytes: int = 0) -> Path:
        """Return the path to write to; raises OSError unless the directory `is_ours`."""
        if not self.is_ours(log_bytes):
            raise OSError(
                f"{self._path} or its rounds.jsonl was moved, deleted or replaced during the run, "
                "so the run writes nothing more there; to continue from the last checkpoint, pass "
                "--resume, and the directory's current path as --out"
            )
        return self._path

    def _stat_log(self) -> os.stat_result | None:
        try:
            return (self._path / "rounds.jsonl").stat()
        except OSError:
            return None


def run_containing(state: Path) -> RunDirectory:
    """The run that has this state directory as its checkpoints/devices, as with `comlad run`.

    Any other state directory has no rounds.jsonl there, so its result always `is_ours`.
    """
    return RunDirectory(state.parent.parent)
