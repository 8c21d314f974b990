import errno
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.notices import only_notice
from support.refusals import refusing

from comlad.system.locks import LocksUnavailableError, is_locked, lock, lock_if_supported

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has OFD locks")
fcntl = pytest.importorskip("fcntl")

# Locks a file, forks a worker, and waits. Both processes exit when their stdin closes.
HOLDER = """
import os, pathlib, sys
from comlad.system.locks import lock
with lock(pathlib.Path(sys.argv[1])):
    if os.fork() == 0:
        print("forked", flush=True)
    sys.stdin.read()
"""


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "file").touch()
    return tmp_path / "file"


@pytest.mark.parametrize("refused", [None, "flock", "fcntl"])
def test_excludes_a_second_holder_with_either_kernel_lock(
    file: Path, refused: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    if refused:
        monkeypatch.setattr(fcntl, refused, refusing(errno.ENOSYS))

    with lock(file), pytest.raises(BlockingIOError):
        lock_if_supported(file)
    lock(file).close()


@pytest.mark.parametrize("refused", ["flock", "fcntl"])
def test_excludes_a_process_that_has_only_one_kernel_lock(
    file: Path, refused: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with lock(file):
        monkeypatch.setattr(fcntl, refused, refusing(errno.ENOSYS))
        with pytest.raises(BlockingIOError):
            lock(file)


def test_locks_a_directory(tmp_path: Path) -> None:
    with lock(tmp_path), pytest.raises(BlockingIOError):
        lock(tmp_path)


def test_a_probe_neither_takes_nor_releases_the_lock(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with lock(file):
        assert [is_locked(file), is_locked(file)] == [True, True]

    query = fcntl.fcntl

    def lock_during_the_probe(descriptor: int, command: int, argument: bytes) -> bytes:
        answer: bytes = query(descriptor, command, argument)
        monkeypatch.undo()
        lock(file).close()
        return answer

    monkeypatch.setattr(fcntl, "fcntl", lock_during_the_probe)
    assert is_locked(file) is False


def test_the_lock_of_a_reader_does_not_count(file: Path) -> None:
    with file.open("rb") as reader:
        fcntl.lockf(reader, fcntl.LOCK_SH)

        assert is_locked(file) is False


def test_a_forked_child_neither_keeps_nor_releases_the_lock(file: Path) -> None:
    command = [sys.executable, "-c", HOLDER, str(file)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"forked\n"
        assert is_locked(file)

        os.kill(holder.pid, signal.SIGKILL)
        holder.wait()

        assert is_locked(file) is False
        lock(file).close()


def test_reports_a_file_system_without_locks(
    file: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(fcntl, "flock", refusing(errno.ENOLCK))
    monkeypatch.setattr(fcntl, "fcntl", refusing(errno.ENOLCK))

    with pytest.raises(LocksUnavailableError):
        lock(file)
    with lock_if_supported(file):
        assert is_locked(file) is None
    assert str(file) in only_notice(caplog, "lock-unavailable").text
