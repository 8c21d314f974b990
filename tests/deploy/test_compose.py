"""The files of the Compose cluster; test_cluster_demo.py runs it."""

import json
import os
import re
import shlex
import stat
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml
from example_copies import run_script
from expected_errors import raises

from comlad_deploy.compose import compose_file, write_compose

DEPLOY = Path(__file__).parent.parent.parent / "deploy"
COMPOSE = DEPLOY / "compose"
SCRIPTS = DEPLOY / "docker" / "bin"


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
        *("keys", "server", "report", "prometheus", "grafana"),
        *(f"device-{i}" for i in range(count)),
    ]
    assert services["keys"]["command"] == ["cluster-keys", str(count)]
    assert services["server"]["command"] == ["cluster-server", str(count)]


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
    assert "key-authority:/keys" in keys["keys"]


def test_mounts_only_a_containers_own_data() -> None:
    services = read_compose(3, own_data=True)["services"]

    data = {
        name: [volume for volume in service["volumes"] if volume.startswith("data-")]
        for name, service in services.items()
    }

    for owner in ("server", "device-0", "device-1", "device-2"):
        assert data.pop(owner) == [f"data-{owner}:/data/{owner}:ro"]
    # Containers that see all the data have no network access.
    assert {name for name, volumes in data.items() if volumes} == {"data", "report"}
    assert services["data"]["network_mode"] == services["report"]["network_mode"] == "none"


def test_mounts_the_files_beside_the_experiment_where_they_are_needed() -> None:
    services = read_compose(2)["services"]

    mounting = [
        name for name, service in services.items() if ".:/experiment:ro" in service["volumes"]
    ]

    assert mounting == ["keys", "server", "report", "device-0", "device-1"]
    for name in mounting[1:]:
        assert "experiment-copy:/copies/experiment:ro" in services[name]["volumes"]


def test_mounts_no_other_files_whose_permissions_depend_on_the_umask() -> None:
    services = read_compose(2, own_data=True)["services"].values()

    mounted = {
        volume for service in services for volume in service["volumes"] if volume[0] in "./$"
    }

    assert mounted == {".:/experiment:ro", "${OUT:-./out}:/out"}


NEEDED = ["data/a.csv", "experiment.toml", "lib/model.py", "train.py"]
UNNAMED = ["hospital-0/samples.csv", "keys/ca.key", "notes.txt"]


@pytest.mark.parametrize(
    ("umask", "change", "copied"),
    [
        ("022", "true", []),
        ("022", "chmod 600 notes.txt", []),
        ("027", "true", NEEDED),
        ("077", "true", NEEDED),
        ("022", "chmod 750 .", NEEDED),
        ("022", "chmod 640 train.py; chmod 700 keys hospital-0", [*NEEDED, "notes.txt"]),
        ("022", f"chmod 600 experiment.toml {' '.join(UNNAMED)}", NEEDED),
    ],
)
def test_shares_only_the_private_files_that_the_experiment_needs(
    tmp_path: Path, umask: str, change: str, copied: list[str]
) -> None:
    program = shlex.join([sys.executable, str(SCRIPTS / "cluster-files")])
    script = f"""
        mkdir -p copies/experiment; touch copies/experiment/outdated.py
        umask {umask}; mkdir experiment; cd experiment; mkdir data lib hospital-0 keys out
        touch {" ".join(NEEDED + UNNAMED)} .env out/model.npy
        echo 'problem = {{ data = "./data", label = "" }}' > experiment.toml
        {change}
        {program} . {shlex.quote(str(DEPLOY / "metrics"))} ../copies
    """

    run_script(script, tmp_path)

    copy = tmp_path / "copies" / "experiment"
    files = {path for path in copy.rglob("*") if path.is_file()}
    assert files == {copy / name for name in copied}
    assert all(path.stat().st_mode & stat.S_IROTH for path in copy.rglob("*"))
    assert (tmp_path / "copies/prometheus/prometheus.yml").exists()
    assert (tmp_path / "copies/grafana/dashboards/comlad.json").exists()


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
    assert asked - given == default


@pytest.mark.parametrize("count", [0, 1001])
def test_refuses_an_invalid_number_of_devices(count: int) -> None:
    with raises("invalid-value", "--devices"):
        compose_file(count)


@pytest.fixture
def programs(tmp_path: Path) -> Path:
    """A directory with programs that print their arguments."""
    for name in ("comlad-device", "comlad-byzantine"):
        program = tmp_path / name
        program.write_text('#!/bin/sh\nprintf "%s\\n" "$(basename "$0")" "$@"\n')
        program.chmod(0o755)
    return tmp_path


def device_command(device: str, byzantine: str, programs: Path, experiment: str) -> list[str]:
    """The command that cluster-device starts for one of ten devices."""
    (programs / "experiment.toml").write_text(experiment)
    script = (SCRIPTS / "cluster-device").read_text("utf-8").replace("$experiment/", "")
    settings = {
        "BYZANTINE": byzantine,
        "ATTACK": "sign-flip",
        "ATTACK_PARAMETERS": "factor=-2.0 other=1",
        "PATH": f"{programs}:{Path(sys.executable).parent}:{os.environ['PATH']}",
    }
    command = ["sh", "-c", script, "", device, "10"]
    return subprocess.check_output(command, cwd=programs, env=settings, text=True).splitlines()


@pytest.mark.parametrize("byzantine", ["", "3"])
def test_passes_on_the_words_of_a_training_script(byzantine: str, programs: Path) -> None:
    script = ["python", "my train.py", "--name=it's $HOME *", ""]

    words = device_command("3", byzantine, programs, f"devices.command = {json.dumps(script)}")

    assert words[words.index("--") + 1 :] == ["cluster-script", "/experiment", *script]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("device", "byzantine", "program"),
    [
        ("8", "8,9", "comlad-byzantine"),
        ("9", "8,9", "comlad-byzantine"),
        ("7", "8,9", "comlad-device"),
        ("1", "8,19,10", "comlad-device"),
        ("0", "", "comlad-device"),
    ],
)
def test_starts_byzantine_devices_with_the_attack(
    device: str, byzantine: str, program: str, programs: Path
) -> None:
    called, *words = device_command(device, byzantine, programs, "rounds = 1")

    attack = ["--set", "factor=-2.0", "--set", "other=1", "--attack", "sign-flip"]
    experiment = ["--experiment", "experiment.toml", "--set", "devices.count=10"]
    assert called == program
    assert words[:4] == ["--server", "server:5757", "--device", device]
    assert words[words.index("--code") + 1] == "/experiment"
    if program == "comlad-byzantine":
        assert words[-12:] == [*attack, *experiment, "--set", f"devices.byzantine=[{byzantine}]"]
    else:
        assert "--attack" not in words


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("summary", "status"),
    [
        ({"stopped": "any reason", "loss": {"final": None}}, 0),
        ({"loss": {"final": 1.0}}, 0),  # no round took a step
        ({"stopped": "diverged? no", "loss": {"final": 1.0}}, 1),
        ({"stopped": "any reason"}, 1),  # the server has no test data
    ],
)
def test_a_failed_server_is_restarted_only_if_it_can_resume(
    summary: dict[str, Any], status: int, programs: Path
) -> None:
    server = programs / "comlad-server"
    server.write_text(f"#!/bin/sh\necho '{json.dumps(summary)}' >summary.json; exit 1\n")
    server.chmod(0o755)
    script = (SCRIPTS / "cluster-server").read_text("utf-8").replace("/results", ".")
    path = f"{programs}:{Path(sys.executable).parent}:{os.environ['PATH']}"
    settings = {"BYZANTINE": "", "ROUNDS": "1", "TABLE": "5", "PATH": path}

    done = subprocess.run(["sh", "-c", script, "", "1"], cwd=programs, env=settings, check=False)

    assert done.returncode == status
    assert (programs / "failed").exists() == (status == 0)


def test_server_names_the_replacement_of_the_variable_page(tmp_path: Path) -> None:
    script = (SCRIPTS / "cluster-server").read_text("utf-8").replace("/results", ".")

    done = subprocess.run(
        ["sh", "-c", script, "", "1"],
        cwd=tmp_path,
        env={"PAGE": "page:8080", "PATH": os.environ["PATH"]},
        capture_output=True,
        text=True,
        check=False,
    )

    assert done.returncode == 2
    assert "PAGE was renamed; set DASHBOARD instead" in done.stderr
    assert (tmp_path / "refused").exists()


def test_demo_names_the_replacement_of_the_variable_page_port(tmp_path: Path) -> None:
    no_docker = {"DOCKER_HOST": f"unix://{tmp_path}/none.sock", "OUT": str(tmp_path)}

    done = subprocess.run(
        [COMPOSE / "demo.sh"],
        env={**os.environ, **no_docker, "PAGE_PORT": "8081"},
        capture_output=True,
        text=True,
        check=False,
    )

    assert done.returncode == 1
    assert "PAGE_PORT was renamed; set DASHBOARD_PORT instead" in done.stderr


def test_demo_refuses_other_data() -> None:
    done = subprocess.run(
        [COMPOSE / "demo.sh"],
        env={**os.environ, "DATA": "mine"},
        capture_output=True,
        text=True,
        check=False,
    )

    assert done.returncode == 1
    assert "'mine'" in done.stderr


def test_demo_reports_a_missing_docker_engine_in_one_line(tmp_path: Path) -> None:
    done = subprocess.run(
        [COMPOSE / "demo.sh"],
        env={**os.environ, "DOCKER_HOST": f"unix://{tmp_path}/none.sock", "OUT": str(tmp_path)},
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

    assert caplog.messages == [f"replacing {file}"]
    assert file.read_text("utf-8") == compose_file(2)
