"""Varints and fields, compared with protobuf's encoding."""

import pytest
from support.expected_errors import raises

from comlad.errors import MessageError
from comlad.v1 import training_pb2 as pb
from comlad.wire.byte_units import readable_bytes
from comlad.wire.pieces import (
    as_field,
    field_size,
    read_field,
    read_varint,
    require_size,
    starts_with_event,
    varint,
    varint_sizes,
)
from comlad.wire.run_id import is_run_id

# The numbers on both sides of each change in the length of a varint.
NUMBERS = [0, *(2**bits - less for bits in range(7, 64, 7) for less in (1, 0)), 2**64 - 1]


def test_writes_and_reads_varints_as_protobuf_does() -> None:
    for number in NUMBERS:
        expected = pb.Ready(samples=[number]).SerializeToString()[2:]  # after the tag and length

        assert varint(number) == expected
        assert type(varint(number)) is bytes
        assert read_varint(memoryview(b"ab" + expected + b"c"), 2) == (number, 2 + len(expected))
        if number < 2**35:
            assert varint_sizes([number]).tolist() == [len(expected)]


@pytest.mark.parametrize("size", [1, 127, 128, 2**14])
def test_writes_fields_as_protobuf_does(size: int) -> None:
    expected = pb.Round(buffers=bytes(size)).SerializeToString()

    assert b"".join(as_field(40, [b"\0", memoryview(bytes(size - 1))])) == expected
    assert field_size(40, size) == len(expected)


def test_reads_fields_of_every_wire_type() -> None:
    sent = pb.Round(round=300, plan_id=1, model_id=1, buffers=b"abc")
    message = memoryview(sent.SerializeToString())

    # Field numbers from 16 on have a tag of two bytes.
    assert read_field(message, 0) == (1, None, 3)
    assert read_field(message, 3) == (2, None, 8)
    assert read_field(message, 8) == (17, None, 18)
    assert read_field(message, 18) == (40, memoryview(b"abc"), 24)


MALFORMED = {
    "no value": "08",
    "a varint of 11 bytes": "08" + "80" * 10 + "00",
    "a tag of 3 bytes": "888001 00",
    "a group": "0b",
    "a short fixed32": "0d 000000",
    "short bytes": "0a02 00",
}


@pytest.mark.parametrize("field", MALFORMED.values(), ids=MALFORMED)
def test_refuses_a_malformed_field(field: str) -> None:
    with pytest.raises(ValueError, match=r"offset|wire type"):
        read_field(memoryview(bytes.fromhex("0801" + field)), start=2)


def test_recognizes_only_the_first_event() -> None:
    report = pb.TrainRequest(report=pb.Report(round=1)).SerializeToString()
    chunk = pb.TrainRequest(chunk=pb.Chunk()).SerializeToString()

    assert starts_with_event(report + chunk, "report")
    assert not starts_with_event(report + chunk, "chunk")
    assert not starts_with_event(b"", "report")


def test_names_the_allowed_sizes_of_a_field() -> None:
    with raises("wrong-size", "key", MessageError) as caught:
        require_size("key", 15, 0, 16)

    assert str(caught.value) == "key must have 0 or 16 bytes, but has 15"


def test_a_run_id_must_be_a_string() -> None:
    assert is_run_id("0f" * 16)
    assert not is_run_id(None)


def test_a_byte_count_takes_the_next_unit_if_it_would_round_to_1000() -> None:
    expected = {
        999.4: "999 B",
        999.5: "1.00 kB",
        12: "12 B",
        132_000: "132 kB",
        999_499: "999 kB",
        999_500: "1.00 MB",
        1.3e12: "1.30 TB",
        999.5e12: "1,000 TB",
    }

    assert {count: readable_bytes(count) for count in expected} == expected
