"""The bytes of values, as docs/protocol.md defines them: examples, and what is rejected."""

import struct
from math import inf, nan

import numpy as np
import pytest

from comlad.compression import (
    Compressor,
    Identity,
    Natural,
    Qsgd,
    ScaledSign,
    StochasticQuantization,
    TernGrad,
)
from comlad.errors import MessageError

HALF, BRAIN, TWO = Identity("float16"), Identity("bfloat16"), StochasticQuantization()


def data(codes: str, *scales: float) -> bytes:
    return struct.pack(f"<{len(scales)}d", *scales) + bytes.fromhex(codes)


def halves(codes: str, exponent: int) -> bytes:
    return struct.pack("<h", exponent) + bytes.fromhex(codes)


VALID: list[tuple[Compressor, bytes, list[float]]] = [
    (Identity(), data("", 1, -2, 0.1), [1, -2, 0.1]),
    (Identity("float32"), data("0000803f 000000c0 00000000"), [1, -2, 0]),
    (HALF, halves("0074 0078 00f0", -14), [1, 2, -0.5]),
    (HALF, halves("0100 0280 0000", -1050), [5e-324, -1e-323, 0]),
    (HALF, halves("ff7b 00bc 0000", 1008), [65_504 * 2.0**1008, -(2.0**1008), 0]),
    (BRAIN, data("803f 00c0 0100"), [1, -2, 2.0**-133]),
    (TWO, data("05", -1, 2), [2, -1, 2]),
    (TWO, data("00", -1, -1), [-1, -1, -1]),
    (Qsgd(3), data("3300", 2), [2, 2 * -(2 / 3), 0]),
    (Qsgd(3), data("0300", 1.7e308), [1.7e308, 0, 0]),
    (TernGrad(), data("0b", 2), [-2, 0, 2]),
    (Natural(), data("7ffe0202"), [1, -1, 2]),
    (Natural("float64"), data("fff3bf0004"), [1, -1, 2]),
    (ScaledSign(), data("05", 2), [-2, 2, -2]),
]
INVALID: list[tuple[Compressor, bytes, str]] = [
    (HALF, halves("0074 007c 0000", -14), "inf as a value: must be finite"),
    (HALF, halves("0074 0000 01fc", -14), "nan as a value: must be finite"),
    (HALF, halves("0074 0080 0000", -14), "-0 as a code: zero must have no sign"),
    (HALF, halves("0074 0000 0000", -1051), "-1051 as exponent: must be -1050 to 1008"),
    (HALF, halves("0074 0000 0000", 1009), "1009 as exponent"),
    (HALF, halves("0000 0000 0000", 1), "1 as exponent of zeros only: must be 0"),
    (HALF, halves("ff73 0000 0000", 1008), "16376.0 as the largest magnitude: must be from"),
    (HALF, halves("0000 01f8 0000", -1050), "32800.0 as the largest magnitude"),
    (BRAIN, data("0080 0000 0000"), "-0 as a code"),
    (TWO, data("05", nan, 2), "nan as low: must be finite"),
    (TWO, data("00", -1, inf), "inf as high: must be finite"),
    (TWO, data("05", 2, -1), "-1.0 as high: must be at least 2.0"),
    (TWO, data("05", -0.0, 2), "-0 as low: zero must have no sign"),
    (TWO, data("0d", -1, 2), "unused bits in the last byte: must be 0"),
    (TWO, data("05", 2, 2), "codes that are not 0 where high = low: must be 0"),
    (StochasticQuantization((-1.0, 2.0)), data("05", -1, 9), "the range [-1.0, 9.0]: must be [-1"),
    (Qsgd(3), data("3300", -2), "-2.0 as norm: must be at least 0"),
    (Qsgd(3), data("3302", 2), "unused bits"),
    (Qsgd(2), data("3300", 2), "3 of 2 levels: must be at most as many"),
    (Qsgd(3), data("0400", 2), "-0 as a code"),
    (Qsgd(3), data("3300", 0), "codes that are not 0 where norm = 0"),
    (TernGrad(), data("0b", -2), "-2.0 as scale: must be at least 0"),
    (TernGrad(), data("26", 2), "unused digits in the last byte: must be 0"),
    (TernGrad(), data("f3", 2), "243 as five digits: must be less than 243"),
    (TernGrad(), data("0b", 0), "codes that are not 0 where scale = 0"),
    (Natural(), data("00000008"), "unused bits"),
    (Natural(), data("00010000"), "-0 as a code"),
    (Natural("float64"), data("0008000000"), "-0 as a code"),
    (ScaledSign(), data("05", -2), "-2.0 as scale: must be at least 0"),
    (ScaledSign(), data("85", 2), "unused bits"),
    (ScaledSign(), data("05", 0), "codes that are not 0 where scale = 0"),
]


@pytest.mark.parametrize(("compressor", "values", "expected"), VALID)
def test_reads_three_values(compressor: Compressor, values: bytes, expected: list[float]) -> None:
    read = compressor.read(values, b"", 3, None).values

    assert read.tolist() == expected
    assert not np.signbit(read[read == 0]).any()


@pytest.mark.parametrize(("compressor", "values", "reason"), INVALID)
def test_rejects_other_encodings(compressor: Compressor, values: bytes, reason: str) -> None:
    with pytest.raises(MessageError) as caught:
        compressor.read(values, b"", 3, None)

    assert str(caught.value).startswith(reason)
