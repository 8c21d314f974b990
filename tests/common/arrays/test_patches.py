from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from comlad.arrays.memory import pooled, recycled
from comlad.arrays.patches import Patch

INDEX = np.array([1])
VALUE = np.array([7.0])
READERS: list[Any] = [np.asarray, memoryview, lambda vector: vector[1:][:1]]


@pytest.fixture(autouse=True)
def small_pool(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("comlad.arrays.memory.MAX_KEPT_BYTES", 16)


def test_takes_over_a_vector_that_nothing_else_uses() -> None:
    base = pooled(np.zeros(3))
    address = base.ctypes.data
    patch = Patch(base, INDEX, VALUE)
    del base

    vector = patch.build()
    recycled(3, np.float64).fill(9)  # must get different memory

    assert vector.ctypes.data == address
    assert vector.tolist() == [0, 7, 0]
    assert patch.build() is vector


@pytest.mark.parametrize("reader", READERS)
def test_never_changes_a_vector_that_is_still_read(reader: Callable[[Any], Any]) -> None:
    base = pooled(np.zeros(3))
    patch = Patch(base, INDEX, VALUE)
    view = reader(base)
    del base

    assert patch.build().tolist() == [0, 7, 0]
    recycled(3, np.float64).fill(9)
    assert not any(view.tolist())
