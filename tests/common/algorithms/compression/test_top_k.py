import tracemalloc
from contextlib import nullcontext
from itertools import combinations, product
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.expected_errors import raises
from support.samples import dense, draws, fresh_rng, kept_indices, repeatable

from comlad.algorithms.compression import TopK, encode_indices, read_all
from comlad.errors import MessageError

pytestmark = pytest.mark.central


def test_keeps_the_largest_magnitudes() -> None:
    vector = np.array([1.0, -5.0, 0.25, 4.0, -2.0])

    payload = TopK(2, dtype="float64").compress(vector, draws())

    assert kept_indices(payload) == [1, 3]
    assert payload.values.tolist() == [-5.0, 4.0]


@pytest.mark.parametrize(
    ("keep", "kept"), [(1, [1]), (2, [1, 2]), (3, [1, 2, 4]), (4, [0, 1, 2, 4])]
)
def test_keeps_the_first_of_equal_magnitudes(keep: int, kept: list[int]) -> None:
    vector = np.array([1.0, -2.0, 2.0, 0.0, -2.0])

    assert kept_indices(TopK(keep).compress(vector, draws())) == kept


def test_breaks_the_ties_of_a_long_vector_by_index_without_copies() -> None:
    vector = np.ones(2**20, np.float32)
    vector[-3:] = -2
    keep = 40_000  # the kept ties span two blocks

    tracemalloc.start()
    try:
        payload = TopK(keep).compress(vector, draws())
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()

    assert kept_indices(payload) == [*range(keep - 3), *range(2**20 - 3, 2**20)]
    assert peak < 1.75 * vector.nbytes  # the magnitudes, a flag for each, and the payload


def test_keeps_zeros_of_a_zero_vector() -> None:
    payload = TopK(2).compress(np.array([-0.0, 0.0, 0.0]), draws())

    assert kept_indices(payload) == [0, 1]


@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
def test_keeps_coordinates_that_are_not_finite(bad: float) -> None:
    vector = np.array([1.0, 2.0, bad, 3.0])

    payload = TopK(1).compress(vector, draws())

    assert kept_indices(payload) == [2]
    assert not np.isfinite(payload.values).any()


def test_agrees_with_a_sort() -> None:
    vector = fresh_rng().integers(-40, 40, 500).astype(np.float64)

    payload = TopK(0.3).compress(vector, draws())

    order = sorted(range(500), key=lambda index: -abs(vector[index]))
    assert kept_indices(payload) == sorted(order[:150])


@pytest.mark.parametrize("keep", [1, 3, 8])
def test_error_is_at_most_one_minus_alpha(keep: int) -> None:
    """With equality where all magnitudes are equal."""
    compressor = TopK(keep, dtype="float64")
    rng = fresh_rng()
    alpha = compressor.alpha(8)

    for _ in range(10):
        vector = rng.standard_cauchy(8)
        error = ((dense(compressor.compress(vector, draws()), 8) - vector) ** 2).sum()
        assert error <= (1 - alpha) * (vector**2).sum() * (1 + 1e-12)
    signs = np.array([1.0, -1, 1, -1, 1, 1, -1, -1])
    error = ((dense(compressor.compress(signs, draws()), 8) - signs) ** 2).sum()
    assert error == (1 - alpha) * 8


def test_is_biased() -> None:
    assert TopK(3).delta(8) is None


@pytest.mark.parametrize("keep", [0, 0.0, 1.5])
def test_rejects_an_invalid_keep(keep: float) -> None:
    with raises("invalid-value", "keep"):
        TopK(keep)


# Few different values, so that many keys are equal.
keys = st.lists(st.sampled_from([-np.inf, -2.5, -0.0, 0.0, 1.0, 7.0, np.inf]), min_size=1)


@pytest.mark.long
@settings(repeatable, max_examples=100)
@given(keys, st.data())
def test_agrees_with_a_stable_sort(numbers: list[float], data: st.DataObject) -> None:
    count = data.draw(st.integers(1, len(numbers)))

    payload = TopK(count).compress(np.array(numbers), draws())

    order = sorted(range(len(numbers)), key=lambda index: -abs(numbers[index]))
    assert kept_indices(payload) == sorted(order[:count])


@pytest.mark.parametrize(("length", "chunk"), [(5, 8), (100, 7), (99, 7), (98, 7), (100, 30)])
def test_keeps_the_largest_of_each_chunk_and_breaks_ties_by_index(
    length: int, chunk: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comlad.algorithms.compression._chunk_quantization._BLOCK_VALUES", 24)
    rng = fresh_rng()
    vectors: list[Any] = [rng.normal(size=length), rng.integers(-3, 4, length).astype(np.float32)]

    for vector, count in product(vectors, (length // 3, length - 1, length)):
        top_k = TopK(count, chunk=chunk)
        payload = top_k.compress(vector, draws())

        expected: list[int] = []
        for start in range(0, length, chunk):
            end = min(start + chunk, length)
            order = np.argsort(-np.abs(vector[start:end]), kind="stable")
            expected += sorted(start + order[: count * end // length - count * start // length])
        assert kept_indices(payload) == expected
        assert top_k.read_indices(payload.index_bytes, length, None).tolist() == expected


def test_alpha_is_the_smallest_fraction_that_a_chunk_keeps() -> None:
    for keep in range(5, 24):
        top_k = TopK(keep, chunk=5)

        kept = top_k.compress(np.ones(23), draws()).indices

        assert kept is not None
        assert top_k.alpha(23) == min(np.bincount(kept // 5) / [5, 5, 5, 5, 3])


def test_accepts_only_the_share_of_each_chunk() -> None:
    top_k = TopK(3, chunk=3)
    honest = (bytes(12), encode_indices(np.array([0, 3, 6]), 8))

    for indices in map(np.array, combinations(range(8), 3)):
        messages = [honest, (bytes(12), encode_indices(indices, 8)), honest]
        has_one_per_chunk = (indices // 3).tolist() == [0, 1, 2]
        with (
            nullcontext() if has_one_per_chunk else raises("invalid-value", "indices", MessageError)
        ):
            read_all(top_k, messages, 8, [None] * 3)


def test_alpha_includes_rounding() -> None:
    assert TopK(3, "bfloat16").alpha(8) == 3 / 8 * (1 - 2.0**-16)


def test_equal_vectors_give_equal_payloads_unless_values_are_rounded_at_random() -> None:
    assert TopK(3).preserves == "equality"
    assert TopK(3, "float16").preserves == "nothing"


def test_refuses_chunks_that_would_never_be_sent() -> None:
    with raises("invalid-value", "keep"):
        TopK(2, chunk=4).check(12)
