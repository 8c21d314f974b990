"""A server and five hosts that have nothing in common but their keys' authority.

    device  finds the server by             clock      BLAS kernels  starts  and
    0       two lines in /etc/hosts         right      Nehalem       first   gets these lines late
    1       multicast DNS                   of 1977    Sandybridge   second
    2       DNS                             + 3 days   Prescott      fourth  loses its link
    3       a proxy, which knows the name   − 30 min   this CPU's    fifth
    4       its address                     + 90 days  Prescott      last    is Byzantine

The server starts third, with a clock of 1977, too.
"""

import platform
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.cluster import PATIENCE_S, read_rounds, write_experiment_file
from support.emulation import Emulator, emulate
from support.parity import run_simulated
from support.system_hosts import Host, installed
from support.tools.audit_trials import WITHOUT_AVX

from comlad.errors import ConfigError
from comlad.experiment.toml_tables import read_experiment
from comlad_deploy.local import module_command, server_command
from comlad_deploy.namespaces import check_requirements, run_ip
from comlad_server.setup.prepare import prepare

pytestmark = [pytest.mark.central, pytest.mark.integration, pytest.mark.long]

IN_1977 = f"-{time.time() - 7.5 * 365 * 86400:.0f}"
LINK_LOSSES = 2
# DRACO recovers the exact gradient, so that the right model is that of a run without any fault.
FAULTLESS: dict[str, Any] = {
    "name": "five-hosts",
    "rounds": 10**6,  # until the server is started again
    "devices": {"count": 5},
    "problem": {"kind": "softmax-regression"},
    "coding": {"kind": "draco-cyclic", "load": 5},
    "step": {"learning_rate": 0.1},
}
EXPERIMENT = FAULTLESS | {
    "devices": {"count": 5, "byzantine": [4], "deadline_s": 5.0},
    "attack": {"kind": "sign-flip"},
}


@pytest.fixture
def network() -> Iterator[Emulator]:
    try:
        check_requirements()
    except ConfigError as error:
        pytest.skip(f"NOT TESTED HERE: {error}")
    with emulate({"uplink": "300kbit"}, 5) as network:  # a few rounds a second
        yield network


@pytest.fixture
def hosts(network: Emulator, tmp_path: Path) -> Iterator[list[Host]]:
    """Those of the table, and last the server's."""
    with ExitStack() as stack:
        hosts = [
            Host(stack, each, tmp_path / f"host-{i}") for i, each in enumerate(network.device_pids)
        ]
        server = Host(stack, network.server_pid, tmp_path / "server")
        # The server's host drops packets for other addresses.
        run_ip(network.device_pids[0], [f"route add default via {network.server_host(0)}"])
        server.start_mdns("server")
        hosts[1].start_mdns("device")
        record = f"--host-record=server.test,{network.server_host(2)}"
        server.start([installed("dnsmasq"), "-d", "-C/dev/null", "--local=/test/", record], "dns")
        hosts[2].write("nsswitch.conf", "hosts: dns")
        hosts[2].write("resolv.conf", f"nameserver {network.server_host(2)}")
        server.write("hosts", "127.0.0.1 inside")
        server.start([installed("tinyproxy"), "-dc", server.write("proxy", "Port 3128")], "proxy")
        hosts[3].environment["grpc_proxy"] = f"http://{network.server_host(3)}:3128"
        for host, offset in zip(
            [*hosts[1:], server], [IN_1977, "+3d", "-30m", "+90d", IN_1977], strict=True
        ):
            host.set_clock(offset)
        for device, kernels in {
            0: WITHOUT_AVX["OPENBLAS_CORETYPE"],
            1: "Sandybridge",
            2: "Prescott",
            4: "Prescott",
        }.items():
            hosts[device].environment["OPENBLAS_CORETYPE"] = kernels
        yield [*hosts, server]


def test_train_the_right_model_and_explain_every_delay(
    network: Emulator, hosts: list[Host], tmp_path: Path, keys: Path
) -> None:
    server = hosts[-1]
    out = tmp_path / "out"
    names = ["twice", "server.local", "server.test", "inside", network.server_host(4)]
    common = ["--keys", str(keys), "--log-level", "info", "--keepalive", "2", "--max-outage", "10"]
    serve = server_command(
        write_experiment_file(tmp_path, EXPERIMENT),
        out,
        [*common, "--listen", "0.0.0.0:5757", "--resume"],
    )

    def start(device: int, program: str = "comlad_device", *options: str) -> Any:
        words = ["--server", f"{names[device]}:5757", *common, "--device", str(device), *options]
        return hosts[device].start(module_command(program, *words))

    processes = [start(0), start(1)]
    first = server.start(serve)
    hosts[0].until_logged("unknown host twice")
    hosts[0].write("hosts", "10.77.0.250 twice", f"{network.server_host(0)} twice")
    hosts[1].until_logged(f"connection refused at {network.server_host(1)}")
    server.until_logged("clock shows 1977-")
    server.set_clock("+0")
    hosts[1].until_logged("clock shows 1977-")
    hosts[1].set_clock("+0")
    processes += [start(2), start(3), start(4, "comlad_device.byzantine", "--attack", "sign-flip")]
    server.until_logged("round 3")
    for losses in range(1, LINK_LOSSES + 1):
        network.cut(2)
        server.until_logged("device 2 disconnected", losses)
        network.restore(2)
        server.until_logged("device 2 ready", losses + 1)
    first.terminate()
    first.wait(PATIENCE_S)
    rounds = len(read_rounds(out)) + 5
    processes.append(server.start([*serve, "--set", f"rounds={rounds}"]))

    assert [process.wait(PATIENCE_S) for process in processes] == [0] * 6
    run_simulated(prepare(read_experiment(FAULTLESS | {"rounds": rounds})), tmp_path / "faultless")
    model = np.load(out / "model.npy")
    right = np.load(tmp_path / "faultless" / "model.npy")
    assert np.linalg.norm(model - right) < 1e-9 * np.linalg.norm(right)
    assert {device for record in read_rounds(out) for device in record["suspects"]} == {4}
    assert "device 2 missed" in server.log()
    assert hosts[2].log().count("connection to the server lost") > LINK_LOSSES
    if platform.machine() == "x86_64":
        assert "device 0: floating-point results differ" in server.log()
