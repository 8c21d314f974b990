"""The count of the rounds that a protected run has sent, from which its summary has its ε.

A round that is sent again, after a restart of the server or of a device, gets new noise and spends
privacy again. Checkpoints and rounds.jsonl forget such rounds, so the count has a file of its own.
"""

import os
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

SENT_ROUNDS = "sent-rounds.txt"
# Rounds that the file counts in advance, so that few rounds wait for the disk.
_AHEAD = 15


class SentRounds:
    """An upper bound on the rounds that any one device was sent, over all restarts.

    Args:
        directory: That of the run.
        recorded: The rounds that are known without the file, which may not have been copied.

    Attributes:
        most: The bound.

    Raises:
        OSError: The file cannot be read or written; also from `add`.
    """

    def __init__(self, directory: Path, recorded: int) -> None:
        self._path, self._by_device = directory / SENT_ROUNDS, Counter[int]()
        with suppress(FileNotFoundError, ValueError):
            recorded = max(recorded, int(self._path.read_bytes()))
        self.most = self._before = recorded
        self._path.touch()
        self._write(recorded)

    def add(self, devices: Iterable[int]) -> None:
        """Count a round before it is sent to these devices."""
        for device in devices:
            self._by_device[device] += 1
            self.most = max(self.most, self._before + self._by_device[device])
        if self.most > self._written:
            self._write(self.most + _AHEAD)

    def close(self) -> None:
        """Take back the rounds that were counted in advance."""
        with suppress(OSError):  # the bound is then only higher
            self._write(self.most)

    def _write(self, count: int) -> None:
        with self._path.open("r+b", buffering=0) as file:  # in place, so that it is never empty
            file.write(b"%20d\n" % count)
            os.fsync(file.fileno())
        self._written = count
