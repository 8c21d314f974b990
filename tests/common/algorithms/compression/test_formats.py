"""Valid and invalid encodings of values, as defined in docs/reference/protocol.md."""

import struct
from math import inf, nan

import numpy as np
import pytest
from support.expected_errors import raises

from comlad.algorithms.compression import (
    Compressor,
    Identity,
    Qsgd,
    ScaledSign,
    StochasticQuantization,
    TernGrad,
)
from comlad.algorithms.compression._float_types import Natural
from comlad.errors import ErrorCode, MessageError

HALF = Identity("float16")
BRAIN = Identity("bfloat16")
TWO = StochasticQuantization()


def data(codes: str, *scales: float) -> bytes:
    return struct.pack(f"<{len(scales)}d", *scales) + bytes.fromhex(codes)


def halves(codes: str, exponent: int) -> bytes:
    return struct.pack("<h", exponent) + bytes.fromhex(codes)


VALID: list[tuple[Compressor, bytes, list[float]]] = [
    (Identity("float64"), data("", 1, -2, 0.1), [1, -2, 0.1]),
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
INVALID: list[tuple[Compressor, bytes, ErrorCode]] = [
    (HALF, halves("0074 007c 0000", -14), "not-finite"),
    (HALF, halves("0074 0000 01fc", -14), "not-finite"),
    (HALF, halves("0074 0080 0000", -14), "invalid-value"),  # negative zero
    (HALF, halves("0074 0000 0000", -1051), "invalid-value"),  # exponent out of range
    (HALF, halves("0074 0000 0000", 1009), "invalid-value"),  # exponent out of range
    (HALF, halves("0000 0000 0000", 1), "invalid-value"),  # non-zero exponent of a zero vector
    (HALF, halves("ff73 0000 0000", 1008), "invalid-value"),  # not normalized
    (HALF, halves("0100 0000 0000", -1049), "invalid-value"),  # not normalized
    (HALF, halves("0000 01f8 0000", -1050), "invalid-value"),  # not normalized
    (BRAIN, data("0080 0000 0000"), "invalid-value"),  # negative zero
    (TWO, data("05", nan, 2), "not-finite"),
    (TWO, data("00", -1, inf), "not-finite"),
    (TWO, data("05", 2, -1), "invalid-value"),  # levels out of order
    (TWO, data("05", -0.0, 2), "invalid-value"),  # negative zero
    (TWO, data("0d", -1, 2), "invalid-value"),  # non-zero padding
    (TWO, data("05", 2, 2), "invalid-value"),  # non-zero codes for a single level
    (StochasticQuantization((-1.0, 2.0)), data("05", -1, 9), "invalid-value"),  # different range
    (Qsgd(3), data("3300", -2), "invalid-value"),  # negative scale
    (Qsgd(3), data("3302", 2), "invalid-value"),  # non-zero padding
    (Qsgd(2), data("3300", 2), "invalid-value"),  # level too high
    (Qsgd(3), data("0400", 2), "invalid-value"),  # negative zero
    (Qsgd(3), data("3300", 0), "invalid-value"),  # non-zero codes for a single level
    (TernGrad(), data("0b", -2), "invalid-value"),  # negative scale
    (TernGrad(), data("26", 2), "invalid-value"),  # non-zero padding
    (TernGrad(), data("f3", 2), "invalid-value"),  # not five base-3 digits
    (TernGrad(), data("0b", 0), "invalid-value"),  # non-zero codes for a single level
    (Natural(), data("00000008"), "invalid-value"),  # non-zero padding
    (Natural(), data("00010000"), "invalid-value"),  # negative zero
    (Natural("float64"), data("0008000000"), "invalid-value"),  # negative zero
    (ScaledSign(), data("05", -2), "invalid-value"),  # negative scale
    (ScaledSign(), data("85", 2), "invalid-value"),  # non-zero padding
    (ScaledSign(), data("05", 0), "invalid-value"),  # non-zero codes for a single level
]


@pytest.mark.parametrize(("compressor", "values", "expected"), VALID)
def test_reads_three_values(compressor: Compressor, values: bytes, expected: list[float]) -> None:
    read = compressor.read(values, b"", 3, None).values

    assert read.tolist() == expected
    assert not np.signbit(read[read == 0]).any()


@pytest.mark.parametrize(("compressor", "values", "code"), INVALID)
def test_rejects_invalid_encodings(compressor: Compressor, values: bytes, code: ErrorCode) -> None:
    with raises(code, "values", MessageError):
        compressor.read(values, b"", 3, None)
