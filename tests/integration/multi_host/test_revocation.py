"""Revoked and expiring certificates during a run."""

import shutil
import time
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import grpc
import pytest
from support.cluster import PATIENCE_S, SMALL, serving, wait_until
from support.loopback import LoopbackServer, loopback_server
from support.scripts.stranger import open_channel
from support.viewing import watch

from comlad_cli.commands.watch import WatchError
from comlad_deploy.keys.authority import make_keys, revoke_keys
from comlad_device.connection.reconnect import ServerRefusedError

pytestmark = [pytest.mark.central, pytest.mark.integration]

ENDLESS: dict[str, Any] = SMALL | {"rounds": 10**6, "devices": {"count": 3, "deadline_s": 600.0}}


def rounds_with(server: LoopbackServer, excluded: list[int]) -> int:
    """The number of closed rounds in which just these devices were rejected, which lowers f."""
    participation = [record.participation for record in server.rounds()]
    return sum(sorted(each.rejected) == excluded and not each.missing for each in participation)


def test_a_run_goes_on_without_a_revoked_device(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comlad_server.network.security.admission._POLL_S", 0.01)
    keys = tmp_path / "keys"
    make_keys(keys, 3)
    shutil.copytree(keys / "device-2", tmp_path / "stolen")

    with loopback_server(ENDLESS, tmp_path, keys=keys) as server:
        for device in (0, 1):
            server.connect([], keys / f"device-{device}")
        thief = server.connect([], tmp_path / "stolen")
        wait_until(lambda: rounds_with(server, []) > 5, "rounds of all devices")
        revoke_keys(keys, "2")

        with pytest.raises(
            ServerRefusedError, match=r"^PERMISSION_DENIED: .* device 2 was revoked"
        ):
            thief.result(PATIENCE_S)
        wait_until(lambda: rounds_with(server, [2]) > 5, "rounds without the device")

        make_keys(keys, 3)
        before = rounds_with(server, [])
        server.connect([], keys / "device-2")
        wait_until(lambda: rounds_with(server, []) > before + 5, "rounds with the new key")
        with pytest.raises(ServerRefusedError, match="was revoked on 20"):
            server.connect([], tmp_path / "stolen").result(PATIENCE_S)
        server.stop()

    assert server.count("revoked") == 1


@pytest.mark.long
def test_a_revoked_device_stays_excluded_if_it_had_left_and_the_server_restarts(
    tmp_path: Path,
) -> None:
    make_keys(keys := tmp_path / "keys", 3)
    brief = ENDLESS | {"devices": {"count": 3, "deadline_s": 1.0}}  # a round may wait for device 2

    for resume in (False, True):
        with loopback_server(brief, tmp_path, keys=keys, resume=resume) as server:
            clients = [server.connect([], keys / f"device-{i}") for i in range(2 if resume else 3)]
            if not resume:
                wait_until(lambda: rounds_with(server, []) > 0, "rounds of all devices")
                clients[2].cancel()
                wait_until(lambda: server.count("gone") > 0, "the end of its stream")
                revoke_keys(keys, "2")
            wait_until(lambda: rounds_with(server, [2]) > 0, "rounds without the device")
            server.stop()


@pytest.mark.long
def test_operators_see_what_expires_and_revoked_watchers_see_nothing(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    keys = tmp_path / "keys"
    make_keys(keys, 4, days=10)

    with (
        serving(SMALL, tmp_path, "--metrics", "127.0.0.1:0", keys=keys) as server,
        open_channel(server.address, keys / "watcher") as channel,
    ):
        follow: Any = channel.unary_stream("/comlad.v1.WatchService/Watch")
        statuses = follow(b"")
        next(statuses)
        wait_until(lambda: "watcher" in server.log(), "the dates in the log")
        watch(server.address, keys=keys, once=True)
        with urlopen(f"http://{server.events()[1]['address']}/metrics") as response:
            metrics = response.read().decode()

        revoke_keys(keys, "watcher")

        with pytest.raises(grpc.RpcError) as ended:
            list(statuses)
        with pytest.raises(WatchError, match=r"watcher.* revoked on 20"):
            watch(server.address, keys=keys, once=True)

    date = time.strftime("%Y-%m-%d", time.gmtime(time.time() + 10 * 86400))
    assert ended.value.code() == grpc.StatusCode.PERMISSION_DENIED
    assert f"; certificates expire: server on {date}, watcher on {date}" in capsys.readouterr().out
    assert f"WARNING certificates expire on {date}: server" in server.log()
    for name in ("server", "watcher", "authority"):
        assert f'expiration_timestamp_seconds{{certificate="{name}"}}' in metrics
