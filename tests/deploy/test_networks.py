import shutil
import sys
from collections.abc import Callable

import pytest
from expected_errors import raises

from comlad_deploy.networks import bits_per_second, shaped_network


@pytest.mark.parametrize(
    ("rate", "bits"),
    [("10mbit", 10**7), ("1gbit", 10**9), ("500kbit", 500_000), ("2.5mbit", 2_500_000)],
)
def test_reads_a_rate(rate: str, bits: int) -> None:
    assert bits_per_second("--uplink", rate) == bits


@pytest.mark.parametrize(
    "rate",
    ["", "10", "mbit", "10 mbit", "10Mbit", "-1mbit", "0mbit", "1e3kbit", "101gbit", "\u0661mbit"],
)
def test_refuses_an_invalid_rate(rate: str) -> None:
    with raises("invalid-value", "--downlink"):
        bits_per_second("--downlink", rate)


@pytest.mark.parametrize("devices", [0, 16_385])
def test_refuses_an_invalid_number_of_links(devices: int) -> None:
    with raises("invalid-value"):
        with shaped_network(devices):
            pass


def test_names_missing_programs(monkeypatch: pytest.MonkeyPatch) -> None:
    which: Callable[[str], str | None] = shutil.which
    monkeypatch.setattr(shutil, "which", lambda name: None if name == "tc" else which(name))

    with raises("unavailable") as caught, shaped_network(1):
        pass

    assert "tc" in str(caught.value).rpartition(":")[2]


def test_needs_linux(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "platform", "darwin")

    with raises("unavailable") as caught, shaped_network(1):
        pass

    assert "darwin" in str(caught.value)
