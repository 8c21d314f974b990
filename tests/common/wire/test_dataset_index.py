"""A device validates the index of a dataset, because its server may be hostile."""

import json
from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises

from comlad.errors import MessageError
from comlad.problems import Arrays
from comlad.wire import decode_index

DIGEST = {"size": 1, "sha256": "00" * 32}
SAMPLES: Arrays = {"features": np.array([[0.5], [1.5]]), "labels": np.array([0, 1])}


def description(**changes: Any) -> dict[str, Any]:
    table = {"samples": DIGEST, "all_samples": None, "label": "y", "owner": None, "classes": None}
    text = json.dumps(table | changes)
    return {"description": np.frombuffer(text.encode(), np.uint8)}


INDEX = description() | {"rows": np.array([9, 4, 9])}


def test_repeats_samples_only_within_the_memory_limit() -> None:
    index = decode_index(INDEX)

    # Each of the three samples has 16 bytes.
    assert index.build(SAMPLES, max_bytes=48)["labels"].tolist() == [1, 0, 1]
    with raises("wrong-size", "shape", MessageError):
        index.build(SAMPLES, max_bytes=47)


@pytest.mark.parametrize(
    "changes",
    [
        {"rows": np.array([-1, 0])},
        {"rows": np.array([0.0, 1.0])},
        {"rows": np.array([[0, 1]])},
        {"rows": np.arange(0)},
        {"rows": np.arange(3)},
        {"feature_scales": np.zeros(2)},
        {"description": np.frombuffer(b"[" * 10**5, np.uint8)},
        description(samples=None),
        description(samples=DIGEST | {"size": "/../../secret"}),
        description(all_samples=DIGEST | {"sha256": "../secret"}),
        description(label=None),
        description(classes=10**9),
    ],
)
def test_rejects_a_malformed_index(changes: dict[str, Any]) -> None:
    with raises("invalid-value", "index", MessageError):
        decode_index(INDEX | changes).build(SAMPLES, max_bytes=1000)
