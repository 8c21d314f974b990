"""Chunk quantization: its wire format and its error."""

from math import ceil
from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises
from support.samples import draws, fresh_rng

from comlad.algorithms.compression import ChunkQuantization, CompressorCapabilities, could_produce
from comlad.errors import ErrorCode, MessageError

every_width = pytest.mark.parametrize("bits", [1, 2, 4, 8])


def lost(quantizer: ChunkQuantization, vector: Any) -> float:
    error = quantizer.compress(vector, draws()).values - vector
    return float(error @ error / (vector @ vector))


def test_writes_the_example_of_the_protocol() -> None:
    payload = ChunkQuantization(2).compress(np.array([1.0, -1, 3, -3]), draws())

    assert payload.value_bytes == bytes.fromhex("803f0040d8")
    assert payload.values.tolist() == [1, -1, 3, -3]


def bfloat16(value: Any) -> Any:
    """Round toward zero, by dropping the lower half of a float32."""
    return (np.float32(value).view(np.uint32) & np.uint32(0xFFFF0000)).view(np.float32)


def mean(values: list[np.float32]) -> np.float32:
    return np.float32(sum(map(float, values)) / len(values))


def quantize_by_hand(magnitudes: list[np.float32], bits: int) -> tuple[list[Any], list[int]]:
    """The scales of one chunk, and the level of each value."""
    if bits == 1:
        return [bfloat16(mean(magnitudes))], [0] * len(magnitudes)

    if bits == 2:
        mean_square = sum(float(each) ** 2 for each in magnitudes) / len(magnitudes)
        levels = [int(float(each) ** 2 > mean_square) for each in magnitudes]
        small = [each for each, level in zip(magnitudes, levels, strict=True) if level == 0]
        large = [each for each, level in zip(magnitudes, levels, strict=True) if level == 1]
        offset = bfloat16(mean(small))
        return [offset, bfloat16(mean(large or small) - offset)], levels

    top_level = 2 ** (bits - 1) - 1
    offset = bfloat16(min(magnitudes))
    step = bfloat16((max(magnitudes) - offset) / np.float32(top_level))
    levels = [min(round((each - offset) / step), top_level) if step else 0 for each in magnitudes]
    return [offset, step], levels


def compress_by_hand(vector: Any, bits: int, chunk: int) -> tuple[bytes, list[float]]:
    """The bytes and the values of round 0, as docs/reference/protocol.md defines them."""
    scale_bytes = b""
    codes = 0
    values = []
    for start in range(0, len(vector), chunk):
        scales, levels = quantize_by_hand(list(np.abs(vector[start : start + chunk])), bits)
        scale_bytes += b"".join(np.array(scale, "<f4").tobytes()[2:] for scale in scales)
        for index, level in enumerate(levels, start):
            is_negative = vector[index] < 0 or (bits <= 2 and vector[index] == 0 and index % 2 == 1)
            codes |= (int(is_negative) << (bits - 1) | level) << (bits * index)
            magnitude = scales[0] + np.float32(level) * scales[-1]
            values.append(float(-magnitude if is_negative else magnitude))
    return scale_bytes + codes.to_bytes(ceil(len(vector) * bits / 8), "little"), values


@every_width
@pytest.mark.parametrize("block", [8, 40])  # less than a chunk, and two and a half chunks
def test_has_the_bytes_and_values_that_the_protocol_defines(
    bits: int, block: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    quantizer = ChunkQuantization(bits, chunk=16)
    monkeypatch.setattr("comlad.algorithms.compression._chunk_quantization._BLOCK_VALUES", block)
    # Sums of small integers are exact in any order. Two chunks have squares outside of float32.
    chunks = fresh_rng().integers(-500, 500, (7, 16)).astype(np.float32)
    chunks[0, 3:9] = 0
    chunks[1] *= 2.0**-100
    chunks[2] = 0
    chunks[3] = [-3, 3] * 8
    chunks[4] *= 2.0**100
    chunks[5] = [0] * 15 + [1]

    for length in (0, 1, 2, 3, 16, 17, 32, 48, 103):
        vector = chunks.ravel()[:length]
        data, values = compress_by_hand(vector, bits, chunk=16)

        payload = quantizer.compress(vector, draws())

        assert payload.value_bytes == data
        assert payload.values.tolist() == values
        assert quantizer.read(data, b"", length, None).values.tolist() == values


@every_width
def test_a_power_of_two_scales_the_result_exactly(bits: int) -> None:
    quantizer = ChunkQuantization(bits, chunk=64)
    chunk = fresh_rng().integers(-500, 500, 64).astype(float)
    powers = 2.0 ** np.arange(-110, 100)[:, None]  # squares underflow gradually, and overflow

    sent = quantizer.compress((powers * chunk).ravel(), draws()).values

    assert np.array_equal(sent.reshape(-1, 64), powers * quantizer.compress(chunk, draws()).values)


def test_all_levels_are_zero_if_the_step_underflows() -> None:
    payload = ChunkQuantization(4).compress(np.array([0, 1e-42]), draws())

    assert payload.value_bytes == bytes(5)


def test_a_chunk_of_equal_magnitudes_is_sent_although_its_mean_square_is_rounded() -> None:
    # For some of these, the computed root mean square is below all values of the chunk.
    vector = np.repeat(fresh_rng().uniform(1, 2, 200), 24)

    sent = ChunkQuantization(2, chunk=24).compress(vector, draws()).values

    assert np.abs(sent / vector - 1).max() < 2.0**-7


@pytest.mark.parametrize(("bits", "share"), [(1, 0.36), (2, 0.12), (4, 0.016), (8, 0.00005)])
def test_loses_the_same_share_of_tiny_and_huge_values(bits: int, share: float) -> None:
    for scale in (1e-33, 1e-21, 1, 1e32):
        vector = fresh_rng().normal(0, scale, 4000)

        assert lost(ChunkQuantization(bits), vector) == pytest.approx(share, rel=0.15)


@every_width
def test_is_contractive_and_passes_audits(bits: int) -> None:
    quantizer = ChunkQuantization(bits, chunk=64)
    rng = fresh_rng()
    peaks = [np.append(1.0078, np.full(63, rest)) for rest in (0, 1e-3, 1 / 14, 1, 1.0078)]

    for vector in (*peaks, *rng.standard_cauchy((4, 100)), *rng.normal(9, 0.01, (2, 64))):
        near = quantizer.compress(vector + rng.uniform(-1e-5, 1e-5, len(vector)), draws())

        assert lost(quantizer, vector) <= 1 - quantizer.alpha(len(vector))
        assert could_produce(quantizer, vector, 1e-5, near, draws)
        assert not could_produce(quantizer, 1.02 * vector, 1e-5, near, draws)


@pytest.mark.parametrize(
    ("data", "code"),
    [
        ("807f004000", "not-finite"),
        ("803fc07f00", "not-finite"),
        ("80bf004000", "invalid-value"),  # a negative offset
        ("803f008000", "invalid-value"),  # a step of −0
        ("803f004040", "invalid-value"),  # non-zero padding
    ],
)
def test_rejects_hostile_bytes(data: str, code: ErrorCode) -> None:
    with raises(code, "values", MessageError):
        ChunkQuantization(2).read(bytes.fromhex(data), b"", 3, None)


@pytest.mark.parametrize(
    ("bits", "dimension", "alpha"),
    [
        (1, 100, 1 / 64),
        (2, 10, 1 / 10),
        (4, 50, 1 / (1 + 49 / 14**2)),
        (8, 99, 1 / (1 + 63 / 254**2)),
    ],
)
def test_alpha_depends_on_the_longest_chunk(bits: int, dimension: int, alpha: float) -> None:
    assert ChunkQuantization(bits, chunk=64).alpha(dimension) == pytest.approx(0.98 * alpha)


def test_declares_that_zero_has_no_code_with_up_to_two_bits() -> None:
    quantizers = [ChunkQuantization(bits) for bits in (1, 2, 4, 8)]

    sends_signs = [CompressorCapabilities.of(each).sends_signs for each in quantizers]

    assert sends_signs == [True, True, False, False]


def test_refuses_invalid_parameters() -> None:
    assert ChunkQuantization(chunk=65_536).max_bytes(4) == 5
    for chunk in (-8, 0, 12, 65_544):
        with raises("invalid-value", "chunk"):
            ChunkQuantization(chunk=chunk)
    for bits in (0, 3, 5, 9, 16):
        with raises("invalid-value", "bits"):
            ChunkQuantization(bits)
