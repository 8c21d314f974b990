"""With too_few = "wait", the absence of a site does not change the model."""

from pathlib import Path
from typing import Any

import pytest
from support.cluster import SMALL, wait_until
from support.expected_errors import raises
from support.loopback import loopback_server
from support.notices import only_notice
from support.scripts.stranger import Stranger

import comlad
from comlad.errors import RoundError
from comlad_server.coordinator import _awaited, _round_closing
from comlad_server.records.events.training import RoundPaused, TrainingStalled

pytestmark = pytest.mark.integration

DEVICES = {"count": 5, "quorum": 5, "too_few": "wait"}
TABLES: dict[str, Any] = SMALL | {"rounds": 6, "devices": DEVICES}


@pytest.mark.long
def test_a_resumed_run_pauses_for_an_absent_device_and_gives_the_exact_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The first notice may also name devices that are only late.
    monkeypatch.setattr(_round_closing, "_EXTENSION_S", 0.05)
    tables = TABLES | {"devices": DEVICES | {"deadline_s": 0.05}}
    comlad.run(tables | {"rounds": 3}, out=tmp_path / "out")

    with loopback_server(tables, tmp_path, resume=True) as server, server.devices(range(4)):

        def is_paused() -> bool:
            return any(
                isinstance(each, RoundPaused) and each.devices == [4] for each in server.events
            )

        wait_until(is_paused, "a pause")
        assert not server.rounds()
        with server.devices([4]):
            summary = server.finish()

    assert summary["model_sha256"] == comlad.run(TABLES).summary["model_sha256"]
    assert server.count("late") == server.count("repeated") == 0


def test_reports_a_stall_only_once_the_remaining_devices_are_too_few(tmp_path: Path) -> None:
    tables = SMALL | {"rounds": 10**6, "devices": {"count": 4, "tolerate": 1}}

    with loopback_server(tables, tmp_path) as server, server.devices([0, 1]):
        with server.devices([2]):
            with server.devices([3]):
                server.wait_for_rounds(1)
            wait_until(lambda: any(each.participation.missing for each in server.rounds()), "a gap")
            assert not server.count("stalled")
        wait_until(lambda: server.count("stalled") > 0, "the stall")
        with server.devices([3]):
            server.wait_for_reply(3)
            server.stop()

    (stall,) = [event for event in server.events if isinstance(event, TrainingStalled)]
    assert stall.awaited == "at least 1 of devices 2, 3"
    assert server.count("continued") == 1


@pytest.mark.long
def test_records_a_silent_device_as_silent_instead_of_late(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_awaited, "_UNRESPONSIVE_S", 0.0)
    devices = {"count": 4, "tolerate": 1, "deadline_s": 0.5}

    with (
        loopback_server(SMALL | {"rounds": 3, "devices": devices}, tmp_path, stay_s=0) as server,
        Stranger(server.address, [3]),
        server.devices(range(3)),
    ):
        summary = server.finish()

    assert only_notice(summary, "devices-mostly-absent").devices == (3,)
    assert only_notice(summary, "last-rounds-lack-devices").text.endswith("(silent in round 0)")


def test_a_simulation_waits_for_a_long_absence() -> None:
    absent = {"devices": [4], "absences": [{"from_s": 2.5, "for_s": 86_400}]}
    network = {"compute_s": 1, "groups": {"queued": absent}}

    summary = comlad.run(TABLES | {"network": network}).summary

    assert summary["simulated_seconds"] > 86_400
    assert summary["model_sha256"] == comlad.run(TABLES).summary["model_sha256"]


@pytest.mark.parametrize("clock", [{}, {"network": {"compute_s": 1}}], ids=["no clock", "clock"])
def test_a_simulation_stops_if_the_device_will_never_reply(clock: dict[str, Any]) -> None:
    silent = {"devices": DEVICES | {"byzantine": [4]}, "attack": {"kind": "crash"}}

    with raises("too-few-replies", error=RoundError):
        comlad.run(TABLES | silent | clock)
