"""The byte counts agree with a capture, even where the network interface counts too few."""

import sys
from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks import packet_capture
from benchmarks.packet_capture import Condition, Model, measure, unmet_requirement
from comlad.errors import ConfigError
from comlad_deploy.namespaces import check_requirements

pytestmark = [pytest.mark.long, pytest.mark.integration]

# About 4 MB up and 10 MB down, so the few packets after the summary do not matter.
BASE = Condition(Model(parameters=300_000, rounds=4, keep=0.9), tls=False)
# The interface's counters alone are at least 2.5% too low in each of these conditions.
CONDITIONS = {
    "offload with IPv6 and TLS": replace(BASE, tls=True, offload=True, ipv6=True, mtu=1280),
    "offload with virtio": replace(BASE, offload=True, virtio=True),
    "loss": replace(BASE, loss=0.03),
}


@pytest.fixture(autouse=True)
def _requirements() -> None:
    if problem := unmet_requirement():
        pytest.skip(f"NOT TESTED HERE: {problem}")
    try:
        check_requirements()
    except ConfigError as error:
        pytest.skip(f"NOT TESTED HERE: {error}")


@pytest.mark.parametrize("name", CONDITIONS)
def test_counts_the_bytes_on_the_wire(name: str) -> None:
    errors = measure(CONDITIONS[name])

    assert len(errors) == 4  # the TCP and link layers in both directions
    assert errors == pytest.approx(dict.fromkeys(errors, 0), abs=0.01)


def test_writes_the_table_of_the_report(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    before = packet_capture._REPORT.read_text("utf-8")
    report = tmp_path / "report.md"
    report.write_text(before, "utf-8")
    errors = {("tcp", "up"): 0.001, ("tcp", "down"): -0.002, ("link", "up"): 0, ("link", "down"): 1}
    monkeypatch.setattr(packet_capture, "measure", {BASE: errors}.get)
    monkeypatch.setattr(packet_capture, "_REPORT", report)
    monkeypatch.setattr(packet_capture, "CONDITIONS", {"Trial": BASE})
    monkeypatch.setattr(sys, "argv", ["packet_capture"])

    packet_capture.main()

    after = report.read_text("utf-8")
    (row,) = (line for line in after.splitlines() if line.startswith("| Trial"))
    percentages = [float(cell) for cell in row.split("|")[2:-1]]
    assert percentages == [0.1, -0.2, 0, 100]
    assert "| Plaintext" in before
    assert "| Plaintext" not in after
    assert after.count("\n## ") == before.count("\n## ")
