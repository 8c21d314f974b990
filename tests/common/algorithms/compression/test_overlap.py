"""The probability that two devices send a nonzero value in the same coordinate."""

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from support.samples import dense_payload, draws, fresh_rng

from comlad.algorithms.compression import (
    CompressorCapabilities,
    Draws,
    Natural,
    Payload,
    Qsgd,
    RandomSparsification,
    RoundRobin,
    TernGrad,
    TopK,
    chain_compressors,
    stage_overlaps,
)


def overlaps(*stages: Any, dimension: int = 1000) -> list[float]:
    return stage_overlaps(chain_compressors(stages), dimension, fresh_rng())


def custom(function: Callable[[Any], Any], **members: Any) -> Any:
    """A compressor that sends `function(vector)`, and declares nothing about its zeros."""

    def compress(vector: Any, _: Draws) -> Payload:
        return dense_payload(function(vector))

    return type("Custom", (), {"compress": staticmethod(compress), **members})()


def above_one(vector: Any) -> Any:
    return vector * (np.abs(vector) > 1)


def test_is_the_kept_fraction_unless_all_devices_share_a_mask() -> None:
    assert overlaps(TopK(100)) == overlaps(RandomSparsification(100, "seeded")) == [0.1]
    assert overlaps(RoundRobin(100)) == overlaps(RandomSparsification(100, "common")) == [1]


def test_stage_2_quantizes_only_the_kept_values() -> None:
    assert overlaps(TopK(100), Qsgd(1)) == [0.1, *overlaps(Qsgd(1), dimension=100)]


@pytest.mark.parametrize("quantizer", [Qsgd(8), TernGrad()], ids=repr)
def test_the_estimate_of_a_quantizer_agrees_with_a_measurement(quantizer: Any) -> None:
    source = draws()
    shared_count = 0
    sent_count = 0
    for vector in fresh_rng(1).laplace(size=(40, 1000)):
        first, second = (quantizer.compress(vector, source).values != 0 for _ in range(2))
        shared_count += (first & second).sum()
        sent_count += first.sum()

    assert overlaps(quantizer) == pytest.approx([shared_count / sent_count], rel=0.08)
    assert overlaps(quantizer) == [quantizer.overlap(1000)]
    assert overlaps(quantizer, dimension=1) == [1]


def test_is_measured_on_laplace_vectors_if_nothing_is_declared() -> None:
    assert overlaps(Natural()) == [1]
    assert overlaps(custom(above_one), dimension=10_000) == pytest.approx([1 / np.e], rel=0.08)


def test_only_a_layerwise_compressor_is_measured_on_vectors_as_long_as_the_model() -> None:
    lengths = []

    def record(vector: Any) -> Any:
        lengths.append(len(vector))
        return vector

    uses_tensors = CompressorCapabilities(uses_tensors=True)
    overlaps(custom(record), dimension=10)
    overlaps(custom(record), dimension=20_000)
    overlaps(custom(record, capabilities=uses_tensors, with_tensors=None), dimension=20_000)

    assert lengths == [10, 10, 2**14, 2**14, 20_000, 20_000]


def test_is_one_if_a_measurement_would_be_meaningless() -> None:
    assert overlaps(custom(above_one, mask_scope="round")) == [1]
    assert overlaps(custom(np.zeros_like)) == [1]
    assert overlaps(custom(lambda vector: vector.reshape(7, 7))) == [1]


def test_is_one_if_only_the_second_test_vector_is_sent() -> None:
    factors = iter([0, 1])

    assert overlaps(custom(lambda vector: next(factors) * vector)) == [1]
