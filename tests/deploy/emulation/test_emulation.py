"""The emulator's queues and measurements, driven by made-up packets and times."""

import struct
from types import SimpleNamespace
from typing import Any

import pytest
from support.summaries import summary_with

from comlad.links.link import Channel, Link, Outage, Rate
from comlad_deploy.emulation.measurements import Counters, ExchangeTimer, Measurements
from comlad_deploy.emulation.relay import _Queue
from comlad_deploy.emulation.summary import summarize

UP = True
DOWN = False


def started(channel: Channel) -> _Queue:
    queue = _Queue(channel, "seed")
    queue.start_clock(100)
    return queue


def test_queues_packets_and_drops_those_that_do_not_fit() -> None:
    queue = started(Channel(Rate(1000), delay_s=0.5, queue_bytes=2000))

    arrivals = [queue.arrival(now, 1000) for now in (100, 100, 100, 101, 110)]

    # Each packet takes 1 s to send and arrives 0.5 s later. The first two fill the queue.
    assert arrivals == [101.5, 102.5, None, 103.5, 111.5]


def test_has_outages_only_after_the_clock_has_started() -> None:
    channel = Channel(outages=(Outage(0, 1e12),))

    assert _Queue(channel, "").arrival(1e11, 100) == pytest.approx(1e11)
    assert started(channel).arrival(101, 100) is None


def test_loses_the_configured_share_of_packets() -> None:
    queue = started(Channel(loss=0.1))

    # The count is binomial, with a mean of 1,000 and a standard deviation of 30.
    assert 900 < sum(queue.arrival(100, 100) is None for _ in range(10_000)) < 1100


def test_splits_an_exchange_into_its_parts() -> None:
    timer = ExchangeTimer(Link(Channel(delay_s=1), Channel(delay_s=1)))

    def carry(is_up: bool, sequence: int, sent: float, due: float | None, size: int = 1500) -> None:
        timer.sent(is_up, sent, struct.pack("!2xH5xB14xI5xB6x", size, 6, sequence, 0))
        if due is not None:
            timer.delivered(is_up, sent, due, due, size)

    for start in (100, 200):
        carry(DOWN, start, start, start + 3)
        carry(UP, start - 1, start + 3, start + 4, size=69)  # a ping is not a reply
        carry(DOWN, start + 1, start + 4, start + 7)  # the link was idle for 2 s
        carry(UP, start, start + 17, None)  # lost, and sent again 5 s later
        carry(DOWN, start + 1, start + 18, start + 21)  # a duplicate is not a new model
        carry(UP, start, start + 22, start + 26)

    assert timer.means() == {
        "download": 4,  # two packets, each 3 s minus the delay of 1 s
        "computation": 10,  # from the end of the download at 7 s to the first upload at 17 s
        "upload": 3,  # from 22 s to 26 s, minus the delay
        "latency": 2,  # 1 s in each direction
        "stalls": 7,  # 2 s during the download and 5 s before the retransmission
    }


def summary_of(
    late_s: float = 0, overruns: int = 0, message: int = 10**4, download: float = 6
) -> dict[str, Any]:
    seconds = [{"download": each, "stalls": 0.0} for each in (1, download)]
    measured = Measurements([Counters()] * 2, [Counters()] * 2, seconds, late_s, overruns)
    notices = [{"code": "any", "text": "earlier"}]
    summary = summary_with(bytes={"up": {"message": message}}, accepted=2, notices=notices)
    record: Any = SimpleNamespace(seconds=10.0, phases={"close": 1.0})
    return summarize(measured, [[0], [1]], summary, [record]).to_json()


def test_describes_the_round_of_the_slowest_device() -> None:
    assert summary_of()["network"]["round_seconds"] == {
        "download": 6,
        "stalls": 0,
        "server": 1,
        "other": 3,  # the rest of the round's 10 s
    }


def test_does_not_time_messages_as_small_as_pings() -> None:
    assert "round_seconds" not in summary_of(message=200)["network"]


def test_ignores_late_packets_if_the_link_was_the_bottleneck() -> None:
    # Late packets can have added at most 10 − 8.9 − 1 = 0.1 s, which is below 5% of the round.
    assert not summary_of(late_s=5, download=8.9)["network"]["is_distorted"]


# The relay may add up to 5% of the round's 10 s, which is 0.5 s.
@pytest.mark.parametrize(("late_s", "overruns", "warns"), [(0.4, 0, 0), (0.6, 0, 1), (0, 1, 1)])
def test_warns_if_the_relay_cannot_keep_up(late_s: float, overruns: int, warns: int) -> None:
    summary = summary_of(late_s, overruns)

    assert (summary["network"]["is_distorted"], len(summary["warnings"])) == (warns, 1 + warns)
