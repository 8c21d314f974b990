"""Properties of every compressor."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import product
from math import ceil
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from support.expected_errors import raises
from support.samples import accept, dense, first_plan, fresh_rng, name_of, replies_to, small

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
    [{"kind": "qsgd", "levels": 5}],
    [{"kind": "random-sparsification", "keep": 0.3}],
    [{"kind": "random-sparsification", "keep": 1.0}],
    [{"kind": "random-sparsification", "keep": 1, "index": "common", "dtype": "float64"}],
    [{"kind": "random-sparsification", "keep": 0.3, "dtype": "float16"}],
    [{"kind": "random-sparsification", "keep": 0.3, "index": "seeded", "dtype": "bfloat16"}],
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
    [{"kind": "top-k", "keep": 0.3}, {"kind": "scaled-sign"}],
    [{"kind": "top-k", "keep": 0.3}, {"kind": "identity", "dtype": "float16"}],
]
Q = 13  # the last byte of packed codes has unused bits
KEY = bytes(range(16))
# Floats are copied into the bytes of a payload up to 4,096 bytes, and viewed above that.
LENGTHS = (1, 2, 3, Q, 257, 2049)
EXTREMES = (0.0, -0.0, 5e-324, 1e-310, 1e-40, 1.0, 2.0**127, 1e39, 1.7e308)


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
    def test_reads_its_numbers_from_bytes_of_the_declared_size(self, tables: Tables) -> None:
        compressor = made(tables)
        assert isinstance(compressor, HasErrorBounds)
        first = chain_stages(compressor)[0]
        sends_indices = isinstance(first, Sparsifier) and mask_scope(first) == "none"

        for length in LENGTHS:
            compressor.check(length)
            for each in (np.zeros(length), vector(length).astype(np.float32), vector(length)):
                each.flags.writeable = False
                payload = compressor.compress(each, draws())

                arrived = read(compressor, payload, length)

                assert arrived.values.tobytes() == payload.values.tobytes()
                assert np.array_equal(np.asarray(arrived.indices), np.asarray(payload.indices))
                first = chain_stages(compressor)[0]
                kept = first.kept_count(length) if isinstance(first, Sparsifier) else length
                assert len(payload.values) == kept

            values = len(payload.value_bytes)
            indices = len(payload.index_bytes)
            entropy = first.index_bits(length) if isinstance(first, Sparsifier) else 0
            expected = expected_size(compressor, length)
            assert values == ceil(round(compressor.payload_bits(length) - entropy, 6) / 8)
            assert values == expected.values
            assert indices == pytest.approx(expected.indices, rel=0.01, abs=2)
            assert bool(indices) == bool(expected.indices) == sends_indices
            assert values + indices <= compressor.max_bytes(length)
            assert sum(expected) <= compressor.max_bytes(length)

    def test_depends_only_on_its_configuration_the_numbers_and_the_draws(
        self, tables: Tables
    ) -> None:
        compressor = made(tables)
        copy = made([COMPRESSORS.write(stage) for stage in chain_stages(compressor)])
        short = vector(200).astype(np.float32)
        expected = dense(compressor.compress(short.astype(np.float64), draws()), 200)

        again = dense(copy.compress(short.astype(np.float64), draws()), 200)
        from_float32 = dense(compressor.compress(short, draws()), 200)
        with_new_draws = dense(compressor.compress(short.astype(np.float64), draws(1)), 200)

        assert copy == compressor
        assert again.tobytes() == expected.tobytes()
        assert np.linalg.norm(from_float32 - expected) <= 1e-2 * np.linalg.norm(expected)
        if preserved_structure(compressor) != "nothing":
            assert with_new_draws.tobytes() == expected.tobytes()

    def test_ignores_no_extra_byte_and_no_bit_of_a_last_byte(self, tables: Tables) -> None:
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
        for bit in range(8):
            flipped = values[:-1] + bytes([values[-1] ^ 1 << bit])
            with suppress(MessageError):
                arrived = read(compressor, replace(payload, value_bytes=flipped))
                assert arrived.values.tobytes() != payload.values.tobytes()

    @np.errstate(over="ignore", invalid="ignore")
    def test_is_rejected_only_and_always_if_it_is_not_finite(self, tables: Tables) -> None:
        compressor = made(tables)
        rng = fresh_rng()
        extremes = [rng.choice(EXTREMES[:end], Q) for end in range(2, len(EXTREMES) + 1)]
        extremes = [each * rng.choice([-1, 1], Q) for each in extremes]

        for each in extremes:
            payload = compressor.compress(each, draws())
            if np.isfinite(payload.values).all():
                assert read(compressor, payload).values.tobytes() == payload.values.tobytes()
            else:
                assert np.abs(each).max() >= 2.0**127
                assert is_rejected_as_not_finite(compressor, payload)
        for bad in (np.nan, np.inf, -np.inf):
            payload = compressor.compress(np.full(Q, bad), draws())
            assert is_rejected_as_not_finite(compressor, payload)


def is_rejected_as_not_finite(compressor: Compressor, payload: Payload) -> bool:
    """True if `read` raises that error, or returns values for which the server raises it."""
    try:
        return not np.isfinite(read(compressor, payload).values).all()
    except MessageError as error:
        return error.code == "not-finite"


def test_the_server_rejects_values_that_are_not_finite() -> None:
    for kind in ("identity", "natural", "scaled-sign"):
        tables = [{"kind": kind}]
        prepared = small(compressor=tables)
        replies = replies_to(prepared, first_plan(prepared))
        payload = made(tables).compress(np.full(6, np.nan), draws())

        with raises("not-finite", error=MessageError):
            accept(replies, 0, payload.value_bytes, payload.index_bytes)


def test_all_bounds_are_in_range() -> None:
    for tables, length in product(COMPRESSORS_TO_TRY, LENGTHS):
        compressor: Any = made(tables)

        delta = compressor.delta(length)
        alpha = compressor.alpha(length)

        assert delta is None or 0 <= delta < np.inf, tables
        assert alpha is None or 0 < alpha <= 1, tables
        if delta is not None:
            assert alpha == (1 - delta if delta < 1 else None), tables


@pytest.mark.parametrize("kind", ["random-sparsification", "round-robin", "top-k"])
@pytest.mark.parametrize("keep", [Q + 1, 10**30])
def test_rejects_keep_above_the_dimension(kind: str, keep: int) -> None:
    compressor = COMPRESSORS.read({"kind": kind, "keep": keep})

    with raises("invalid-value", "keep"):
        compressor.check(Q)
