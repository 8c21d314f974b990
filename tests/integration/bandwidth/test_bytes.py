"""Bytes of the TCP connections, as the kernel counts them, beside those of the messages."""

import sys
from pathlib import Path
from typing import Any

import pytest
from support.cluster import PATIENCE_S, read_rounds
from support.loopback import run_on_loopback
from support.retransmissions import pin_retransmissions
from support.summaries import purpose_bytes

from comlad.experiment.toml_tables import read_experiment
from comlad_server.setup.prepare import prepare

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(sys.platform != "linux", reason="TCP_INFO counts bytes on Linux only"),
]

EXPERIMENT: dict[str, Any] = {
    "name": "large",
    "rounds": 10,
    "devices": {"count": 3, "deadline_s": PATIENCE_S},
    "problem": {"kind": "linear-regression", "dimension": 10_000},
    "compressor": {"kind": "random-sparsification", "keep": 0.1},
    "step": {"learning_rate": 1e-9},
}


def test_devices_are_charged_with_the_bytes_of_their_connections(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pin_retransmissions(monkeypatch)

    summary = run_on_loopback(prepare(read_experiment(EXPERIMENT)), tmp_path)

    for record in read_rounds(tmp_path):
        for layers in record["devices"].values():
            for message, tcp in zip(layers["message"], layers["tcp"], strict=True):
                assert message <= tcp
    for direction in ("up", "down"):
        layers = summary["devices"][direction]
        for payload, message, tcp in zip(
            layers["payload"], layers["message"], layers["tcp"], strict=True
        ):
            assert payload <= message <= tcp <= 1.3 * message
        assert summary["bytes"][direction]["tcp"] == sum(layers["tcp"])
    assert (
        purpose_bytes(summary, "setup")["down"]["tcp"] > 8 * 10_000 * 3
    )  # every device fetched its subset


def test_a_connection_that_devices_share_is_charged_to_its_stream(tmp_path: Path) -> None:
    experiment = prepare(read_experiment(EXPERIMENT | {"rounds": 5}))

    summary = run_on_loopback(experiment, tmp_path, per_process=3)

    (stream,) = summary["streams"]
    assert stream["devices"] == [0, 1, 2]
    assert "tcp" not in summary["devices"]["up"]
    for direction in ("up", "down"):
        assert summary["bytes"][direction]["tcp"] == stream[direction]["tcp"]
        assert summary["bytes"][direction]["tcp"] >= summary["bytes"][direction]["message"]
