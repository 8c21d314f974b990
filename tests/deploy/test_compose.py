"""The files of the Compose cluster; test_cluster_demo.py runs it."""

import os
import re
import shlex
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml
from support.example_copies import run_script
from support.expected_errors import raises
from support.notices import codes

from comlad_deploy.compose import AttackerServices, compose_file, write_compose

DEPLOY = Path(__file__).parent.parent.parent / "deploy"
COMPOSE = DEPLOY / "compose"
EXPERIMENT = "${EXPERIMENT_ROOT:-.}:/experiment:ro"


def read_compose(count: int, own_data: bool = False) -> dict[str, Any]:
    compose: dict[str, Any] = yaml.safe_load(compose_file(count, own_data))
    return compose


def test_compose_yaml_is_the_file_for_ten_devices() -> None:
    assert (COMPOSE / "compose.yaml").read_text("utf-8") == compose_file(10)


def test_the_hospitals_have_the_file_for_five_devices_with_data() -> None:
    written = (COMPOSE / "hospitals" / "compose.yaml").read_text("utf-8")

    assert written == compose_file(5, own_data=True)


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


def test_gives_each_device_a_volume_for_its_state() -> None:
    services = read_compose(2)["services"]

    states = [
        (name, volume)
        for name, service in services.items()
        for volume in service["volumes"]
        if volume.startswith("state-")
    ]

    assert states == [("device-0", "state-0:/state"), ("device-1", "state-1:/state")]


def test_mounts_only_a_containers_own_key() -> None:
    services = read_compose(3)["services"]

    keys = {
        name: [volume for volume in service["volumes"] if volume.startswith("key-")]
        for name, service in services.items()
    }

    for device in range(3):
        assert keys[f"device-{device}"] == [f"key-{device}:/keys:ro"]
    assert keys["server"] == ["key-server:/keys:ro", "key-watcher:/watcher:ro"]
    assert keys["report"] == []
    assert "key-authority:/keys" in keys["setup"]


def test_mounts_only_a_containers_own_data() -> None:
    services = read_compose(3, own_data=True)["services"]

    data = {
        name: [volume for volume in service["volumes"] if volume.startswith("data-")]
        for name, service in services.items()
    }

    for owner in ("server", "device-0", "device-1", "device-2"):
        assert data.pop(owner) == [f"data-{owner}:/data/{owner}:ro"]
    # Containers that see all the data have no network access.
    assert {name for name, volumes in data.items() if volumes} == {"setup", "report"}
    assert services["setup"]["network_mode"] == services["report"]["network_mode"] == "none"


def test_mounts_the_files_beside_the_experiment_where_they_are_needed() -> None:
    services = read_compose(2)["services"]

    mounting = [name for name, service in services.items() if EXPERIMENT in service["volumes"]]

    assert mounting == ["setup", "server", "report", "device-0", "device-1"]
    for name in mounting[1:]:
        assert "experiment-copy:/copies/experiment:ro" in services[name]["volumes"]


def test_mounts_no_other_files_whose_permissions_depend_on_the_umask() -> None:
    services = read_compose(2, own_data=True)["services"].values()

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


@pytest.mark.parametrize("own_data", [False, True])
def test_declares_every_mounted_volume(own_data: bool) -> None:
    compose = read_compose(3, own_data)

    mounted = {
        volume.partition(":")[0]
        for service in compose["services"].values()
        for volume in service["volumes"]
        if volume[0] not in "./$"
    }

    assert mounted == set(compose["volumes"])


def test_limits_memory_and_rights_of_every_container() -> None:
    for name, service in read_compose(2, own_data=True)["services"].items():
        assert re.search(r"\d+m\}?$", service["mem_limit"]), name
        assert service["read_only"] is True, name
        assert service["cap_drop"] == ["ALL"], name
        assert service["security_opt"] == ["no-new-privileges:true"], name
        # Containers that need root to change file ownership have no network access.
        if service.get("user") == "0:0":
            assert service["network_mode"] == "none", name


@pytest.mark.parametrize(("directory", "default"), [(".", {"COMLAD_SOURCE"}), ("hospitals", set())])
def test_env_file_sets_every_variable_of_compose_yaml(directory: str, default: set[str]) -> None:
    text = (COMPOSE / directory / "compose.yaml").read_text("utf-8")
    asked = set(re.findall(r"\$\{(\w+)", text))
    lines = (COMPOSE / directory / ".env").read_text("utf-8").splitlines()
    given = {line.partition("=")[0] for line in lines if line and not line.startswith("#")}

    assert given - asked == {"COMPOSE_PROJECT_NAME"}
    assert asked - given == {"EXPERIMENT_ROOT", *default}


@pytest.mark.parametrize("own_data", [False, True])
def test_only_setup_gets_the_experiments_variables_and_none_has_a_default(own_data: bool) -> None:
    services = read_compose(2, own_data)["services"]
    variables = services.pop("setup")["environment"]
    directory = COMPOSE / "hospitals" if own_data else COMPOSE
    del variables["DATA"]
    variables.pop("SPLIT", None)

    assert set(variables.values()) == {None}
    for name in variables:
        assert f"\n#{name}=" in (directory / ".env").read_text("utf-8")
        assert not any(name in service.get("environment", {}) for service in services.values())


def test_the_demo_checks_the_variables_that_setup_gets() -> None:
    lists = re.findall(r"--env=\{(.*)\}", (COMPOSE / "demo.sh").read_text("utf-8"))
    services = yaml.safe_load(compose_file(1, True, AttackerServices([])))["services"]

    assert set(",".join(lists).split(",")) >= set(services["setup"]["environment"])


def test_only_attackers_use_the_image_of_a_filter() -> None:
    services = yaml.safe_load(compose_file(3, attackers=AttackerServices([1], "mine")))["services"]

    users = [name for name, service in services.items() if service["image"] == "mine"]

    assert users == ["device-1"]
    assert services["device-1"]["restart"] == "no"


@pytest.mark.parametrize("count", [0, 1001])
def test_refuses_an_invalid_number_of_devices(count: int) -> None:
    with raises("invalid-value", "--devices"):
        compose_file(count)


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


def test_demo_warns_about_unknown_variables() -> None:
    guide = (DEPLOY.parent / "docs/guides/docker-compose.md").read_text("utf-8")
    rows = re.findall(r"^\| (`[A-Z].*?) \|", guide, re.MULTILINE)
    documented = re.findall(r"`([A-Z_]+)`", " ".join(rows))
    known = [f"{name}=1" for name in (*documented, "PYTHON_IMAGE", "PIP_INDEX_URL", "SPLIT")]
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
    write_compose(2, False, file)
    write_compose(2, False, file)
    assert not caplog.messages

    file.write_text("# edited")
    write_compose(2, False, file)

    assert codes(caplog) == ["file-replaced"]
    assert str(file) in caplog.text
    assert file.read_text("utf-8") == compose_file(2)
