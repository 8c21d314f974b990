"""A server whose hostname resolves to a loopback address, as on Debian."""

import socket
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from support.cluster import PATIENCE_S, SMALL, write_experiment_file
from support.emulation import emulate
from support.expected_errors import raises
from support.loopback import loopback_server
from support.notices import codes
from support.system_hosts import Host, resolve_names

from comlad.errors import ConfigError
from comlad_deploy.local import module_command
from comlad_deploy.namespaces import check_requirements, run_ip
from comlad_server.monitoring.dashboard.process import Dashboard
from comlad_server.network.security.listener import choose_transport

pytestmark = [
    pytest.mark.central,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux answers at 127.0.1.1"),
]

EXPERIMENT = SMALL | {"rounds": 2, "devices": SMALL["devices"] | {"count": 1}}


@pytest.mark.parametrize(("host", "warns"), [("127.0.1.1", True), ("127.0.0.1", False)])
def test_warns_about_each_address(
    host: str, warns: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    address = f"{host}:0"

    with loopback_server(EXPERIMENT, tmp_path, listen=address, metrics=address) as server:
        server.stop()
    Dashboard(address).end()

    for option in ("--listen", "--metrics", "--dashboard"):
        assert (f"pass {option} 0.0.0.0:0" in caplog.text) == warns
        assert ("loopback-address" in codes(caplog)) == warns


def test_requires_keys_for_a_name_that_resolves_to_loopback(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    resolve_names(monkeypatch, "127.0.1.1")

    with raises("missing", "--keys") as caught:
        choose_transport("lab:5757", None, insecure=False)

    assert "may admit other hosts; pass --keys DIR" in str(caught.value)


@pytest.mark.long
@pytest.mark.integration
def test_a_remote_device_joins_once_the_advice_is_followed(tmp_path: Path, keys: Path) -> None:
    try:
        check_requirements()
    except ConfigError as error:
        pytest.skip(f"NOT TESTED HERE: {error}")
    file = write_experiment_file(tmp_path, EXPERIMENT)
    serve = module_command("comlad_server", f"--experiment={file}", f"--keys={keys}")
    join = module_command("comlad_device", "--server=lab:5757", f"--keys={keys / 'device-0'}")
    serve.append("--log-level=info")
    join.append("--log-level=info")

    with emulate({"profile": "cable"}, 1) as network, ExitStack() as stack:
        address = network.server_host(0)
        run_ip(network.server_pid, [f"route add default via {address} dev device0"])
        server = Host(stack, network.server_pid, tmp_path / "server")
        server.write("hosts", f"127.0.1.1 lab {socket.gethostname()}")
        device = Host(stack, network.device_pids[0], tmp_path / "device")
        device.write("hosts", f"{address} lab")

        first = server.start([*serve, "--listen=lab:5757", f"--out={tmp_path / 'first'}"])
        server.until_logged("resolves to the loopback address 127.0.1.1")
        server.until_logged("pass --listen 0.0.0.0:5757")
        joining = device.start(join)
        device.until_logged("check that it listens on 0.0.0.0:5757")
        first.kill()
        first.wait()
        options = ["--listen=0.0.0.0:5757", "--dashboard=0.0.0.0:8080"]
        server.start([*serve, *options, f"--out={tmp_path / 'second'}"])

        assert joining.wait(PATIENCE_S) == 0
        server.until_logged(f"https://{address}:8080/")
        assert server.log().count("other hosts cannot connect") == 1
