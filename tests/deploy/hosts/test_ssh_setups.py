"""Setups from the bug reports of other launchers, and secrets that no host may get."""

import re
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest
from support.cluster import summary_in, wait_until
from support.ssh_hosts import Bed, ssh_bed
from support.ssh_runs import (
    ENDLESS,
    IMPATIENT,
    SIX_DEVICES,
    leftovers,
    live_run,
    refusal_of,
    run_on_hosts,
    simulated_digest,
    temporary_directories,
)
from support.system_hosts import installed

pytestmark = [pytest.mark.integration, pytest.mark.long]


def routes(bed: Bed) -> dict[str, bool]:
    """Map each host's name to True if the host has used a tunnel."""
    hosts = summary_in(bed.laptop.home / "out")["hosts"]
    return {host["name"]: host["has_tunnel"] for host in hosts}


def test_works_with_other_shells_login_output_ports_and_interfaces(bed: Bed) -> None:
    bed["host-a"].set_shell(installed("tcsh"))
    bed["host-a"].write(".cshrc", "echo -n 'welcome, without a line break'\n")
    bed["host-b"].write(".bashrc", "printf 'quota: \\033[31m90%%'; echo warning >&2; cd /tmp\n")
    bed["host-b"].start_sshd("Port 2222")
    bed.laptop.configure_ssh("host-c", "StdinNull yes", "SessionType none", "RequestTTY force")
    bed["host-c"].run("python3 -m venv --without-pip 'env'")
    # The hosts cannot reach this address of the laptop, as with docker0.
    bed.laptop.network("ip link add docker0 up type bridge")
    bed.laptop.network("ip address add 172.17.0.1/16 dev docker0")
    hosts = f"host-a,{bed['host-b'].user}@host-b:2222,host-c=~/env"

    done = run_on_hosts(bed, SIX_DEVICES, hosts=hosts)

    assert done.returncode == 0, done.stderr
    assert summary_in(bed.laptop.home / "out")["model_sha256"] == simulated_digest(bed, SIX_DEVICES)
    assert not any(routes(bed).values())
    assert "quota" not in done.stderr


def test_uses_a_tunnel_behind_a_firewall_and_behind_a_jump_host(bed: Bed) -> None:
    bed.laptop.block(bed["host-a"], "DROP")
    bed.laptop.configure_ssh("host-b", "ProxyJump host-c")

    done = run_on_hosts(bed, SIX_DEVICES)

    assert done.returncode == 0, done.stderr
    assert summary_in(bed.laptop.home / "out")["model_sha256"] == simulated_digest(bed, SIX_DEVICES)
    assert routes(bed) == {"host-a": True, "host-b": True, "host-c": False}
    assert "host-a: devices 0-1, through an SSH tunnel" in done.stderr
    assert leftovers(bed) == []


def test_a_host_behind_a_tunnel_rejoins(one_host: Bed) -> None:
    one_host.laptop.block(one_host["host-a"], "REJECT")
    with live_run(one_host, IMPATIENT) as run:
        run.wait_for_round(missing=[])

        one_host["host-a"].drop_connections()

        run.wait_for_output("host-a is ready")
        run.wait_for_round(missing=[])


@pytest.mark.parametrize("jump", ["ProxyJump host-b", "ProxyCommand ssh -W %h:%p host-b"])
def test_the_connection_to_a_jump_host_is_not_shared(two_hosts: Bed, jump: str) -> None:
    sockets = temporary_directories(two_hosts)["laptop"]
    two_hosts.laptop.configure_ssh("*", "ControlMaster auto", f"ControlPath {sockets}/master-%h")
    two_hosts.laptop.configure_ssh("host-a", jump)

    with live_run(two_hosts, IMPATIENT, hosts="host-a") as run:
        run.wait_for_round(missing=[])

        # A master would end with its own host's connection, and take all other hosts with it.
        assert not list(sockets.glob("master-*"))


def test_one_error_gives_the_reason_for_each_unusable_host(
    tmp_path: Path, ssh_caches: Path
) -> None:
    names = ["unknown-key", "password", "old-python", "old-env", "read-only", "walled"]
    with ssh_bed(tmp_path, names, cache=ssh_caches / "laptop") as bed:
        bed.laptop.configure_ssh("unknown-key", "HostKeyAlias a-stranger")
        bed["password"].write(".ssh/authorized_keys", "")
        bed["password"].start_sshd("PasswordAuthentication yes")
        old_python = '#!/bin/sh\n[ "$1" = -V ] && exec echo Python 3.13.0\nexit 1\n'
        bed["old-python"].write("python", old_python, mode=0o755)
        bed["old-env"].write("env/bin/python", old_python, mode=0o755)
        bed["read-only"].home.chmod(0o555)
        bed.laptop.block(bed["walled"], "REJECT")
        bed["walled"].start_sshd("AllowTcpForwarding no")
        hosts = bed.names.replace("old-python", "old-python=~/python")
        hosts = hosts.replace("old-env", "old-env=~/env") + ",nowhere"
        seven_devices = SIX_DEVICES | {"devices": SIX_DEVICES["devices"] | {"count": 7}}

        output = refusal_of(bed, seven_devices, hosts=hosts)

        wait_until(lambda: not leftovers(bed), "the end of all processes")
    _, error = output.split("comlad: cannot use 7 of 7 hosts:\n")
    reasons = dict(re.findall(r"^  (\S+): (.*)", error, re.MULTILINE))
    assert "Host key verification failed; run ssh unknown-key once" in reasons["unknown-key"]
    assert "needs no password" in reasons["password"]
    assert "no Python 3.14 or newer (Python 3.13.0)" in reasons["old-python"]
    assert reasons["old-env"] == reasons["old-python"].replace("old-python", "old-env")
    assert "cannot install comlad in" in reasons["read-only"]
    assert "AllowTcpForwarding" in reasons["walled"]
    assert "Could not resolve hostname" in reasons["nowhere"]
    assert not (bed.laptop.home / "out").exists()


def test_checks_the_environment_for_pytorch_before_the_run(bed: Bed) -> None:
    (bed.laptop.home / "train.py").write_text("import torch\n")
    for host, version in (("host-b", "1.13.0"), ("host-c", "2.9.1+cpu")):
        bed[host].run("python3 -m venv --without-pip env")
        (packages,) = bed[host].home.glob("env/lib/*/site-packages")
        (packages / "torch.py").touch()
        (packages / "torch.dist-info").mkdir()
        (packages / "torch.dist-info/METADATA").write_text(f"Name: torch\nVersion: {version}\n")
    (bed.laptop.home / "plugin.py").write_text(
        "from dataclasses import dataclass\n"
        "from comlad.algorithms.compression import TopK\n"
        "import torch\n"
        "@dataclass(frozen=True)\n"
        "class Mine(TopK): ...\n"
    )
    (bed.laptop.home / "fake").mkdir()
    (bed.laptop.home / "fake/torch.py").touch()
    bed.laptop.environment["PYTHONPATH"] = str(bed.laptop.home / "fake")
    tables = SIX_DEVICES | {
        "compressor": {"kind": "plugin.py:Mine", "keep": 5},
        "estimator": {"kind": "ef21"},
    }

    output = refusal_of(bed, tables, hosts="host-a,host-b=env,host-c=env/bin/python")

    assert "cannot use 2 of 3 hosts" in output
    assert "host-a: it cannot import torch" in output
    assert "as in HOST=~/venv" in output
    assert "host-b: it has torch 1.13.0, but needs torch>=2.9" in output
    assert not (bed.laptop.home / "out").exists()


def test_hosts_get_no_secret_of_the_launcher(two_hosts: Bed) -> None:
    laptop = two_hosts.laptop
    agent_socket = temporary_directories(two_hosts)["laptop"] / "agent"
    laptop.environment |= {"SSH_AUTH_SOCK": str(agent_socket), "API_TOKEN": "secret-value"}
    (laptop.home / ".env").write_text("secret-value")
    laptop.configure_ssh(
        "*", "ForwardAgent yes", "RemoteForward 4321 127.0.0.1:22", "SendEnv API_*"
    )
    for host in two_hosts.hosts:
        host.start_sshd("AcceptEnv *")
    ssh_agent = ["ssh-agent", "-D", "-a", str(agent_socket)]

    with subprocess.Popen(ssh_agent, stdout=subprocess.DEVNULL) as agent, ExitStack() as stack:
        stack.callback(agent.terminate)
        wait_until(agent_socket.exists, "ssh-agent")
        # A plain login shows that this configuration would give everything away.
        plain = laptop.run(["ssh", "host-a", "env; cat /proc/net/tcp"]).stdout
        assert all(text in plain for text in ("SSH_AUTH_SOCK", "secret-value", f":{4321:04X}"))

        run = stack.enter_context(live_run(two_hosts, ENDLESS))
        run.wait_for_round(missing=[])

        for host in two_hosts.hosts:
            for process in host.processes():
                assert not {"SSH_AUTH_SOCK", "API_TOKEN"} & process.environ().keys()
            assert f":{4321:04X}" not in host.run("cat /proc/net/tcp /proc/net/tcp6")
            assert ".env" not in {file.name for file in host.files()}

        # Each host has only its own keys, and only the attacker's host has the experiment.
        keys = {}
        for name, directory in temporary_directories(two_hosts).items():
            files = [path for path in directory.glob("comlad-*/**/*") if path.is_file()]
            texts = [file.read_text() for file in files]
            keys[name] = {text for text in texts if "PRIVATE KEY" in text}
            has_experiment = any("sign-flip" in text for text in texts)
            assert has_experiment == (name == "host-b")
        assert [len(own) for own in keys.values()] == [1, 3, 3]  # the CA's key is in no file
        assert len(set().union(*keys.values())) == 7
