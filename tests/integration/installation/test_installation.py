"""The guides' installation commands: with pip, in Docker containers, and as systemd services."""

import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.clones import clone_working_tree
from support.cluster import summary_in, wait_until
from support.document_text import code_blocks, files_in, read_page
from support.example_copies import run_script
from support.paths import ROOT

PAGE, _, _ = read_page("docs/guides/multi-host.md").partition("\n## Manage keys and certificates\n")
WHEEL, INSTALL = code_blocks(PAGE, "bash")
_, _, DOCKER_AND_SYSTEMD = read_page("docs/guides/schedulers.md").partition("\n## Docker\n")
BUILD, DOCKER_SERVER, DOCKER_DEVICE, *SERVICES = code_blocks(DOCKER_AND_SYSTEMD, "bash")
INVITE = "".join(re.findall(r"(?m)^comlad keys .* --invite .*5757\n", PAGE))
NAME = f"comlad-test-hosts-{os.getpid()}"
BUILD_OPTIONS = "--network host " + " ".join(
    f"--build-arg {name}"
    for name in ("PYTHON_IMAGE", "PIP_INDEX_URL", "PIP_EXTRA_INDEX_URL", "PIP_TRUSTED_HOST")
)
# A host with systemd, which installs packages without a network.
HOST_IMAGE = """
ARG PYTHON_IMAGE=python:3.15-slim
FROM ${PYTHON_IMAGE}
ARG PIP_INDEX_URL PIP_EXTRA_INDEX_URL PIP_TRUSTED_HOST
RUN apt-get update && apt-get install --yes --no-install-recommends systemd
COPY . /root
WORKDIR /root
RUN python3 -m pip download --quiet --dest /wheels "$(ls comlad-*.whl)[lab]"
ENV container=docker PIP_NO_INDEX=1 PIP_FIND_LINKS=/wheels PIP_NO_COMPILE=0
"""
BOOT = "umount -R /sys/fs/cgroup && mount -t cgroup2 none /sys/fs/cgroup && mount --make-rshared /"
BOOT += " && exec /lib/systemd/systemd"


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """A copy of the files under version control."""
    return clone_working_tree(tmp_path / "clone")


@pytest.fixture
def host(tmp_path: Path) -> Path:
    """A directory with the guide's experiment, shortened, the server's keys and the invitations."""
    host = tmp_path / "host"
    host.mkdir()
    run_script(f"{INVITE}mv keys/*.invitation .", host)
    experiment = re.sub(r"rounds = \d+", "rounds = 20", files_in(PAGE)["experiment.toml"])
    (host / "experiment.toml").write_text(experiment)
    return host


@pytest.mark.long
def test_the_quickstart_installs_comlad_from_a_clone(clone: Path) -> None:
    (install,) = code_blocks(read_page("docs/quickstart.md"), "bash")
    run = "comlad run examples/digits/digits.toml --engine inprocess --set rounds=3"

    output = run_script(f"export PIP_NO_COMPILE=0\n{install}command -v comlad\n{run}", clone)

    assert str(clone / ".venv/bin/comlad") in output
    assert summary_in(clone / "out/com-lad")["rounds"] == 3


@pytest.fixture
def network(tmp_path: Path) -> Iterator[None]:
    """A Docker network without access to other hosts; its containers are removed with it."""
    run_script(f"docker network create --internal {NAME}", tmp_path)
    yield
    containers = f"docker ps --all --quiet --filter network={NAME}"
    run_script(f"{containers} | xargs -r docker rm --force; docker network rm {NAME}", tmp_path)


@pytest.mark.docker
@pytest.mark.usefixtures("network")
def test_the_server_and_the_devices_run_in_containers(host: Path) -> None:
    def start(script: str, alias: str) -> str:
        """Start a container; each guest has a directory of its own."""
        directory = host if alias == "server" else host / alias
        options = f"docker run --network {NAME} --network-alias {alias}.example.org"
        script = script.replace("docker run", options).replace(" 5757:", " 127.0.0.1::")
        return run_script(script.replace("comlad:local", "comlad:test"), directory).strip()

    def wait(*containers: str) -> list[str]:
        return run_script(f"docker wait {' '.join(containers)}", host).split()

    build = BUILD.replace("docker build", f"docker build {BUILD_OPTIONS}")
    build = build.replace("image.tar", str(host / "image.tar"))
    run_script(build.replace("comlad:local", "comlad:test"), ROOT)
    run_script("docker load --input image.tar && rm image.tar", host)
    run_script("for guest in a b copy; do mkdir $guest; cp *.invitation $guest; done", host)
    attackers = DOCKER_DEVICE.replace("0-6", "7-9")
    attackers = attackers.replace("comlad-device", "comlad-byzantine --attack sign-flip")

    first = start(DOCKER_SERVER, "server"), start(DOCKER_DEVICE, "a"), start(attackers, "b")

    assert wait(*first) == ["0", "0", "0"]
    summary = summary_in(host / "out")
    assert (summary["rounds"], summary["transport"]) == (20, "mtls")  # `host` sets the rounds
    assert list((host / "a/cache").iterdir())

    # In a new run with new containers, a copy is refused even though it connects first.
    run_script(f"docker rm {' '.join(first)} && mv out first", host)
    server = start(DOCKER_SERVER, "server")
    copy = start(DOCKER_DEVICE.replace("on-failure:20", "no"), "copy")
    assert wait(copy) == ["1"]
    assert "accepted by a different machine" in run_script(f"docker logs {copy} 2>&1", host)
    assert wait(server, start(DOCKER_DEVICE, "a"), start(attackers, "b")) == ["0", "0", "0"]


def on_host(script: str) -> subprocess.CompletedProcess[str]:
    command = ["docker", "exec", NAME, "bash", "-euc", script]
    return subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.mark.docker
@pytest.mark.usefixtures("network")
def test_the_wheel_is_installed_and_runs_as_systemd_services(clone: Path, host: Path) -> None:
    run_script(f"{WHEEL}cp dist/*.whl {host}", clone)
    run_script("comlad keys keys --revoke 7 --devices 10 --group 7-9", host)
    shutil.copytree(ROOT / "deploy/systemd", host, dirs_exist_ok=True)
    (host / "Dockerfile").write_text(HOST_IMAGE)
    run_script(
        f"""docker build {BUILD_OPTIONS} --tag comlad:test-host .
        docker run --detach --name {NAME} --network {NAME} --network-alias server.example.org \
          --cap-add SYS_ADMIN --cap-add SYS_PTRACE --security-opt apparmor=unconfined \
          --security-opt seccomp=unconfined --cgroupns private --tmpfs /run \
          comlad:test-host sh -c '{BOOT}'""",
        host,
    )
    wait_until(lambda: on_host("systemctl is-active multi-user.target").returncode == 0, "systemd")
    server, honest = SERVICES
    # The attackers have a key directory instead of an invitation.
    attackers = """
        cp -r keys/devices-7-9 /etc/comlad/attackers
        echo COMLAD_SERVER=server.example.org:5757 > /etc/comlad/device.env
        echo COMLAD_ATTACK=--attack sign-flip >> /etc/comlad/device.env
        cp comlad-byzantine@.service /etc/systemd/system/ && systemctl daemon-reload
        systemctl enable --now comlad-byzantine@attackers
    """

    for script in (f"{INSTALL}comlad --version", server, honest, attackers):
        done = on_host(script)
        assert done.returncode == 0, done.stderr
    assert rounds_of_the_service() == 20  # `host` sets the rounds
    assert on_host("ls /var/cache/comlad-honest/*").returncode == 0

    # The next run starts after a restart of both sides, and the guest is still the only one.
    on_host("systemctl stop comlad-device@honest && mv /var/lib/comlad/run /root/first")
    on_host("systemctl start comlad-server")
    copy = on_host("/opt/comlad/bin/comlad-device --invitation devices-0-6.invitation")
    assert "accepted by a different machine" in copy.stderr
    on_host("systemctl start comlad-device@honest")
    assert rounds_of_the_service() == 20


def rounds_of_the_service() -> int:
    """Wait until the server's service has ended, and return the rounds in its summary."""
    wait_until(lambda: on_host("systemctl is-active comlad-server").returncode != 0, "the end")
    summary = on_host("cat /var/lib/comlad/run/summary.json")
    assert summary.returncode == 0, on_host("journalctl --unit 'comlad*'").stdout
    return int(json.loads(summary.stdout)["rounds"])
