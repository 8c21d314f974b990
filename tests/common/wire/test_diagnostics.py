"""The Diagnostics and Utilization messages that precede a reply."""

import math

import pytest

from comlad.errors import MessageError
from comlad.v1 import training_pb2 as pb
from comlad.wire.control import WORKING
from comlad.wire.diagnostics import (
    Diagnostics,
    Utilization,
    encode_diagnostics,
    encode_utilization,
    is_diagnostics,
    is_utilization,
    median_share,
    parse_diagnostics,
    parse_utilization,
)

LARGEST = Diagnostics(has_unsaved_state=True)
ENCODED = encode_diagnostics(LARGEST)


def test_round_trip_of_diagnostics() -> None:
    assert is_diagnostics(ENCODED)
    assert not is_diagnostics(WORKING)
    assert parse_diagnostics(ENCODED) == LARGEST


def test_sends_diagnostics_only_if_there_is_a_fact() -> None:
    assert encode_diagnostics(Diagnostics()) == b""
    assert parse_diagnostics(encode_diagnostics(LARGEST)) == LARGEST


def test_ignores_the_retired_field_of_an_older_device() -> None:
    # Field 2 is a fixed64, so its tag is 0x11.
    message = pb.Diagnostics.FromString(b"\x08\x01\x11" + b"\xff" * 8)

    assert parse_diagnostics(pb.TrainRequest(diagnostics=message).SerializeToString()) == LARGEST


def test_rejects_a_message_with_a_second_event() -> None:
    with pytest.raises(MessageError):
        parse_diagnostics(ENCODED + WORKING)


def test_a_message_of_more_than_32_bytes_is_of_neither_kind() -> None:
    utilization = encode_utilization(Utilization(1, 2))

    assert is_diagnostics(ENCODED.ljust(32))
    assert is_utilization(utilization.ljust(32))
    assert not is_diagnostics(ENCODED.ljust(33))
    assert not is_utilization(utilization.ljust(33))


def test_round_trip_of_utilization() -> None:
    data = encode_utilization(Utilization(1.5, 2.0))

    assert is_utilization(data)
    assert not is_utilization(WORKING)
    assert parse_utilization(data).share == 0.75


@pytest.mark.parametrize("seconds", [(0, 0), (0.123, 0.456), (1e9, 1e9)])
def test_times_arrive_in_whole_milliseconds(seconds: tuple[float, float]) -> None:
    for error in (0, 0.0004):
        sent = Utilization(*seconds).plus(Utilization(error, error))

        assert parse_utilization(encode_utilization(sent)) == seconds


def test_adds_up_utilizations() -> None:
    assert Utilization(1, 20).plus(Utilization(3, 40)) == (4, 60)


@pytest.mark.parametrize("seconds", [(2, 1), (-1, 1), (math.nan, 1), (1, 1.000001e9)])
def test_rejects_impossible_times(seconds: tuple[float, float]) -> None:
    with pytest.raises(MessageError):
        parse_utilization(encode_utilization(Utilization(*seconds)))


def test_the_median_ignores_a_liar_and_an_empty_report() -> None:
    reports = [Utilization(1, 2), Utilization(2, 4), Utilization(0, 1e9), Utilization(0, 0)]

    assert median_share(reports) == 0.5
    assert median_share(reports[-1:]) is None
