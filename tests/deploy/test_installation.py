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

ROOT = Path(__file__).parents[2]
PAGE = read_page("docs/guides/multi-host.md")
WHEEL, INSTALL, _, BUILD, DOCKER_SERVER, DOCKER_DEVICE, *SERVICES = code_blocks(PAGE, "bash")
NAME = f"comlad-test-hosts-{os.getpid()}"
BUILD_OPTIONS = "--network host " + " ".join(
    f"--build-arg {name}"
    for name in ("PYTHON_IMAGE", "PIP_INDEX_URL", "PIP_EXTRA_INDEX_URL", "PIP_TRUSTED_HOST")
)
# A host with systemd, which installs packages without a network.
HOST_IMAGE = """
ARG PYTHON_IMAGE=python:3.12-slim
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

pytestmark = pytest.mark.timeout(900)


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """A copy of the files under version control."""
    return clone_working_tree(tmp_path / "clone")


@pytest.fixture
def host(tmp_path: Path) -> Path:
    """A directory with the guide's experiment, shortened, and the keys of its three hosts."""
    host = tmp_path / "host"
    run_script("comlad keys keys --devices 10 --group 0-6 --group 7-9", tmp_path)
    for name, keys in {"server": "server", "honest": "*0-6", "attackers": "*7-9"}.items():
        shutil.copytree(next(tmp_path.glob(f"keys/{keys}")), host / name)
    experiment = re.sub(r"rounds = \d+", "rounds = 20", files_in(PAGE)["experiment.toml"])
    (host / "experiment.toml").write_text(experiment)
    return host


@pytest.mark.long
def test_the_quickstart_installs_comlad_from_a_clone(clone: Path) -> None:
    (install,) = code_blocks(read_page("docs/tutorials/quickstart.md"), "bash")
    run = "comlad run examples/digits/digits.toml --engine inprocess --set rounds=3"

    output = run_script(f"export PIP_NO_COMPILE=0\n{install}command -v comlad\n{run}", clone)

    assert str(clone / ".venv/bin/comlad") in output
    assert summary_in(clone / "out/digits")["rounds"] == 3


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
        options = f"docker run --network {NAME} --network-alias {alias}.example.org"
        script = script.replace("docker run", options).replace(" 5757:", " 127.0.0.1::")
        return run_script(script.replace("comlad:local", "comlad:test"), host).strip()

    build = BUILD.replace("docker build", f"docker build {BUILD_OPTIONS}")
    build = build.replace("ssh host-a.example.org ", "").replace("comlad:local", "comlad:test")
    run_script(build, ROOT)
    attackers = DOCKER_DEVICE.replace("honest", "attackers")
    attackers = attackers.replace("comlad-device", "comlad-byzantine --attack sign-flip")

    started = start(DOCKER_SERVER, "server"), start(DOCKER_DEVICE, "a"), start(attackers, "b")

    assert run_script(f"docker wait {' '.join(started)}", host).split() == ["0", "0", "0"]
    summary = summary_in(host / "out")
    assert (summary["rounds"], summary["transport"]) == (20, "mtls")  # `host` sets the rounds
    assert list((host / "cache").iterdir())


def on_host(script: str) -> subprocess.CompletedProcess[str]:
    command = ["docker", "exec", NAME, "bash", "-euc", script]
    return subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.mark.docker
@pytest.mark.usefixtures("network")
def test_the_wheel_is_installed_and_runs_as_systemd_services(clone: Path, host: Path) -> None:
    run_script(f'scp() {{ cp "$1" {host}; }}\n{WHEEL}', clone)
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
    attackers = honest.replace("honest", "attackers").replace("-device@", "-byzantine@")
    attackers = attackers.replace(
        "> /etc/comlad/device.env",
        "> /etc/comlad/device.env; echo COMLAD_ATTACK=--attack sign-flip >> /etc/comlad/device.env",
    )

    for script in (f"{INSTALL}comlad --version", server, honest, attackers):
        done = on_host(script)
        assert done.returncode == 0, done.stderr
    wait_until(lambda: on_host("systemctl is-active comlad-server").returncode != 0, "the end")

    summary = on_host("cat /var/lib/comlad/run/summary.json")
    assert summary.returncode == 0, on_host("journalctl --unit 'comlad*'").stdout
    assert json.loads(summary.stdout)["rounds"] == 20  # `host` sets the rounds
    assert on_host("ls /var/cache/comlad-honest/*").returncode == 0
