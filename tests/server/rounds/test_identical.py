"""The search for identical replies."""

import numpy as np
import pytest

from comlad.algorithms.compression import Payload
from comlad_server.rounds._identical import ReplyDigests


def groups_of(
    *vectors: np.ndarray, bytes_per_value: int = 4, reported: dict[int, int] | None = None
) -> list[list[int]]:
    digests = ReplyDigests()
    for device, vector in enumerate(vectors):
        values = vector.astype(np.float32)
        sent = values.tobytes()[: bytes_per_value * len(values)]
        digests.add(device, sent, b"", Payload(values, sent))
    return digests.groups(reported or {})


@pytest.mark.parametrize("length", [4, 2**18 + 1])
def test_finds_each_group(length: int) -> None:
    first, second, third = np.random.default_rng(0).normal(size=(3, length))

    assert groups_of(first, second, third, second, first) == [[0, 4], [1, 3]]


@pytest.mark.parametrize(
    ("values", "bytes_per_value"),
    [([0.0] * 100, 4), ([0.1, -0.1] * 50, 4), ([0.3, 0.7], 4), (list(range(16)), 1)],
    ids=["zeros", "signs", "tiny", "quantized"],
)
def test_ignores_updates_that_can_be_equal_by_chance(
    values: list[float], bytes_per_value: int
) -> None:
    vector = np.array(values)

    assert groups_of(vector, vector, bytes_per_value=bytes_per_value) == []


def test_prefers_the_digests_from_before_compression() -> None:
    first, second = np.random.default_rng(0).normal(size=(2, 100))

    assert groups_of(first, second, first, reported={0: 7, 1: 7, 2: 8}) == [[0, 1]]
