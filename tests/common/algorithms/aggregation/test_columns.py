import itertools
import os
import threading
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from support.samples import fresh_rng

from comlad.algorithms.aggregation import Mean, TrimmedMean
from comlad.algorithms.aggregation._blocks import (
    _MIN_VALUES_FOR_THREADS,
    BLOCK_VALUES,
    WIDE_BLOCK_COLUMNS,
    map_column_blocks,
)
from comlad.algorithms.aggregation._columns import (
    _MAX_NETWORK_ROWS,
    _MAX_NETWORK_ROWS_FLOAT32,
    Columns,
    SortedColumns,
    _needed_comparisons,
    _network,
    column_means,
)
from comlad.algorithms.aggregation._coordinate_wise import MeanAroundMedian, Median, Phocas

pytestmark = pytest.mark.central


def weighted_sums(vectors: NDArray[np.float64]) -> NDArray[np.float64]:
    """A number for each sorted column that depends on every place in the order."""
    weights = np.arange(1, len(vectors) + 1)
    return map_column_blocks(SortedColumns(lambda columns: weights @ np.asarray(columns)), vectors)


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize(
    "n", [1, 2, _MAX_NETWORK_ROWS, _MAX_NETWORK_ROWS + 1, _MAX_NETWORK_ROWS_FLOAT32, 40]
)
def test_sorts_every_column(n: int, dtype: type[np.floating]) -> None:
    width = WIDE_BLOCK_COLUMNS if n <= _MAX_NETWORK_ROWS_FLOAT32 else BLOCK_VALUES // n
    vectors = fresh_rng(n).integers(-9, 9, (n, 2 * width + 3)).astype(dtype)

    expected = np.arange(1, n + 1) @ np.sort(vectors, axis=0)

    assert (weighted_sums(vectors) == expected).all()


def test_reduces_a_part_of_every_sorted_column() -> None:
    vectors = fresh_rng().integers(-9, 9, (4, BLOCK_VALUES)).astype(np.float32)

    for columns in (vectors, vectors[:, :9]):
        sums = map_column_blocks(
            SortedColumns(lambda kept: np.asarray(kept[0] + kept[1]), 1), columns
        )
        assert (sums == np.sort(columns, axis=0)[1:3].sum(axis=0)).all()


@pytest.mark.parametrize("n", [6, _MAX_NETWORK_ROWS + 1])
@pytest.mark.parametrize("rule", [TrimmedMean(1), Median(), MeanAroundMedian(), Phocas(), Mean()])
def test_does_not_overwrite_a_block(rule: Any, n: int) -> None:
    block = fresh_rng(n).normal(0, 1, (n, WIDE_BLOCK_COLUMNS))
    before = block.copy()
    column_reducer = rule.column_reducer(n, 1)

    column_reducer(block)

    assert (block == before).all()


@pytest.mark.parametrize("n", range(1, _MAX_NETWORK_ROWS + 1))
def test_has_a_network_that_sorts(n: int) -> None:
    # A network that sorts all zeros and ones sorts everything (Knuth, volume 3, 5.3.4, Theorem Z).
    for bits in itertools.product((0, 1), repeat=n):
        values = list(bits)
        for low, high in _network(n):
            assert low < high
            if values[low] > values[high]:
                values[low], values[high] = values[high], values[low]
        assert values == sorted(bits)


def test_skips_the_outputs_that_a_median_does_not_use() -> None:
    outputs = sum(
        is_low_used + is_high_used for *_, is_low_used, is_high_used in _needed_comparisons(9, 4)
    )

    assert outputs < 2 * len(_network(9))


@pytest.mark.long
@pytest.mark.parametrize("n", [_MAX_NETWORK_ROWS + 1, 100])
def test_does_not_depend_on_the_number_of_cores(n: int, monkeypatch: pytest.MonkeyPatch) -> None:
    vectors = fresh_rng().normal(0, 1, (n, _MIN_VALUES_FOR_THREADS // n + 1))
    results = []
    threads = set()

    def reduce(columns: Columns) -> NDArray[np.float64]:
        threads.add(threading.get_ident())
        return column_means(columns[n // 4 : -n // 4])

    for cores in (1, 2, 3, 64):
        affinity = set(range(cores))
        monkeypatch.setattr(os, "sched_getaffinity", lambda _, a=affinity: a, raising=False)
        results.append(map_column_blocks(SortedColumns(reduce), vectors).tobytes())

    assert len(set(results)) == 1
    assert len(threads) > 1


def test_ignores_the_same_numpy_errors_in_threads() -> None:
    vectors = np.full(
        (_MAX_NETWORK_ROWS + 1, _MIN_VALUES_FOR_THREADS // _MAX_NETWORK_ROWS),
        np.finfo(np.float32).max,
    )

    with np.errstate(over="ignore"):
        sums = map_column_blocks(SortedColumns(lambda columns: np.sum(columns, axis=0)), vectors)

    assert np.isinf(sums).all()


def test_the_median_of_one_vector_is_a_new_array() -> None:
    block = np.ones((1, WIDE_BLOCK_COLUMNS))

    assert not np.shares_memory(Median().column_reducer(1, 0)(block), block)
