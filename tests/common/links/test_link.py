"""The link model: rates, traces and outages."""

import math
from pathlib import Path

import numpy as np
import pytest

from comlad.errors import ConfigError
from comlad.links.link import Channel, Outage, Rate, Trace, packet_bytes


def trace_of(tmp_path: Path, text: str) -> Trace:
    (tmp_path / "trace").write_text(text)
    return Trace.read(tmp_path / "trace")


@pytest.mark.parametrize(
    ("text", "bits"), [("500kbit", 5e5), ("2.5mbit", 2.5e6), ("unlimited", math.inf)]
)
def test_parses_a_rate(text: str, bits: float) -> None:
    assert Rate.parse("uplink", text).bytes_per_s == bits / 8


def test_adds_headers_to_every_packet() -> None:
    # A packet carries up to 1,448 bytes, plus 52 bytes of IP and TCP headers.
    assert [packet_bytes(size) for size in (0, 1, 1448, 1449)] == [0, 53, 1500, 1553]


def test_the_delay_does_not_occupy_the_link() -> None:
    assert Channel(Rate(1000), delay_s=0.25).departure(2, 500) == 2.5


@pytest.mark.parametrize(
    ("start", "size", "end"), [(0, 20, 20), (0, 33, 45), (25, 1, 33), (0, 41, 65), (3200, 1, 3201)]
)
def test_pauses_during_periodic_outages(start: float, size: float, end: float) -> None:
    assert Channel(Rate(1), outages=(Outage(20, 12, 32),)).departure(start, size) == end


def test_waits_for_overlapping_outages_even_without_a_rate() -> None:
    channel = Channel(outages=(Outage(1, 2), Outage(2, 3)))

    assert [channel.departure(start, 1e9) for start in (0, 1, 6)] == [0, 5, 6]
    assert [channel.is_down(time) for time in (0.5, 1, 4, 5)] == [False, True, True, False]


def test_agrees_with_counting_the_opportunities_of_a_trace(tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    times = [*np.sort(rng.integers(0, 300, 100)), 900]
    trace = trace_of(tmp_path, "\n".join(map(str, times)))
    looped = np.concatenate([np.array(times) + 900 * loop for loop in range(9)])

    for start, packets in zip(rng.integers(1, 2000, 200), rng.integers(1, 400, 200), strict=True):
        expected = looped[looped >= start][packets - 1]

        assert 0 <= 1000 * trace.finish(start / 1000, 1500 * int(packets)) - expected <= 1


def test_loses_the_opportunities_of_a_trace_during_an_outage(tmp_path: Path) -> None:
    # One packet every 0.1 s; the outage removes those at 0.3 s and 0.4 s.
    channel = Channel(trace_of(tmp_path, "100\n"), outages=(Outage(0.25, 0.2),))

    assert channel.carried(0.05, 0.65) == 4 * 1500
    assert 0.6 <= channel.departure(0.05, 4 * 1500) <= 0.601


def test_lets_small_packets_share_an_opportunity(tmp_path: Path) -> None:
    channel = Channel(trace_of(tmp_path, "100\n200\n"))
    now = 0.05
    times = []

    for _ in range(31):
        times.append(now := channel.departure(now, 50))

    assert times[29] <= 0.101
    assert times[30] >= 0.2


@pytest.mark.parametrize("text", ["", "0\n", "1\n2.5\n", "5\n3\n", "-1\n", "1\n\n2\n", "9" * 5000])
def test_rejects_a_malformed_trace(tmp_path: Path, text: str) -> None:
    with pytest.raises(ConfigError) as caught:
        trace_of(tmp_path, text)

    assert caught.value.code == "unreadable"
