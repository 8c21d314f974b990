"""The lines about traffic in the summary that a run prints."""

from support.summaries import summary_with
from support.traffic_samples import ESTIMATE_NOTE, sample_traffic

from comlad_lab.output.traffic import describe_traffic


def test_has_the_totals_the_purposes_and_the_median_device() -> None:
    lines = describe_traffic(summary_with(traffic=sample_traffic()))

    assert lines == [
        "  up        payload 240 B, message 270 B, tcp 1.00 kB",
        "  down      payload 0 B, message 60 B, tcp 9.15 kB",
        "  purposes  tcp: setup 9.30 kB, rounds 810 B, unrequested 40 B (40 B unattributed)",
        "  device    per round: up 110 B (100 B to 450 B), down 50 B; median tcp bytes",
        "            setup, once: up ~100 B, down ~3.00 kB; median tcp bytes",
        f"            {ESTIMATE_NOTE}",
    ]


def test_omits_the_purposes_if_all_bytes_belong_to_rounds() -> None:
    layers = {"payload": 80, "message": 90}

    lines = describe_traffic(summary_with(bytes={"up": layers, "down": layers}))

    assert [line.split()[0] for line in lines] == ["up", "down"]


def test_marks_every_tcp_count_of_a_run_with_a_tunnel() -> None:
    hosts = [{"name": "a", "devices": [2], "has_tunnel": True}]

    text = "".join(describe_traffic(summary_with(traffic=sample_traffic(), hosts=hosts)))

    assert text.count("tcp‡") == text.count("tcp") > 0
