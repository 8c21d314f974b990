import numpy as np
import pytest

from comlad.algorithms.compression import (
    ChunkQuantization,
    Compressor,
    Draws,
    Identity,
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
