"""With too_few = "wait", the absence of a site does not change the model."""

from pathlib import Path
from typing import Any

import pytest
from support.cluster import SMALL, wait_until
from support.expected_errors import raises
from support.loopback import loopback_server

import comlad
from comlad.errors import RoundError
from comlad_server.coordinator import _round_closing
from comlad_server.events.training import RoundPaused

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
