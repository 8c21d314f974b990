"""The files of the Compose cluster; test_cluster_demo.py runs it."""

import os
import re
import shlex
import subprocess
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import yaml
from support.example_copies import run_script
from support.expected_errors import raises
from support.notices import codes
from support.paths import ROOT
from support.systems import needs_posix

from comlad_deploy.compose_file import AttackerServices, compose_file, write_compose
from comlad_deploy.launch import DeviceLaunch

DEPLOY = ROOT / "deploy"
COMPOSE = DEPLOY / "compose"
EXPERIMENT = "${EXPERIMENT_ROOT:-.}:/experiment:ro"


def read_compose(count: int) -> dict[str, Any]:
    compose: dict[str, Any] = yaml.load(compose_file(count), yaml.CSafeLoader)
    return compose


def test_compose_yaml_is_the_file_for_ten_devices() -> None:
    assert (COMPOSE / "compose.yaml").read_text("utf-8") == compose_file(10)


@pytest.mark.parametrize("count", [1, 3, 25])
def test_has_a_service_for_each_device(count: int) -> None:
    services = read_compose(count)["services"]

    assert list(services) == [
        *("setup", "server", "report", "prometheus", "grafana"),
        *(f"device-{i}" for i in range(count)),
    ]
    assert services["setup"]["command"] == ["cluster", "setup", str(count)]


def test_only_this_host_can_open_the_dashboard() -> None:
    compose = read_compose(2)
    server = compose["services"]["server"]
    device = compose["services"]["device-0"]

    host, _, port = server["environment"]["DASHBOARD"].partition(":")

    assert server["ports"] == [f"127.0.0.1:${{DASHBOARD_PORT:-8080}}:{port}"]
    (network,) = [name for name, of in server["networks"].items() if of == {"aliases": [host]}]
    assert "networks" not in device  # only the default one
    # Docker publishes the ports of an address in this network.
    assert network == min(server["networks"]) != "default"


EXTERNAL = DeviceLaunch((1,), None, ("attack", "$HOME"), variables={"COMLAD_DEVICE": "1"})
ATTACKERS = {
    "unchecked": None,
    "built-in": AttackerServices([1]),
    "filter": AttackerServices([1], "mine", is_untrusted=True),
    "external": AttackerServices([1], "mine", {1: EXTERNAL}, "/attack", is_untrusted=True),
}
DEVICES = ["device-0", "device-1", "device-2"]


@cache
def services_of(attackers: str) -> dict[str, Any]:
    """The services for three devices, of which device 1 may be an attacker."""
    text = compose_file(3, ATTACKERS[attackers])
    return dict(yaml.load(text, yaml.CSafeLoader)["services"])


def setting(services: dict[str, Any], key: str) -> dict[str, Any]:
    """The value of a key in each service that has it."""
    return {name: service[key] for name, service in services.items() if key in service}


@pytest.mark.parametrize("attackers", ATTACKERS)
class TestIsolation:
    def test_a_container_mounts_only_its_own_files(self, attackers: str) -> None:
        shared = {EXPERIMENT, "experiment-copy:/copies/experiment:ro", "plan:/plan:ro"}
        expected = {
            "setup": {
                EXPERIMENT,
                "plan:/plan",
                "comparison:/comparison",
                "results:/results",
                "experiment-copy:/copies/experiment",
                "prometheus-settings:/copies/prometheus",
                "grafana-settings:/copies/grafana",
                "key-authority:/keys",
                "key-server:/keys/server",
                "key-watcher:/keys/watcher",
            },
            "server": {
                *shared,
                "results:/results",
                "comparison:/comparison:ro",
                "key-server:/keys:ro",
                "key-watcher:/watcher:ro",
            },
            "report": {
                *shared,
                "results:/results:ro",
                "comparison:/comparison",
                "${OUT:-./out}:/out",
            },
            "prometheus": {"prometheus-settings:/etc/prometheus:ro", "prometheus:/prometheus"},
            "grafana": {
                "grafana-settings:/etc/grafana/provisioning:ro",
                "grafana:/var/lib/grafana",
            },
        }
        for device, name in enumerate(DEVICES):
            expected[name] = {*shared, f"key-{device}:/keys:ro", f"state-{device}:/state"}
            expected["setup"].add(f"key-{device}:/keys/{name}")

        mounts = setting(services_of(attackers), "volumes")

        assert {name: set(volumes) for name, volumes in mounts.items()} == expected

    def test_devices_cannot_reach_the_monitoring(self, attackers: str) -> None:
        services = services_of(attackers)

        # The other services are only in the default network.
        assert setting(services, "networks") == {
            "server": {
                "browser": {"aliases": ["dashboard"]},
                "default": None,
                "metrics": {"aliases": ["metrics"]},
            },
            "prometheus": ["metrics"],
            "grafana": ["metrics"],
        }
        assert services["server"]["environment"]["METRICS"] == "metrics:9464"
        assert services["server"]["environment"]["DASHBOARD"] == "dashboard:8080"
        assert setting(services, "ports") == {
            "server": ["127.0.0.1:${DASHBOARD_PORT:-8080}:8080"],
            "prometheus": ["127.0.0.1:9090:9090"],
            "grafana": ["127.0.0.1:3000:3000"],
        }

    def test_only_offline_containers_have_privileges(self, attackers: str) -> None:
        services = services_of(attackers)
        users = {"setup": "0:0", "report": "0:0"}
        if attackers in ("filter", "external"):  # a foreign image may default to root
            users["device-1"] = "10001:10001"

        assert setting(services, "user") == users
        assert setting(services, "network_mode") == {"setup": "none", "report": "none"}
        assert setting(services, "cap_add") == {
            "setup": ["CHOWN", "DAC_OVERRIDE", "FOWNER"],
            "report": ["SETUID", "SETGID"],
        }

    def test_only_a_foreign_attacker_has_a_default_memory_limit(self, attackers: str) -> None:
        limits = setting(services_of(attackers), "mem_limit")
        attacker_limit = "1024m" if attackers in ("filter", "external") else "0"

        assert limits["device-0"] == "${DEVICE_MEMORY:-0}"
        assert limits["device-1"] == f"${{DEVICE_MEMORY:-{attacker_limit}}}"
        assert limits["setup"] == limits["server"] == limits["report"] == "${SERVER_MEMORY:-0}"

    def test_every_container_is_confined(self, attackers: str) -> None:
        escapes = {"privileged", "pid", "ipc", "userns_mode", "devices", "volumes_from"}

        for name, service in services_of(attackers).items():
            assert service["read_only"] is True, name
            assert service["tmpfs"] == ["/tmp"], name
            assert service["cap_drop"] == ["ALL"], name
            assert service["security_opt"] == ["no-new-privileges:true"], name
            assert escapes.isdisjoint(service), name

    def test_an_honest_device_restarts_with_its_state(self, attackers: str) -> None:
        services = services_of(attackers)

        for name in ("device-0", "device-2"):
            device = services[name]
            assert device["image"] == services["server"]["image"]
            assert device["entrypoint"] == ["sh", f"/plan/{name}.sh"]
            assert device["depends_on"] == {
                "setup": {"condition": "service_completed_successfully"}
            }
            assert device["restart"].startswith("on-failure")


def test_the_image_runs_as_the_owner_of_the_keys() -> None:
    users = re.findall(r"(?m)^USER (.*)", (DEPLOY / "docker/Dockerfile").read_text("utf-8"))

    assert users[-1] == "10001:10001"


def test_grafana_has_no_login_with_its_default_password() -> None:
    variables = services_of("unchecked")["grafana"]["environment"]

    assert variables["GF_AUTH_BASIC_ENABLED"] == "false"
    assert variables["GF_AUTH_DISABLE_LOGIN_FORM"] == "true"


def test_an_external_attacker_gets_its_id_and_its_literal_command() -> None:
    attacker = services_of("external")["device-1"]

    assert attacker["environment"] == {"COMLAD_DEVICE": "1", "HOME": "/tmp"}
    assert attacker["entrypoint"] == ["attack", "$$HOME"]  # not a variable of the host
    assert attacker["working_dir"] == "/attack"
    assert attacker["depends_on"] == {"listening": {"condition": "service_completed_successfully"}}


def test_mounts_no_other_files_whose_permissions_depend_on_the_umask() -> None:
    services = read_compose(2)["services"].values()

    mounted = {
        volume for service in services for volume in service["volumes"] if volume[0] in "./$"
    }

    assert mounted == {EXPERIMENT, "${OUT:-./out}:/out"}


def test_a_clone_with_autocrlf_has_the_same_scripts(tmp_path: Path) -> None:
    git = f"git -C {shlex.quote(str(DEPLOY))} -c core.autocrlf=true"
    names = "docker/bin/* compose/demo.sh compose/.env slurm/site.sh"

    run_script(
        f"set -f; {git} ls-files {names} | {git} checkout-index --stdin --prefix=$PWD/", tmp_path
    )

    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert files
    assert [path.name for path in files if b"\r" in path.read_bytes()] == []


def test_declares_every_mounted_volume() -> None:
    compose = read_compose(3)

    mounted = {
        volume.partition(":")[0]
        for service in compose["services"].values()
        for volume in service["volumes"]
        if volume[0] not in "./$"
    }

    assert mounted == set(compose["volumes"])


def test_env_file_sets_every_variable_of_compose_yaml() -> None:
    text = (COMPOSE / "compose.yaml").read_text("utf-8")
    asked = set(re.findall(r"\$\{(\w+)", text))
    lines = (COMPOSE / ".env").read_text("utf-8").splitlines()
    given = {line.partition("=")[0] for line in lines if line and not line.startswith("#")}

    assert given - asked == {"COMPOSE_PROJECT_NAME"}
    assert asked - given == {"EXPERIMENT_ROOT", "COMLAD_SOURCE"}


def test_only_setup_gets_the_experiments_variables_and_none_has_a_default() -> None:
    services = read_compose(2)["services"]
    variables = services.pop("setup")["environment"]

    assert set(variables.values()) == {None}
    del variables["DATA"]  # it must reach setup, which refuses it
    for name in variables:
        assert f"\n#{name}=" in (COMPOSE / ".env").read_text("utf-8")
        assert not any(name in service.get("environment", {}) for service in services.values())


def test_the_demo_checks_the_variables_that_setup_gets() -> None:
    lists = re.findall(r"--env=\{(.*)\}", (COMPOSE / "demo.sh").read_text("utf-8"))
    services = yaml.safe_load(compose_file(1, AttackerServices([])))["services"]

    assert set(",".join(lists).split(",")) >= set(services["setup"]["environment"])


def test_only_attackers_use_the_image_of_a_filter() -> None:
    services = yaml.safe_load(compose_file(3, attackers=AttackerServices([1], "mine")))["services"]

    users = [name for name, service in services.items() if service["image"] == "mine"]

    assert users == ["device-1"]
    assert services["device-1"]["restart"] == "no"


@pytest.mark.parametrize("count", [0, 1001])  # the limit is 1,000 devices
def test_refuses_an_invalid_number_of_devices(count: int) -> None:
    with raises("invalid-value", "--devices"):
        compose_file(count)


@pytest.mark.parametrize("prefix", ["", "#9 12.3 "], ids=["classic builder", "BuildKit"])
@needs_posix("demo.sh is a shell script")
def test_demo_shows_the_progress_and_the_error_of_a_build(tmp_path: Path, prefix: str) -> None:
    docker = tmp_path / "docker"
    docker.write_text(f"""#!/bin/sh
        case "$*" in *build*)
            echo 'RUN echo "==> a cached step"'
            echo '{prefix}==> installing'
            echo '{prefix}Downloading numpy-2.0-cp312-linux.whl (16.9 MB)'
            echo '{prefix}no space left'
            exit 1
        esac
    """)
    docker.chmod(0o755)
    variables = {**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}"}

    done = subprocess.run(
        [COMPOSE / "demo.sh"], env=variables, capture_output=True, text=True, check=False
    )

    assert done.stdout.splitlines()[1:] == ["  installing", "    downloading numpy (16.9 MB)"]
    assert "no space left" in done.stderr
    assert done.returncode == 1


@needs_posix("demo.sh is a shell script")
def test_demo_names_a_missing_experiment_file(tmp_path: Path) -> None:
    done = subprocess.run(
        [COMPOSE / "demo.sh"],
        cwd=tmp_path,
        env={**os.environ, "EXPERIMENT": "typo.toml"},
        capture_output=True,
        text=True,
        check=False,
    )

    assert done.returncode == 1
    assert f"{tmp_path}/typo.toml does not exist" in done.stderr


@needs_posix("demo.sh is a shell script")
def test_demo_warns_about_unknown_variables() -> None:
    guide = (DEPLOY.parent / "docs/guides/docker-compose.md").read_text("utf-8")
    rows = re.findall(r"^\| (`[A-Z].*?) \|", guide, re.MULTILINE)
    documented = re.findall(r"`([A-Z_]+)`", " ".join(rows))
    known = [f"{name}=1" for name in (*documented, "PYTHON_IMAGE", "PIP_INDEX_URL")]
    words = ["ATTACK_PARAMETERS=z=1 factor=2", "ATACK=alie", "devices=4", "EXPERIMENT=none.toml"]

    done = subprocess.run(
        ["make", "-C", DEPLOY.parent, "cluster-demo", *known, *words],
        env={**os.environ, "MAKEFLAGS": ""},
        capture_output=True,
        text=True,
        check=False,
    )

    assert "LIMIT" in documented
    assert sorted(re.findall(r"unknown variable (\w+)", done.stderr)) == ["ATACK", "devices"]


@needs_posix("demo.sh is a shell script")
def test_demo_reports_a_missing_docker_engine_in_one_line(tmp_path: Path) -> None:
    socket = f"unix://{tmp_path}/none.sock"
    settings = {"DOCKER_HOST": socket, "OUT": str(tmp_path), "MAKEFLAGS": ""}

    done = subprocess.run(
        [COMPOSE / "demo.sh"],
        env={**os.environ, **settings},
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )

    (line,) = done.stderr.splitlines()
    assert done.returncode == 1
    assert re.match("cluster-demo: (cannot connect to Docker|docker is not inst)", line)


def test_warns_only_if_a_file_changes(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    file = tmp_path / "compose.yaml"
    write_compose(2, file)
    write_compose(2, file)
    assert not caplog.messages

    file.write_text("# edited")
    write_compose(2, file)

    assert codes(caplog) == ["file-replaced"]
    assert str(file) in caplog.text
    assert file.read_text("utf-8") == compose_file(2)
