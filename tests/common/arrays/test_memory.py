import platform
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import psutil
import pytest
from support.notices import codes

from comlad.arrays.memory import patched, recycled, reserve, spool_to, spooled

pytestmark = [
    pytest.mark.central,
    pytest.mark.skipif(
        sys.platform != "linux" or platform.libc_ver()[0] != "glibc", reason="needs glibc"
    ),
]


def run(program: str) -> float:
    """The number that a program prints, in a process of its own."""
    command = [sys.executable, "-c", program]
    return float(subprocess.run(command, check=True, capture_output=True, text=True).stdout)


def test_memory_is_recycled_only_when_no_view_of_it_is_left(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("comlad.arrays.memory._free_blocks", [])
    first = recycled(2**23, np.float32)
    first[0], address = 7, first.ctypes.data
    views = [first[1:][1:], np.frombuffer(first[1:].view(np.uint8).data[4:].toreadonly(), "<f4")]
    del first

    others = []
    while views:
        others.append(recycled(2**23, np.float32))
        views.pop()

    assert address not in [other.ctypes.data for other in others]
    assert recycled(2**23 + 50, np.float32)[0] == 7


@pytest.fixture
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("comlad.arrays.memory._free_blocks", [])
    monkeypatch.setattr("comlad.arrays.memory.MAX_KEPT_BYTES", 8)


@pytest.mark.long
@pytest.mark.usefixtures("small_blocks")
def test_patched_vectors_are_copies_whichever_are_kept_or_overwritten() -> None:
    rng = np.random.default_rng(0)
    pairs = [(np.zeros(64), np.zeros(64)) for _ in range(3)]
    for step in range(3000):
        source, other = rng.integers(3, size=2)
        indices = rng.choice(64, rng.integers(7), replace=False)
        values = rng.random(len(indices))
        expected = pairs[source][1].copy()
        expected[indices] = values

        pairs[source if step % 4 else other] = patched(pairs[source][0], indices, values), expected
        indices.fill(0)
        if step % 7 == 0:
            recycled(64, np.float64).fill(np.nan)

        assert all(np.array_equal(*pair) for pair in pairs)


@pytest.mark.usefixtures("small_blocks")
def test_a_large_patched_copy_is_read_only() -> None:
    vector = np.zeros(64)

    copy = patched(vector, np.array([1]), np.ones(1))

    assert copy[:3].tolist() == [0, 1, 0]
    assert not copy.flags.writeable
    assert not vector.any()


@pytest.fixture
def spool(tmp_path: Path) -> Iterator[Path]:
    spool_to(tmp_path)
    yield tmp_path
    spool_to(None)


def test_a_spooled_vector_takes_no_memory_and_leaves_no_file(spool: Path) -> None:
    vector = np.arange(5e6)
    before = psutil.Process().memory_info().rss

    copy = spooled(vector)

    assert psutil.Process().memory_info().rss - before < vector.nbytes / 2
    assert not np.shares_memory(copy, vector)
    assert (copy == vector).all()
    assert spooled(copy) is copy
    assert not list(spool.iterdir())


def test_a_buffer_stays_in_memory_if_its_file_fails(
    spool: Path, caplog: pytest.LogCaptureFixture
) -> None:
    spool.rmdir()

    assert len(reserve(2**22)) == 2**22
    assert "spool-failed" in codes(caplog)


def test_freed_arrays_are_kept_for_the_next_round_in_every_thread() -> None:
    page_faults = """
from concurrent.futures import ThreadPoolExecutor
from resource import RUSAGE_SELF, getrusage
from comlad.system.allocator import keep_freed_memory

def run_round():
    vectors = [bytearray(b"x") * 2_000_000 for _ in range(13)]

keep_freed_memory()
with ThreadPoolExecutor(1) as thread:
    thread.submit(run_round).result()
    before = getrusage(RUSAGE_SELF).ru_minflt
    thread.submit(run_round).result()
    print(getrusage(RUSAGE_SELF).ru_minflt - before)
"""

    assert run(page_faults) < 1000  # of 6348 pages
