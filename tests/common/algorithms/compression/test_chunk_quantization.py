"""Chunk quantization: its wire format, its error, and the size of chains that use it."""

from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises
from support.samples import draws, fresh_rng

from comlad.algorithms.compression import (
    ChunkQuantization,
    RoundRobin,
    TopK,
    could_produce,
    keep_for_bits,
)
from comlad.algorithms.compression._chain import Chain
from comlad.algorithms.compression._quantizers import unpack_codes
from comlad.errors import ErrorCode, MessageError

every_width = pytest.mark.parametrize("bits", [1, 2, 4, 8])


def lost(quantizer: ChunkQuantization, vector: Any) -> float:
    error = quantizer.compress(vector, draws()).values - vector
    return float(error @ error / (vector @ vector))


def test_writes_the_example_of_the_protocol() -> None:
    payload = ChunkQuantization(2).compress(np.array([1.0, -1, 3, -3]), draws())

    assert payload.value_bytes == bytes.fromhex("803f0040d8")
    assert payload.values.tolist() == [1, -1, 3, -3]


@every_width
def test_has_the_values_that_the_protocol_defines(bits: int) -> None:
    quantizer = ChunkQuantization(bits, chunk=24)
    count = 70_001

    payload = quantizer.compress(fresh_rng().normal(size=count), draws())

    scales = quantizer.scales(payload.value_bytes, count)
    codes = unpack_codes(payload.value_bytes[2 * scales.size :], count, bits)
    is_negative, j = np.divmod(codes, 2 ** (bits - 1))
    a, s = scales[np.arange(count) // 24].T[[0, -1]]
    expected = np.where(is_negative, -1, 1) * (a + j * s)
    assert payload.values.tobytes() == expected.astype(np.float32).tobytes()


@pytest.mark.parametrize(("bits", "share"), [(1, 0.36), (2, 0.12), (4, 0.016), (8, 0.00005)])
def test_loses_the_same_share_of_tiny_and_huge_values(bits: int, share: float) -> None:
    for scale in (1e-33, 1e-21, 1e-9, 1, 1e32):
        vector = fresh_rng().normal(0, scale, 10_000)

        assert lost(ChunkQuantization(bits), vector) == pytest.approx(share, rel=0.15)


@every_width
def test_is_contractive_and_passes_audits(bits: int) -> None:
    quantizer = ChunkQuantization(bits, chunk=64)
    rng = fresh_rng()
    peaks = [np.append(1.0078, np.full(63, rest)) for rest in (0, 1e-3, 1 / 14, 1, 1.0078)]

    for vector in (*peaks, *rng.standard_cauchy((10, 100)), *rng.normal(9, 0.01, (5, 64))):
        near = quantizer.compress(vector + rng.uniform(-1e-5, 1e-5, len(vector)), draws())

        assert lost(quantizer, vector) <= 1 - quantizer.alpha(len(vector))
        assert could_produce(quantizer, vector, 1e-5, near, draws)
        assert not could_produce(quantizer, 1.02 * vector, 1e-5, near, draws)


@pytest.mark.parametrize(
    ("data", "code"),
    [
        ("807f004000", "not-finite"),
        ("803fc07f00", "not-finite"),
        ("80bf004000", "invalid-value"),
        ("803f004040", "invalid-value"),  # non-zero padding
    ],
)
def test_rejects_hostile_bytes(data: str, code: ErrorCode) -> None:
    with raises(code, "values", MessageError):
        ChunkQuantization(2).read(bytes.fromhex(data), b"", 3, None)


@pytest.mark.parametrize("bits", [0.05, 0.156, 1.0])
@pytest.mark.parametrize("sparsifier", [RoundRobin, lambda keep: TopK(keep, chunk=4096)])
def test_keep_for_bits_meets_the_bit_budget(sparsifier: Any, bits: float) -> None:
    vector = fresh_rng().normal(size=200_000)
    values = ChunkQuantization(2)

    keep = keep_for_bits(bits, Chain(sparsifier(1), values))

    payload = Chain(sparsifier(keep), values).compress(vector, draws(mask_key=bytes(16)))
    sent = 8 * (len(payload.value_bytes) + len(payload.index_bytes))
    assert sent / len(vector) == pytest.approx(bits, rel=0.01)
    assert keep_for_bits(40, sparsifier(1)) == 1
