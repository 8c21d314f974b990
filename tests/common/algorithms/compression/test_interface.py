"""The functions through which other packages call a compressor."""

from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from support.expected_errors import raises
from support.samples import draws

from comlad.algorithms.compression import (
    Attachments,
    Draws,
    Identity,
    Natural,
    Payload,
    RoundRobin,
    TopK,
    chain_compressors,
    is_identity,
    matches_its_bytes,
    read_all,
    round_mask_key,
)
from comlad.errors import ErrorCode, MessageError

KEY = bytes(range(16))


def sparse(indices: list[int], count: int) -> Payload:
    return Payload(np.ones(count), b"", np.array(indices, np.int64))


def test_a_payload_may_have_any_ascending_indices_within_the_vector() -> None:
    for indices in ([], [0], [9], [0, 1, 9]):
        sparse(indices, len(indices)).check(10)


@pytest.mark.parametrize(
    ("indices", "code"),
    [
        ([1, 2], "wrong-size"),
        ([1, 2, 3, 4], "wrong-size"),
        ([-1, 2, 3], "invalid-value"),
        ([1, 2, 10], "invalid-value"),
        ([1, 1, 3], "invalid-value"),
        ([1, 3, 3], "invalid-value"),
        ([1, 99, 3], "invalid-value"),
        ([1, -(2**63), -1], "invalid-value"),  # both differences wrap around to positive numbers
    ],
)
def test_rejects_a_payload_with_invalid_indices(indices: list[int], code: ErrorCode) -> None:
    with raises(code, "indices", MessageError):
        sparse(indices, 3).check(10)


def test_rejects_a_single_index_outside_the_vector() -> None:
    with raises("invalid-value", "indices", MessageError):
        sparse([10], 1).check(10)


@pytest.mark.parametrize("count", [2, 4])
def test_checks_the_number_of_values_that_a_custom_compressor_reads(count: int) -> None:
    custom = type("Custom", (Natural,), {"read": lambda *_: Payload(np.ones(count), b"")})()
    index_bytes = TopK(3).compress(np.ones(5), draws()).index_bytes

    with raises("wrong-size", "values", MessageError):
        read_all(custom, [(b"", b"")], 3, [None])
    with raises("wrong-size", "values", MessageError):
        read_all(chain_compressors([TopK(3), custom]), [(b"", index_bytes)], 5, [None])


def test_a_sparse_payload_overwrites_the_whole_row() -> None:
    row = np.full(4, np.nan, np.float32)

    sparse([1, 3], 2).write_to(row)

    assert row.tolist() == [0, 1, 0, 1]


def test_attachments_are_the_fields_besides_the_vector() -> None:
    attachments = Attachments(steps=1, buffers=b"a", samples=2, buffer_indices=b"b")

    assert Payload(np.ones(1), b"", **attachments._asdict()).attachments == attachments


def test_a_generator_is_created_once_and_only_if_needed() -> None:
    generator = Mock()
    source = Draws(generator)

    TopK(1).compress(np.ones(3), source)
    assert generator.call_count == 0

    assert source.rng is source.rng
    assert generator.call_count == 1


def test_a_derivable_mask_key_ends_with_the_round() -> None:
    assert round_mask_key(KEY[:12], 0x01020304) == KEY[:12] + bytes([4, 3, 2, 1])


def test_only_dense_floats_of_the_same_type_are_the_identity() -> None:
    assert is_identity(Identity(), "float32")
    assert is_identity(Identity("float32"), "float32")
    assert not is_identity(Identity("float64"), "float32")
    assert not is_identity(TopK(1.0, "float32"), "float32")
    assert not is_identity(Natural("float32"), "float32")


class TestMatchesItsBytes:
    VECTOR = np.array([1.0, np.nan, 3.0, -4.0])

    @pytest.mark.parametrize("compressor", [Identity(), TopK(2), RoundRobin(2)], ids=repr)
    def test_notices_different_values_or_indices(self, compressor: Any) -> None:
        payload = compressor.compress(self.VECTOR, draws(mask_key=KEY))
        different_values = replace(payload, values=payload.values + 1)
        different_indices = replace(payload, indices=np.arange(len(payload.values)))

        assert matches_its_bytes(payload, compressor, 4, KEY)
        assert not matches_its_bytes(different_values, compressor, 4, KEY)
        assert not matches_its_bytes(different_indices, compressor, 4, KEY)

    def test_judges_a_view_of_floats_by_its_bytes(self) -> None:
        payload = Payload(self.VECTOR, self.VECTOR.data)

        assert matches_its_bytes(payload, Identity("float64"), 4, b"")
