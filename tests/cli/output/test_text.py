from typing import Any

import pytest
from support.summaries import summary_with

from comlad.wire.byte_units import readable_bytes
from comlad_cli.output.text import describe_faults, describe_outcome
from comlad_server.records.device_record import FAULTS

SUMMARY: dict[str, Any] = {
    "experiment": {"name": "small", "rounds": 3, "evaluation": {"samples": "all"}},
    "rounds": 3,
    "wall_seconds": 1.0,
    "engine": "processes",
    "loss": {"initial": 2.0, "final": 1.0},
    "faults": {"rejected": 0, "missing": 0, "stray": 0, "strangers": 0},
    "model_sha256": "00",
}


def described(**entries: Any) -> list[str]:
    return describe_outcome(summary_with(**SUMMARY | entries)).splitlines()


def test_says_after_how_many_rounds_the_loss_was_measured() -> None:
    assert "  loss      2 -> 1" in described()
    assert "  loss      2 -> 1 after 2 rounds" in described(evaluated=2)


def test_says_on_how_many_samples_the_model_was_evaluated() -> None:
    line = "  evaluated on at most 5,000 training and 5,000 held-out samples"

    assert line not in described()
    assert line in described(experiment=SUMMARY["experiment"] | {"evaluation": {"samples": 5000}})


@pytest.mark.parametrize(
    ("count", "text"),
    [
        (0, "0 B"),
        (999, "999 B"),
        (1000, "1.00 kB"),
        (99_960, "100 kB"),
        (999_600, "1.00 MB"),
        (3_127_036, "3.13 MB"),
        (123_400_000_000, "123 GB"),
        (4 * 10**15, "4,000 TB"),
    ],
)
def test_writes_bytes_with_three_digits(count: int, text: str) -> None:
    assert readable_bytes(count) == text


@pytest.mark.parametrize("kind", FAULTS)
def test_names_faults_as_the_result_files_do(kind: str) -> None:
    assert kind in describe_faults(summary_with().faults)


def test_names_the_hosts_and_their_tunnels() -> None:
    direct = {"name": "a", "devices": [0, 1], "has_tunnel": False}
    tunneled = {"name": "b", "devices": [2], "has_tunnel": True}

    lines = described(hosts=[direct, tunneled])

    assert "  hosts     a: devices 0-1" in lines
    assert "            b: device 2, through an SSH tunnel" in lines
