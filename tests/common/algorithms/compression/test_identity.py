import numpy as np
import pytest
from support.samples import dense, draws

from comlad.algorithms.compression import Identity
from comlad.algorithms.compression._float_types import ValueType


def test_float64_is_exact() -> None:
    vector = np.array([1 / 3, -0.0, 5e-324, 1e308])

    assert dense(Identity("float64").compress(vector, draws())).tobytes() == vector.tobytes()


def test_float32_rounds_to_the_nearest() -> None:
    vector = np.array([1 / 3, 1e-50, -2.5])

    sent = dense(Identity("float32").compress(vector, draws()))

    assert sent.tolist() == [float(np.float32(1 / 3)), 0.0, -2.5]


@pytest.mark.parametrize(("values", "bits"), [("float16", 11), ("bfloat16", 8)])
def test_two_byte_types_round_stochastically(values: ValueType, bits: int) -> None:
    vector = np.full(50, 4 / 3)
    compressor = Identity(values)

    sent = dense(compressor.compress(vector, draws()))

    below = 4 / 3 // 2 ** (1 - bits) * 2 ** (1 - bits)
    assert set(sent) == {below, below + 2 ** (1 - bits)}
    assert compressor.preserves == "nothing"
    assert compressor.delta(50) == 2.0 ** (-2 * bits)
    assert compressor.alpha(50) == 1 - 2.0 ** (-2 * bits)


def test_float16_takes_two_bytes_for_the_exponent() -> None:
    assert Identity("float16").max_bytes(50) == 2 + 100
    assert Identity("bfloat16").max_bytes(50) == 100
    assert Identity("float16").payload_bits(50) == 16 + 800
