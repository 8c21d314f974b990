"""Devices that leave during a round, or are not connected when the run ends."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from support.cluster import (
    PATIENCE_S,
    SMALL,
    free_address,
    running,
    wait_until,
    write_experiment_file,
)
from support.expected_errors import raises
from support.loopback import LoopbackServer, loopback_server
from support.scripts.stranger import Stranger

from comlad.errors import RoundError
from comlad_cli.main import main
from comlad_server.records.events.shutdown import DevicesNotified

pytestmark = pytest.mark.integration

FOR_EVER = 10 * PATIENCE_S
PATIENT = SMALL | {"devices": {"count": 4, "deadline_s": FOR_EVER}}


def lose_device_3(server: LoopbackServer) -> None:
    """Run to the end; one device leaves in the first round."""
    others = server.connect(range(3))
    with Stranger(server.address, [3]) as leaving:
        leaving.read_round()
    others.result(PATIENCE_S)


def test_waits_neither_for_the_deadline_nor_for_ever(tmp_path: Path) -> None:
    with loopback_server(PATIENT, tmp_path, stay_s=0.01) as server:
        lose_device_3(server)

        assert server.finish()["faults"]["missing"] == 10
    assert (server.count("late"), server.count("staying")) == (0, 1)


@pytest.mark.long
def test_waits_for_more_devices_than_can_be_byzantine(tmp_path: Path) -> None:
    """As when a balancer restarts. The device that stays must not train alone."""
    with loopback_server(PATIENT, tmp_path) as server, server.devices([0]):
        with Stranger(server.address, [1, 2, 3]) as leaving:
            leaving.read_round()
        wait_until(lambda: server.count("gone") == 1, "the end of the stream")

        with server.devices([1], [2], [3]):
            assert server.finish()["faults"]["missing"] == 0


def test_stays_until_a_late_device_is_told(tmp_path: Path) -> None:
    with loopback_server(PATIENT, tmp_path, stay_s=FOR_EVER) as server:
        lose_device_3(server)
        wait_until(lambda: server.count("staying") == 1, "the server to stay")

        assert server.summary()["rounds"] == 10
        assert server.connect([3]).result(PATIENCE_S) == 10
        server.finish()
    assert DevicesNotified([3]) in server.events


def test_stays_after_a_run_that_has_diverged(tmp_path: Path) -> None:
    diverging = PATIENT | {"step": {"learning_rate": 1e200}}

    with loopback_server(diverging, tmp_path, stay_s=FOR_EVER) as server:
        lose_device_3(server)
        server.connect([3]).result(PATIENCE_S)

        with raises("diverged", error=RoundError):
            server.finish()


def test_does_not_stay_if_all_devices_were_told(tmp_path: Path) -> None:
    with loopback_server(SMALL, tmp_path, stay_s=FOR_EVER) as server, server.devices(range(4)):
        server.finish()

    assert server.count("staying") == 0


@pytest.mark.long
def test_holds_a_finished_run_and_writes_only_json(tmp_path: Path) -> None:
    """As a pod that is restarted after the end."""
    with loopback_server(SMALL, tmp_path) as first, first.devices(range(4)):
        first.finish()
    file = write_experiment_file(tmp_path, SMALL)
    address = free_address()
    log = tmp_path / "log"
    command = [sys.executable, "-m", "comlad_server", f"--experiment={file}", f"--out={first.out}"]
    command += [f"--listen={address}", "--resume", "--hold", "--stay=0", "--log-format=json"]

    with (
        log.open("w") as both,
        running(command, stdout=both, stderr=subprocess.STDOUT) as server,
    ):
        wait_until(lambda: '"event": "finished"' in log.read_text(), "the end")
        main(["watch", address, "--json"])  # returns, since the run is over
        server.terminate()

        assert server.wait(PATIENCE_S) == 0
    assert [json.loads(line) for line in log.read_text().splitlines()][-1]["event"] == "stopping"
