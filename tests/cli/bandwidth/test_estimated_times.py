"""The transfer times of an estimate."""

from pathlib import Path
from typing import Any

import pytest
from support.expected_errors import raises

from comlad.links.fleet import Fleet
from comlad.links.table import Network
from comlad_cli.bandwidth.estimated_times import TransferTimes
from comlad_cli.engines.inprocess.timeline import Delivery, Timeline

SIZE = 1448 * 1000  # 1,000 full packets, which take 1 s at 12 Mbit/s


def times_of(table: dict[str, Any], devices: int = 10) -> TransferTimes:
    return TransferTimes.of(Network.from_table(table), devices)


def test_adds_packet_headers_and_latency() -> None:
    times = times_of({"profile": "lte"})

    # The transfer takes 1 s, plus half of the profile's round-trip time of 70 ms.
    assert times.download(SIZE) == pytest.approx(1.035)
    assert times.round(SIZE, 2 * SIZE) == pytest.approx(3.07)


def test_a_new_connection_begins_with_slow_start() -> None:
    times = times_of({"profile": "lte", "rtt_ms": 100})

    # Windows of 10, 20, 40 and 80 packets each take a round trip, which could carry 100 packets.
    # Half a round trip adds 0.05 s, and the remaining 850 packets take 0.85 s.
    assert times.download(SIZE, is_new_connection=True) == pytest.approx(0.05 + 0.4 + 0.85)


@pytest.mark.parametrize(
    "table",
    [
        {"profile": "cable"},
        {"profile": "lte", "server": {"egress": "30mbit", "ingress": "200mbit"}},
        {"profile": "lte", "groups": {"slow": {"devices": "2-3", "profile": "dsl"}}},
        {"profile": "dsl", "groups": {"all": {"devices": "0-9", "profile": "lte"}}},
    ],
)
def test_agrees_with_the_simulated_clock(table: dict[str, Any]) -> None:
    network = Network.from_table(table)
    timeline = Timeline(Fleet(network, network.computers(10), seed=0, gradients=1))
    for device in range(10):
        timeline.start((device,), Delivery(0.0, 0.0, reply_bytes=SIZE), model_bytes=3 * SIZE)

    end = 0.0
    while timeline.exchanges:
        end, _ = timeline.next_replies(until=1e6)

    assert times_of(table).round(3 * SIZE, SIZE) == pytest.approx(end, rel=1e-3)


def test_a_trace_counts_with_its_mean_rate(tmp_path: Path) -> None:
    (tmp_path / "trace").write_text("1\n1\n4\n4\n")

    times = times_of({"downlink": {"trace": str(tmp_path / "trace")}})

    assert times.download(SIZE) == pytest.approx(1)


@pytest.mark.parametrize(
    ("table", "key"),
    [
        ({"loss": 0.01}, "loss"),
        ({"compute_s": 3}, "compute_s"),
        ({"server": {"outages": [{"from_s": 1, "for_s": 1}]}}, "outages"),
        ({"groups": {"lossy": {"devices": 0, "loss": 0.1}}}, "loss"),
    ],
)
def test_refuses_a_key_that_it_would_ignore(table: dict[str, Any], key: str) -> None:
    with raises("conflict", key):
        times_of(table)
