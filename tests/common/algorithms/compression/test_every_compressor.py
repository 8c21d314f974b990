"""Properties of every compressor."""

from collections.abc import Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from math import ceil
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp
from numpy.typing import NDArray
from support.expected_errors import raises
from support.samples import dense, first_plan, fresh_rng, name_of, repeatable, replies_to, small

from comlad.algorithms.compression import (
    COMPRESSORS,
    Compressor,
    Draws,
    HasErrorBounds,
    Payload,
    Sparsifier,
    chain_compressors,
    chain_stages,
    expected_size,
    mask_for,
    mask_scope,
    preserved_structure,
)
from comlad.errors import MessageError

Tables = Sequence[dict[str, Any]]

COMPRESSORS_TO_TRY: list[Tables] = [
    [{"kind": "identity"}],
    [{"kind": "identity", "dtype": "float32"}],
    [{"kind": "identity", "dtype": "float16"}],
    [{"kind": "identity", "dtype": "bfloat16"}],
    [{"kind": "chunk-quantization", "bits": 1}],
    [{"kind": "chunk-quantization", "bits": 4, "chunk": 8}],
    [{"kind": "top-k", "keep": 0.3, "chunk": 8}, {"kind": "chunk-quantization"}],
    [{"kind": "round-robin", "keep": 0.3}, {"kind": "chunk-quantization", "bits": 8}],
    [{"kind": "natural"}],
    [{"kind": "natural", "dtype": "float64"}],
    [{"kind": "qsgd", "levels": 1}],
    [{"kind": "qsgd", "levels": 5}],
    [{"kind": "random-sparsification", "keep": 1}],
    [{"kind": "random-sparsification", "keep": 0.3}],
    [{"kind": "random-sparsification", "keep": 1.0}],
    [{"kind": "random-sparsification", "keep": 1, "dtype": "float64"}],
    [{"kind": "random-sparsification", "keep": 0.3, "index": "common"}],
    [{"kind": "random-sparsification", "keep": 1, "index": "common", "dtype": "float64"}],
    [{"kind": "random-sparsification", "keep": 0.3, "dtype": "float16"}],
    [{"kind": "random-sparsification", "keep": 0.3, "index": "seeded", "dtype": "bfloat16"}],
    [{"kind": "random-sparsification", "keep": 0.3, "scaled": False}],
    [{"kind": "random-sparsification", "keep": 0.3, "index": "common", "scaled": False}],
    [{"kind": "scaled-sign"}],
    [{"kind": "stochastic-quantization"}],
    [{"kind": "stochastic-quantization", "range": [-100.0, 100.0]}],
    [{"kind": "terngrad"}],
    [{"kind": "top-k", "keep": 0.3}],
    [{"kind": "top-k", "keep": 1, "dtype": "float64"}],
    [{"kind": "top-k", "keep": 0.3, "dtype": "bfloat16"}],
    [{"kind": "random-sparsification", "keep": 0.3}, {"kind": "terngrad"}],
    [{"kind": "random-sparsification", "keep": 0.5, "index": "common"}, {"kind": "natural"}],
    [{"kind": "top-k", "keep": 0.3}, {"kind": "qsgd", "levels": 4}],
    [{"kind": "top-k", "keep": 0.3}, {"kind": "scaled-sign"}],
    [{"kind": "top-k", "keep": 0.3}, {"kind": "identity", "dtype": "float16"}],
]
Q = 12
KEY = bytes(range(16))
LENGTHS = (1, 2, 3, Q, 127, 128, 129, 1000, 16_385)


def made(tables: Tables) -> Compressor:
    return chain_compressors([COMPRESSORS.read(table) for table in tables])


def ids(tables: Tables) -> str:
    return "+".join(map(name_of, tables))


def draws(seed: int = 0) -> Draws:
    return Draws(partial(fresh_rng, seed), KEY)


def vector(dimension: int = Q) -> NDArray[np.float64]:
    return fresh_rng().normal(0, 100, dimension)


def read(compressor: Compressor, payload: Payload, dimension: int = Q) -> Payload:
    """Decode a payload's bytes, as the server does."""
    mask = mask_for(compressor, dimension, KEY)
    return compressor.read(bytes(payload.value_bytes), payload.index_bytes, dimension, mask)


def test_covers_every_kind() -> None:
    assert {tables[0]["kind"] for tables in COMPRESSORS_TO_TRY} == set(COMPRESSORS.builtin)


@pytest.mark.parametrize("tables", COMPRESSORS_TO_TRY, ids=ids)
class TestEveryCompressor:
    def test_reads_its_numbers_from_its_bytes(self, tables: Tables) -> None:
        compressor = made(tables)
        for length in LENGTHS:
            for each in (vector(length), vector(length).astype(np.float32), np.zeros(length)):
                payload = compressor.compress(each, draws())

                arrived = read(compressor, payload, length)

                assert arrived.values.tobytes() == payload.values.tobytes()
                assert dense(arrived, length).tobytes() == dense(payload, length).tobytes()

    def test_size_matches_payload_bits(self, tables: Tables) -> None:
        compressor = made(tables)
        assert isinstance(compressor, HasErrorBounds)
        first = chain_stages(compressor)[0]
        for length in LENGTHS:
            payload = compressor.compress(vector(length), draws())

            values = len(payload.value_bytes)
            indices = len(payload.index_bytes)
            entropy = first.index_bits(length) if isinstance(first, Sparsifier) else 0
            assert values == ceil(round(compressor.payload_bits(length) - entropy, 6) / 8)
            assert values + indices <= compressor.max_bytes(length)
            assert bool(indices) == (isinstance(first, Sparsifier) and mask_scope(first) == "none")

    def test_size_matches_expected_size(self, tables: Tables) -> None:
        compressor = made(tables)
        for length in LENGTHS:
            payload = compressor.compress(vector(length), draws())

            expected = expected_size(compressor, length)

            assert expected.values == len(payload.value_bytes)
            assert expected.indices == pytest.approx(len(payload.index_bytes), rel=0.01, abs=2)

    def test_equal_draws_give_equal_payloads(self, tables: Tables) -> None:
        compressor = made(tables)

        first, second = (dense(compressor.compress(vector(), draws(8)), Q) for _ in range(2))

        assert first.tobytes() == second.tobytes()

    def test_payload_ignores_draws_if_equality_is_preserved(self, tables: Tables) -> None:
        compressor = made(tables)

        sent = {
            dense(compressor.compress(vector(), draws(seed)), Q).tobytes() for seed in range(20)
        }

        assert len(sent) == 1 or preserved_structure(compressor) == "nothing"

    def test_compresses_float32_as_float64(self, tables: Tables) -> None:
        compressor = made(tables)
        short = vector(1000).astype(np.float32)

        payload = compressor.compress(short, draws())
        expected = compressor.compress(short.astype(np.float64), draws())

        assert len(payload.value_bytes) == len(expected.value_bytes)
        error = np.linalg.norm(dense(payload, 1000) - dense(expected, 1000))
        assert error <= 1e-2 * np.linalg.norm(dense(expected, 1000))

    def test_does_not_modify_the_vector(self, tables: Tables) -> None:
        original = vector()
        original.flags.writeable = False

        made(tables).compress(original, draws())

        assert original.tobytes() == vector().tobytes()

    def test_rejects_more_or_fewer_bytes(self, tables: Tables) -> None:
        compressor = made(tables)
        payload = compressor.compress(vector(), draws())
        values = bytes(payload.value_bytes)
        indices = payload.index_bytes

        for wrong in (b"", values[:-1], values + b"\0", values * 2):
            with raises("wrong-size", "values", MessageError):
                read(compressor, replace(payload, value_bytes=wrong))
        for wrong in {b"", indices[:-1], indices + b"\0", indices + b"\1"} - {indices}:
            with pytest.raises(MessageError) as caught:
                read(compressor, replace(payload, index_bytes=wrong))
            assert caught.value.key == "indices"

    def test_configuration_round_trip(self, tables: Tables) -> None:
        compressor = made(tables)

        written = [COMPRESSORS.write(stage) for stage in chain_stages(compressor)]

        assert made(written) == compressor

    def test_bounds_are_in_range(self, tables: Tables) -> None:
        compressor = made(tables)
        assert isinstance(compressor, HasErrorBounds)

        for length in LENGTHS:
            delta = compressor.delta(length)
            alpha = compressor.alpha(length)
            assert delta is None or 0 <= delta < np.inf
            assert alpha is None or 0 < alpha <= 1
            assert 0 < compressor.payload_bits(length) <= 8 * compressor.max_bytes(length)

    @settings(repeatable, max_examples=8)
    @given(
        hnp.arrays(
            np.float64,
            st.integers(1, 12),
            elements=st.floats() | st.sampled_from([0.0, -0.0, 5e-324, 1e-310, 2.0**127, 1.7e308]),
        )
    )
    def test_payload_is_rejected_only_if_it_is_not_finite(
        self, tables: Tables, anything: NDArray[np.float64]
    ) -> None:
        compressor = made([table | {"keep": 0.3} if "keep" in table else table for table in tables])
        with np.errstate(over="ignore", invalid="ignore"):
            payload = compressor.compress(anything, draws())

        with nullcontext() if np.isfinite(payload.values).all() else suppress(MessageError):
            assert (
                read(compressor, payload, len(anything)).values.tobytes()
                == payload.values.tobytes()
            )

    def test_reply_with_a_non_finite_vector_is_rejected(self, tables: Tables) -> None:
        prepared = small(compressor=tables)
        replies = replies_to(prepared, first_plan(prepared))
        for bad in (np.nan, np.inf, -np.inf):
            with np.errstate(over="ignore", invalid="ignore"):
                payload = made(tables).compress(np.full(6, bad), draws())

            with raises("not-finite", error=MessageError):
                replies.accept(0, payload.value_bytes, payload.index_bytes)


@pytest.mark.parametrize("kind", ["random-sparsification", "top-k"])
@pytest.mark.parametrize("keep", [Q + 1, 10**30])
def test_rejects_keep_above_the_dimension(kind: str, keep: int) -> None:
    compressor = COMPRESSORS.read({"kind": kind, "keep": keep})

    with raises("invalid-value", "keep"):
        compressor.check(Q)
