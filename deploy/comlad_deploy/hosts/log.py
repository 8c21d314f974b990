"""The log files of a run on hosts."""

import math
from contextlib import suppress
from pathlib import Path

from comlad.system.printable import printable
from comlad.system.run_directory import RunDirectory

_MAX_LINE_LENGTH = 2000


class LogFile:
    """Collects lines in memory until the output directory exists, and then appends to a file.

    Args:
        max_bytes: The size after which further lines are dropped.
    """

    def __init__(self, max_bytes: float = math.inf) -> None:
        self._room = max_bytes
        self._pending: list[str] = []
        self._path: Path | None = None

    def save_in(self, path: Path) -> None:
        """Append to a file in the logs folder of a run's directory from now on."""
        self._path = path
        self._owned = RunDirectory(path.parent.parent)
        self._flush()

    def write(self, *lines: str) -> None:
        """Add lines, which may come from an untrusted host."""
        for line in lines:
            if self._room <= 0:
                break
            text = printable(line.expandtabs(), _MAX_LINE_LENGTH) + "\n"
            self._pending.append(text)
            self._room -= len(text.encode())
            if self._room <= 0:
                self._pending.append("the log is too large, so all further lines are dropped\n")
        self._flush()

    def _flush(self) -> None:
        if self._path is None or not self._pending:
            return
        with suppress(OSError):  # the server reports a full disk
            self._owned.checked()
            self._path.parent.mkdir(exist_ok=True)
            with self._path.open("a", encoding="utf-8") as file:
                file.writelines(self._pending)
        self._pending.clear()
