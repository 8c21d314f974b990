"""Devices that arrive while a round is open. Every engine must compute the same model for them."""

from pathlib import Path
from typing import Any

import pytest
from support.cluster import SMALL, read_rounds, wait_until
from support.loopback import loopback_server
from support.parity import replay, run_simulated
from support.scripts.stranger import Stranger, request

from comlad.experiment.toml_tables import read_experiment
from comlad_server.setup.prepare import prepare

pytestmark = pytest.mark.integration

METHODS: dict[str, dict[str, Any]] = {
    "plain": {},
    "stateful": {"estimator": {"kind": "byz-dm21"}, "compressor": {"kind": "top-k", "keep": 5}},
    "audited": {"audit": {"per_round": 4}, "aggregator": {"kind": "median"}},
}


@pytest.mark.parametrize("method", ["plain", "stateful"])  # an audited run refuses a `Stranger`
def test_a_returning_process_fills_a_short_draw(tmp_path: Path, method: str) -> None:
    """Round 0 needs 3 updates, but only 2 of its 3 devices reply. It has one free place."""
    devices = {"count": 5, "tolerate": 1, "per_round": 4, "quorum": 3}
    waiting = {"too_few": "wait", "deadline_s": 0.2}
    tables = SMALL | METHODS[method] | {"rounds": 1, "devices": devices | waiting}

    with loopback_server(tables, tmp_path / "run") as server, server.devices([1, 4]):
        with Stranger(server.address, [3]) as silent:
            silent.read_round()
        with server.devices([0, 2]):
            summary = server.finish()

    (record,) = read_rounds(server.out)
    assert (record["participants"], record["missing"]) == ([0, 1, 3, 4], [3])
    assert "skipped" not in record
    assert not record.get("caught")
    assert summary["model_sha256"] == replay(tables, server.out, 1)


@pytest.mark.parametrize("method", METHODS)
def test_a_simulated_device_fills_a_short_draw(tmp_path: Path, method: str) -> None:
    """Rounds take 1 s, so devices 0 and 1 miss the draw of round 1, and return during it."""
    away = {"devices": [0, 1], "absences": [{"from_s": 0.5, "for_s": 1}]}
    tables = SMALL | METHODS[method]
    tables |= {
        "rounds": 3,
        "devices": {"count": 5, "tolerate": 1, "per_round": 4, "deadline_s": 1.2},
        "network": {"compute_s": 1, "groups": {"away": away}},
    }

    summary = run_simulated(prepare(read_experiment(tables)), tmp_path / "run")

    record = read_rounds(tmp_path / "run")[1]
    assert (record["absent_at_draw"], record["participants"]) == (2, [0, 2, 3, 4])
    assert summary["model_sha256"] == replay(tables, tmp_path / "run", 3)


def test_a_round_is_skipped_for_a_device_that_is_added_too_late(tmp_path: Path) -> None:
    """The quorum needs all three devices, but the process of 0 and 1 has already replied for 0."""
    devices = {"count": 3, "quorum": 3, "too_few": "wait", "max_skipped": 1.0}
    tables = SMALL | {"rounds": 2, "devices": devices}

    with loopback_server(tables, tmp_path / "run") as server, server.devices([2]):
        with Stranger(server.address, [0]) as first, Stranger(server.address, [1]) as second:
            second.read_round()
            asked = first.read_round()
            part = {"values": bytes(4 * first.welcome.dimension)}
            reply = request(reply={"round": 0, "plan_id": asked.plan_id, "parts": [part]})
            first.send(reply)
            first.send(reply)
            assert first.read().HasField("rejection")  # so the server has read the first copy
        wait_until(lambda: server.count("gone") == 2, "the end of both streams")
        with server.devices([0, 1]):
            summary = server.finish()

    skipped, complete = read_rounds(server.out)
    assert (skipped["declined"], complete["missing"]) == ([1], [])
    assert "quorum" in skipped["skipped"]
    assert summary["model_sha256"] == replay(tables, server.out, 2)
