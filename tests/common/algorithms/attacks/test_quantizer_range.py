from typing import Any

import numpy as np
import pytest
from support.attack_samples import view_of
from support.samples import dense, fresh_rng

from comlad.algorithms.attacks._adaptive import QuantizerRange
from comlad.algorithms.compression import COMPRESSORS, Payload, matches_its_bytes

OWN = fresh_rng().normal(0, 1, 40)


@pytest.mark.parametrize(
    "table",
    [
        {"kind": "stochastic-quantization"},
        {"kind": "qsgd", "levels": 4},
        {"kind": "terngrad"},
        {"kind": "scaled-sign"},
    ],
    ids=lambda table: table["kind"],
)
class TestWithAQuantizer:
    def test_the_decoded_vector_is_larger_by_the_factor(self, table: dict[str, Any]) -> None:
        compressor = COMPRESSORS.read(table)
        view = view_of([OWN, OWN], compressor=compressor)

        payload = QuantizerRange(1000)(view)

        assert isinstance(payload, Payload)
        assert dense(payload) == pytest.approx(1000 * dense(view.compress(OWN)), rel=1e-15)

    def test_the_payload_is_valid(self, table: dict[str, Any]) -> None:
        compressor = COMPRESSORS.read(table)

        payload = QuantizerRange()(view_of([OWN, OWN], compressor=compressor))

        assert isinstance(payload, Payload)
        assert matches_its_bytes(payload, compressor, 40, b"")


@pytest.mark.parametrize(
    "table",
    [
        {"kind": "identity"},
        {"kind": "random-sparsification", "keep": 10},
        {"kind": "top-k", "keep": 10},
        {"kind": "natural"},
    ],
    ids=lambda table: table["kind"],
)
def test_without_a_range_the_largest_coordinate_is_multiplied(table: dict[str, Any]) -> None:
    view = view_of([OWN, OWN], compressor=COMPRESSORS.read(table))

    vector = QuantizerRange(1000)(view)

    assert isinstance(vector, np.ndarray)
    expected = OWN.copy()
    expected[np.abs(OWN).argmax()] *= 1000
    assert vector.tolist() == expected.tolist()


def test_multiplies_the_scales_of_all_chunks() -> None:
    view = view_of(
        [OWN, OWN], compressor=COMPRESSORS.read({"kind": "chunk-quantization", "chunk": 8})
    )

    payload = QuantizerRange(1024)(view)

    assert isinstance(payload, Payload)
    assert np.array_equal(dense(payload), 1024 * dense(view.compress(OWN)))
