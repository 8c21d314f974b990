"""The limit on TCP's retransmission timeout follows the usual round-trip time."""

import pytest

from comlad.system.tcp import TcpInfo
from comlad.system.tcp_backoff import BackoffLimit


def info(rtt_ms: int, acknowledged: int) -> TcpInfo:
    empty = TcpInfo(*[0] * len(TcpInfo._fields))
    return empty._replace(rtt_us=1000 * rtt_ms, acknowledged=acknowledged)


@pytest.mark.parametrize(("rtt_ms", "expected"), [(50, 1_000), (600, 2_400), (90_000, 120_000)])
def test_is_four_round_trips_within_the_range_of_the_kernel(rtt_ms: int, expected: int) -> None:
    assert BackoffLimit().update(info(rtt_ms, acknowledged=1)) == expected


def test_ignores_an_outage_that_looks_like_a_round_trip() -> None:
    limit = BackoffLimit()
    limit.update(info(rtt_ms=50, acknowledged=1))

    limits = {limit.update(info(rtt_ms=17_000, acknowledged=2)) for _ in range(20)}

    assert limits == {1_000}


def test_follows_a_queue_that_stays_long() -> None:
    limit = BackoffLimit()
    rtts_ms = [50] * 20 + [2_000] * 5

    limits = [limit.update(info(rtt_ms, count)) for count, rtt_ms in enumerate(rtts_ms)]

    assert limits[-1] == 8_000
