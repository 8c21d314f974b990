"""A device's report on its computing time is validated, and a liar cannot distort the total."""

import math

import pytest

from comlad.errors import MessageError
from comlad.wire import WORKING, Utilization, encode_utilization, is_utilization, parse_utilization
from comlad.wire._time_shares import median_share


def test_round_trip() -> None:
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
