"""Dense, sparse and masked replies: the same on both engines."""

from pathlib import Path
from typing import Any

import pytest
from parity import compare_engines
from samples import small

pytestmark = pytest.mark.integration

MASKED = {"kind": "random-sparsification", "keep": 20, "index": "seeded", "values": "float16"}
RUNS: dict[str, tuple[Any, dict[str, Any]]] = {
    "dense": ({"kind": "qsgd", "levels": 7}, {"model": "float32"}),
    "sparse": ([{"kind": "top-k", "keep": 5}, {"kind": "terngrad"}], {"delta": True}),
    "masked": (MASKED, {"model": "float32", "delta": True, "permutation": "own"}),
}


@pytest.mark.parametrize(("compressor", "downlink"), RUNS.values(), ids=RUNS)
def test_gives_the_same_model_and_bytes(
    tmp_path: Path, compressor: Any, downlink: dict[str, Any]
) -> None:
    prepared = small(
        "devices.count=6",
        "devices.byzantine=2",
        "devices.deadline_s=60",
        "rounds=4",
        problem={"kind": "linear-regression", "dimension": 60},
        compressor=compressor,
        downlink=downlink,
        attack={"kind": "wrong-task"},
    )

    summary = compare_engines(prepared, tmp_path, 3)

    assert summary["faults"]["rejected"] == 0
