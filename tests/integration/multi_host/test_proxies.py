"""Runs through real nginx, Traefik, HAProxy and Tinyproxy, as in docs/guides/troubleshooting.md."""

import asyncio
import re
import socket
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest
from support.clients import new_client
from support.cluster import (
    PATIENCE_S,
    SMALL,
    devices,
    free_address,
    run_summary,
    running,
    serving,
    wait_until,
    write_experiment_file,
)
from support.loopback import loopback_server
from support.parity import run_simulated
from support.paths import ROOT, SCRIPTS
from support.system_hosts import installed

from comlad.config.arguments import split_address
from comlad.experiment.toml_tables import read_experiment
from comlad_deploy.keys.authority import make_keys
from comlad_device.connection.reconnect import ServerRefusedError
from comlad_server.records.events.devices import DevicesDisconnected
from comlad_server.setup.prepare import prepare

pytestmark = [pytest.mark.integration, pytest.mark.long]

PAGE = (ROOT / "docs/guides/troubleshooting.md").read_text("utf-8")
BLOCKS = dict(re.findall(r"^```(\w+)\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL))
# 2.6 MB of replies.
LARGE = SMALL | {"rounds": 40, "problem": {"kind": "quadratic", "dimension": 2000}}


@contextmanager
def proxy(command: list[str], configuration: str, directory: Path, server: str) -> Iterator[str]:
    """Run a program whose last argument is its configuration, on a free port; yield its address."""
    address = free_address()
    file = directory / "proxy.conf"
    own = {"0.0.0.0": "127.0.0.1", "443": address.split(":")[1], "127.0.0.1:5757": server}
    file.write_text(re.sub("|".join(own), lambda match: own[match[0]], configuration))

    def listens() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(split_address(address)) == 0

    with running([installed(command[0]), *command[1:], str(file)]):
        wait_until(listens, command[0])
        yield address


@contextmanager
def nginx(block: str, directory: Path, server: str) -> Iterator[str]:
    paths = "".join(
        f"{name}_temp_path .;" for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    )
    text = "daemon off; master_process off; pid pid; events {}"
    text += f"http {{ access_log off; {paths} {block} }}"
    (prefix := directory / "nginx").mkdir()
    with proxy(
        ["nginx", "-e", "stderr", "-p", str(prefix), "-c"], text, directory, server
    ) as address:
        yield address


@pytest.mark.parametrize("has_limit", [False, True], ids=["as documented", "1 MB a request"])
def test_nginx_passes_a_run_on(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, has_limit: bool
) -> None:
    block = BLOCKS["nginx"].replace("size 0", "size 1m") if has_limit else BLOCKS["nginx"]
    listen = free_address()

    with ThreadPoolExecutor() as threads, nginx(block, tmp_path, listen) as address:
        device = threads.submit(
            asyncio.run, new_client(address, (0, 1, 2, 3), connect_timeout_s=PATIENCE_S).run()
        )
        wait_until(lambda: "a load balancer returned an HTTP error" in caplog.text, "a warning")
        with loopback_server(LARGE, tmp_path, listen=listen) as server:
            assert device.result(PATIENCE_S) == 40
            summary = server.finish()

    simulated = run_simulated(prepare(read_experiment(LARGE)), tmp_path / "simulated")
    assert summary["model_sha256"] == simulated["model_sha256"]
    assert ("connection to the server lost" in caplog.text) == has_limit
    assert ("lower --keepalive" in caplog.text) == has_limit


def test_nginx_passes_on_the_state_of_a_restarted_device(tmp_path: Path) -> None:
    tables = SMALL | {"rounds": 10**6, "estimator": {"kind": "ef21"}}

    with (
        loopback_server(tables, tmp_path) as server,
        nginx(BLOCKS["nginx"], tmp_path, server.address) as server.address,
    ):
        with server.devices(range(4)):
            wait_until(lambda: len(server.rounds()) > 3, "some rounds")
        wait_until(lambda: server.count("gone") > 0, "the end of the stream")
        goal = len(server.rounds()) + 5
        with server.devices(range(4)):
            wait_until(lambda: len(server.rounds()) > goal, "further rounds")
            server.stop()

    assert server.count("recovered") == 4


def test_a_device_behind_traefik_exits_after_the_run(tmp_path: Path) -> None:
    address = free_address()
    routes = tmp_path / "routes.yaml"
    command = [
        installed("traefik"),
        "--global.checkNewVersion=false",
        f"--entryPoints.comlad.address={address}",
        "--entryPoints.comlad.transport.respondingTimeouts.readTimeout=10m",
        f"--providers.file.filename={routes}",
    ]

    def is_routed() -> bool:  # Traefik listens before it has read its routes
        with grpc.insecure_channel(address) as channel:
            call: Any = channel.unary_unary("/no.Service/Method")
            with pytest.raises(grpc.RpcError) as caught:
                call(b"", timeout=PATIENCE_S)
        return "Method not found" in str(caught.value)

    with loopback_server(SMALL, tmp_path) as server:
        routes.write_text(BLOCKS["yaml"].replace("127.0.0.1:5757", server.address))
        with running(command):
            wait_until(is_routed, "traefik")
            assert server.connect(range(4), address=address).result(PATIENCE_S) == 10
            server.finish()


def test_pings_of_either_end_keep_a_connection_through_haproxy(tmp_path: Path, keys: Path) -> None:
    """Device 0 has no pings. The others have joined before it, and outlast two of its streams."""
    text = BLOCKS["haproxy"].replace("10s", "4s")
    often = ("--keepalive", 1)
    (other := tmp_path / "other").mkdir()

    with (
        loopback_server(SMALL, tmp_path, keys=keys) as quiet,
        serving(SMALL, other, *often, "--log-level", "info", keys=keys) as pinging,
        proxy(["haproxy", "-f"], text, tmp_path, quiet.address) as quiet.address,
        proxy(["haproxy", "-f"], text, other, pinging.address) as address,
        devices(quiet.address, 1, options=often, keys=keys),
        devices(address, 2, keys=keys),
    ):
        wait_until(lambda: quiet.count("ready") > 0 and pinging.says(" ready"), "the devices")
        quiet.connect([0], keys / "device-0")
        wait_until(lambda: quiet.count("gone") > 1, "two idle limits")

        assert {
            each.devices[0] for each in quiet.events if isinstance(each, DevicesDisconnected)
        } == {0}
        assert not pinging.says("disconnected")


def test_a_connect_proxy_is_named_until_it_passes_a_run_on(
    tmp_path: Path, keys: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = "Listen 0.0.0.0\nPort 443\nBasicAuth me se-cret\n"
    make_keys(tmp_path / "others", 1)
    monkeypatch.setenv("no_grpc_proxy", "")

    with (
        loopback_server(SMALL | {"devices": {"count": 1}}, tmp_path, keys=keys) as server,
        proxy(["tinyproxy", "-d", "-c"], text, tmp_path, "") as address,
    ):
        server.address = server.address.replace("127.0.0.1", "127.1")  # counts as a remote name
        monkeypatch.setenv("grpc_proxy", f"http://{address}")
        device = server.connect([], keys / "device-0")
        wait_until(lambda: "407 Proxy Authentication Required" in caplog.text, "a warning")
        assert device.cancel()

        monkeypatch.setenv("grpc_proxy", f"http://me:se%2Dcret@{address}")
        with pytest.raises(ServerRefusedError, match=r"through the proxy .* different CA"):
            server.connect([], tmp_path / "others" / "device-0").result(PATIENCE_S)
        assert server.connect([], keys / "device-0").result(PATIENCE_S) == 10
        server.finish()

    assert f"through the proxy {address} in grpc_proxy (no_proxy=127.1 bypasses it)" in caplog.text


def test_a_run_on_one_machine_uses_no_proxy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    stranger = [sys.executable, str(SCRIPTS / "stranger.py")]
    tables = SMALL | {
        "devices": {"count": 4, "byzantine": [3]},
        "attack": {"command": stranger},
        "aggregator": {"kind": "median"},
    }

    summary = run_summary(
        write_experiment_file(tmp_path, tables), tmp_path / "out", "--per-process", 3
    )

    assert summary["rounds"] == 10
