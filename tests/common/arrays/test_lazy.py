"""Vectors that are computed block by block."""

import sys
from pathlib import Path

import numpy as np
import psutil
import pytest

from comlad.arrays import lazy
from comlad.arrays.lazy import LazyVector, elementwise


@pytest.mark.parametrize(
    "key",
    [slice(3, 12), slice(20, None), slice(0, 0), np.array([0, 4, 5, 22]), np.array([], np.int64)],
)
def test_is_indexed_like_an_array(key: slice | np.ndarray, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lazy, "_BLOCK_VALUES", 5)
    array = np.arange(23.0) ** 2

    assert LazyVector.of(array)[key].tolist() == array[key].tolist()


@pytest.mark.skipif(sys.platform != "linux", reason="reads the mappings of the process")
def test_reads_a_file_without_keeping_its_pages(tmp_path: Path) -> None:
    path = tmp_path / "vector.npy"
    array = np.arange(2**22 + 3, dtype=np.float32)
    np.save(path, array)
    mapped = np.asarray(np.load(path, mmap_mode="r"))

    copy = LazyVector.of(mapped).to_array()

    (mapping,) = [entry for entry in psutil.Process().memory_maps() if entry.path == str(path)]
    assert mapping.rss < array.nbytes / 4
    assert np.array_equal(copy, array)


@pytest.mark.parametrize("first", [0.5, np.arange(23.0), np.arange(23, dtype=np.float32)])
def test_a_formula_has_the_same_result_in_blocks(
    first: float | np.ndarray, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lazy, "_BLOCK_VALUES", 5)
    last = np.linspace(0, 1, 23, dtype=np.float32)

    result = elementwise(lambda a, b: 0.3 * a - b, first, last)

    assert result.tobytes() == (0.3 * first - last).tobytes()
