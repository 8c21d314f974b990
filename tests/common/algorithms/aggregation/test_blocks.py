import os
import tracemalloc
from typing import Any

import numpy as np
import pytest
from support.rule_samples import apply
from support.samples import fresh_rng

from comlad.algorithms.aggregation import Aggregation
from comlad.algorithms.aggregation._blocks import (
    _MIN_VALUES_FOR_THREADS,
    map_column_blocks,
    weighted_sum,
)

pytestmark = pytest.mark.central

NNM = {"kind": "nnm"}
MAIN_RULES: list[dict[str, Any]] = [
    {"kind": kind, "before": before}
    for kind in ("mean", "trimmed-mean", "median", "krum")
    for before in ([], [NNM])
]


@pytest.mark.parametrize("dimension", [1, 13_055, 13_057, 26_111, 26_113])
def test_computes_every_column_once(dimension: int) -> None:
    vectors = fresh_rng().integers(-9, 9, (10, dimension)).astype(np.float32)

    sums = map_column_blocks(lambda block: block.sum(axis=0), vectors)

    assert (sums == vectors.sum(axis=0)).all()
    assert (weighted_sum(np.ones(10), vectors) == sums).all()


def test_results_do_not_depend_on_the_number_of_cores(monkeypatch: pytest.MonkeyPatch) -> None:
    vectors = fresh_rng().random((10, _MIN_VALUES_FOR_THREADS // 10 + 1), dtype=np.float32)
    # NNM sums over the blocks, and the trimmed mean concatenates them.
    rule = Aggregation.from_table({"kind": "trimmed-mean", "before": [NNM]})
    results = set()

    for cores in (1, 5):
        affinity = set(range(cores))
        monkeypatch.setattr(os, "sched_getaffinity", lambda _, a=affinity: a, raising=False)
        results.add(apply(rule, vectors, 2).tobytes())

    assert len(results) == 1


@pytest.mark.parametrize("table", MAIN_RULES, ids=str)
class TestLargeVectors:
    @pytest.mark.long
    def test_are_not_copied_to_float64(self, table: dict[str, Any]) -> None:
        vectors = fresh_rng().standard_normal((40, 200_000), dtype=np.float32)
        rule = Aggregation.from_table(table)

        tracemalloc.start()
        apply(rule, vectors, 2)
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()

        # Krum needs all mixed vectors, in float32.
        matrices = 1 if table["kind"] == "krum" and table["before"] else 0
        assert peak < (matrices + 0.5) * vectors.nbytes
