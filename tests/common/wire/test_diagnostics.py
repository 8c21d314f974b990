"""The Diagnostics and Utilization messages that precede a reply."""

import math

import pytest

from comlad.errors import MessageError
from comlad.wire import (
    WORKING,
    Diagnostics,
    Utilization,
    encode_diagnostics,
    encode_utilization,
    is_diagnostics,
    is_utilization,
    parse_diagnostics,
    parse_utilization,
)
from comlad.wire._diagnostics import median_share

LARGEST = Diagnostics(has_unsaved_state=True, update_digest=2**64 - 1)
ENCODED = encode_diagnostics(LARGEST)


def test_round_trip_of_diagnostics() -> None:
    assert is_diagnostics(ENCODED)
    assert not is_diagnostics(WORKING)
    assert parse_diagnostics(ENCODED) == LARGEST


@pytest.mark.parametrize("length", range(2, len(ENCODED)))
def test_rejects_a_truncated_message(length: int) -> None:
    with pytest.raises(MessageError):
        parse_diagnostics(ENCODED[:length])


def test_rejects_a_message_with_a_second_event() -> None:
    with pytest.raises(MessageError):
        parse_diagnostics(ENCODED + WORKING)


def test_a_long_message_is_not_taken_for_diagnostics() -> None:
    assert not is_diagnostics(ENCODED * 100)


def test_round_trip_of_utilization() -> None:
    data = encode_utilization(Utilization(1.5, 2.0))

    assert is_utilization(data)
    assert not is_utilization(WORKING)
    assert parse_utilization(data).share == 0.75


@pytest.mark.parametrize("seconds", [(2, 1), (-1, 1), (math.nan, 1), (1, math.inf)])
def test_rejects_impossible_times(seconds: tuple[float, float]) -> None:
    with pytest.raises(MessageError):
        parse_utilization(encode_utilization(Utilization(*seconds)))


def test_the_median_ignores_a_liar_and_an_empty_report() -> None:
    reports = [Utilization(1, 2), Utilization(2, 4), Utilization(0, 1e9), Utilization(0, 0)]

    assert median_share(reports) == 0.5
