from collections.abc import Callable, Iterable
from functools import partial
from itertools import product

import numpy as np
import pytest

from comlad.algorithms.compression import (
    ChunkQuantization,
    Compressor,
    Draws,
    Identity,
    blocks_to_check,
    encode_blocks,
    read_encoded,
)
from comlad.errors import MessageError

VECTOR = np.random.default_rng(0).standard_normal(2**18 + 13, np.float32)
QUANTIZERS = [
    ChunkQuantization(1, chunk=24),
    ChunkQuantization(2),
    ChunkQuantization(8),
    Identity("bfloat16"),
    Identity("float32"),
]


def draws() -> Draws:
    return Draws(lambda: np.random.default_rng(1))


@pytest.mark.parametrize("quantizer", QUANTIZERS, ids=str)
def test_blocks_have_the_bytes_and_values_of_the_whole_vector(quantizer: Compressor) -> None:
    whole = quantizer.compress(VECTOR, draws())

    payload = encode_blocks(quantizer, VECTOR.__getitem__, len(VECTOR), draws())

    encoded = payload.values
    assert payload.value_bytes == bytes(whole.value_bytes)
    assert np.array_equal(encoded[:], whole.values)
    for part in (slice(0, 1), slice(5, 5), slice(251, 70_001), slice(2**18 - 3, 2**19)):
        assert np.array_equal(encoded[part], whole.values[part])


@pytest.mark.parametrize(
    ("data", "indices", "reason"),
    [
        (bytes(4), b"", "expected 5 bytes of values"),
        (bytes(5), b"x", "expected 0 bytes of indices"),
        (b"\x80\x7f" + bytes(3), b"", "must be finite"),
    ],
)
def test_rejects_a_malformed_message(data: bytes, indices: bytes, reason: str) -> None:
    with pytest.raises(MessageError, match=reason):
        read_encoded(ChunkQuantization(2), (data, indices), 3, None).values[:]


def test_bfloat16_rounds_float32_like_float64() -> None:
    # Random bit patterns cover all exponents. float64 takes the path that follows the definition.
    patterns = np.random.default_rng(2).integers(2**32, size=2**18, dtype=np.uint32)
    vector = np.append(patterns.view(np.float32), np.array([0.0, -0.0, -1e-45], np.float32))
    vector = vector[np.abs(vector) < 3e38]
    compress = Identity("bfloat16").compress

    fast = compress(vector, draws())
    exact = compress(vector.astype(np.float64), draws())

    assert bytes(fast.value_bytes) == bytes(exact.value_bytes)


@pytest.mark.parametrize("quantizer", QUANTIZERS[:-1], ids=str)
def test_skips_only_the_blocks_that_decode_to_finite_values(quantizer: Compressor) -> None:
    def passes(check: Callable[[], bool]) -> bool:
        try:
            return check()
        except MessageError:
            return False

    def is_finite(values: np.ndarray, parts: Iterable[slice]) -> bool:
        return all(np.isfinite(values[part]).all() for part in parts)

    honest = bytes(quantizer.compress(VECTOR[:7], draws()).value_bytes)
    # These bfloat16 codes lie around 2^120, infinity and −0. They replace the scales, or values.
    codes = [0, 0x7B7F, 0x7B80, 0x7F7F, 0x7F80, 0x8000, 0xFFFF]
    verdicts = set()
    for pair, last_byte in product(product(codes, codes), (0x3F, 0xFF)):
        scales = np.array(pair, "<u2").tobytes()
        data = (scales + honest[4:])[: len(honest) - 1] + bytes([last_byte])
        values = read_encoded(quantizer, (data, b""), 7, None).values

        verdict = passes(partial(is_finite, values, blocks_to_check(values)))

        assert verdict == passes(partial(is_finite, values, [slice(7)]))
        verdicts.add(verdict)
    assert verdicts == {False, True}
