"""Files that must be complete after a crash or a power failure."""

import errno
import os
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest
from support.disk import Disk

from comlad.system.files import open_synced, replacing, write_key_file


def replace_file(path: Path, data: bytes) -> None:
    with replacing(path) as file:
        file.write(data)


WRITERS: dict[str, Callable[[Path, bytes], None]] = {
    "replacing": replace_file,
    "key file": write_key_file,
}


@pytest.mark.parametrize("writer", WRITERS)
def test_flushes_the_contents_and_then_the_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, writer: str
) -> None:
    disk = Disk(tmp_path, monkeypatch)

    WRITERS[writer](tmp_path / "file", b"new")

    assert disk.renamed_early == []
    assert disk.durable() == {"file"}


@pytest.mark.parametrize("writer", WRITERS)
def test_keeps_the_old_file_if_the_disk_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, writer: str
) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"old")
    monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError(errno.EIO, "broken")))

    with pytest.raises(OSError, match="broken"):
        WRITERS[writer](path, b"new")

    assert path.read_bytes() == b"old"


@pytest.mark.parametrize("in_place", [False, True])
def test_leaves_no_bytes_of_a_longer_file(tmp_path: Path, in_place: bool) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"old and long")

    with open_synced(path, in_place=in_place) as file:
        file.write(b"new")

    assert path.read_bytes() == b"new"
