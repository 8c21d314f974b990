"""Simulate a full disk, and find out which files would survive a power failure."""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest


class Disk:
    """Observes the files below `root`, and names them by their relative paths.

    Attributes:
        renamed_early: The files that got their name before their contents were flushed.
        durable_before: For each renamed file, the durable files just before it got its name.
    """

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.renamed_early: list[str] = []
        self.durable_before: dict[str, set[str]] = {}
        self._root = root
        self._contents: dict[int, bytes] = {}  # at the last fsync, by inode
        self._entries: dict[Path, dict[str, int]] = {}  # each directory's inodes at its last fsync
        self._replace = os.replace
        monkeypatch.setattr(os, "fsync", self._sync)
        monkeypatch.setattr(os, "replace", self._rename)

    def durable(self) -> set[str]:
        """The files whose contents and whose whole path have been flushed."""
        return {
            self._name(path)
            for path in self._root.rglob("*")
            if self.has_contents(path) and self._has_path(path)
        }

    def has_contents(self, path: Path) -> bool:
        return path.is_file() and self._contents.get(path.stat().st_ino) == path.read_bytes()

    def flushed_names(self, directory: Path) -> set[str]:
        return set(self._entries.get(directory, ()))

    def _has_path(self, path: Path) -> bool:
        # Windows cannot flush a directory.
        if path == self._root or not hasattr(os, "O_DIRECTORY"):
            return True
        inode = self._entries.get(path.parent, {}).get(path.name)
        return inode == path.stat().st_ino and self._has_path(path.parent)

    def _sync(self, descriptor: int) -> None:
        status = os.fstat(descriptor)
        for path in (self._root, *self._root.rglob("*")):
            if not os.path.samestat(path.stat(), status):
                continue
            if path.is_dir():
                self._entries[path] = {each.name: each.stat().st_ino for each in path.iterdir()}
            else:
                self._contents[status.st_ino] = path.read_bytes()

    def _rename(self, source: str | Path, target: str | Path) -> None:
        if Path(source).exists() and Path(target).is_relative_to(self._root):
            name = self._name(Path(target))
            self.durable_before[name] = self.durable()
            if not self.has_contents(Path(source)):
                self.renamed_early.append(name)
        self._replace(source, target)

    def _name(self, path: Path) -> str:
        return path.relative_to(self._root).as_posix()


@contextmanager
def file_size_limit(size: int) -> Iterator[None]:
    """Let this process, and those that it starts, write at most `size` bytes to a file."""
    resource = pytest.importorskip("resource")
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    with pytest.MonkeyPatch.context() as patch:
        # Python would leave incomplete .pyc files, which cannot be imported.
        patch.setattr(sys, "dont_write_bytecode", True)
        patch.setenv("PYTHONDONTWRITEBYTECODE", "1")
        resource.setrlimit(resource.RLIMIT_FSIZE, (size, hard))
        try:
            yield
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
