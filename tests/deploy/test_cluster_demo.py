"""The Compose cluster on a Docker engine: `pytest -m docker`. Takes some minutes."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from clones import clone_working_tree
from cluster import SMALL, summary_in, wait_for_count, write_experiment_file

from comlad_deploy.compose import write_compose

pytestmark = [pytest.mark.docker, pytest.mark.timeout(1500)]

ROOT = Path(__file__).parent.parent.parent
SETTINGS = {
    "COMPOSE_PROJECT_NAME": f"comlad-test-{os.getpid()}",
    "COMLAD_IMAGE": "comlad:test",
    "DASHBOARD_PORT": "0",
}

# Enough for both kills to come before the last round, however fast the machine is.
ROUNDS = 2000


def run(*command: object, **settings: str) -> str:
    """The output of a command, which must succeed."""
    done = subprocess.run(
        list(map(str, command)),
        cwd=ROOT / "deploy" / "compose",
        env={**os.environ, **SETTINGS, **settings},
        capture_output=True,
        text=True,
        check=False,
        timeout=1200,
    )
    assert done.returncode == 0, f"{done.stdout[-3000:]}\n{done.stderr[-3000:]}"
    return done.stdout


def compose(*words: object, **settings: str) -> str:
    """Run docker compose, or docker-compose if that is missing."""
    has_plugin = subprocess.run(["docker", "compose", "version"], capture_output=True, check=False)
    command = ["docker", "compose"] if has_plugin.returncode == 0 else ["docker-compose"]
    return run(*command, *words, **settings)


def remaining_objects() -> list[str]:
    """Containers, volumes and networks of this test's project."""
    label = f"label=com.docker.compose.project={SETTINGS['COMPOSE_PROJECT_NAME']}"
    kinds = (["ps", "--all"], ["volume", "ls"], ["network", "ls"])
    return [line for kind in kinds for line in run("docker", *kind, "-qf", label).splitlines()]


def in_process(out: Path) -> str:
    """Replay a run in one process inside the image, and return the model's digest."""
    mounted = f"{out / 'run'}:/run-to-repeat:ro"
    repeated = run(
        *("docker", "run", "--rm", "--network=none", f"--volume={mounted}"),
        *(SETTINGS["COMLAD_IMAGE"], "comlad", "run", "/run-to-repeat/experiment.toml", "--json"),
        *("--engine=inprocess", "--out=/tmp/again", "--replay=/run-to-repeat/rounds.jsonl"),
    )
    digest: str = json.loads(repeated)["model_sha256"]
    return digest


@pytest.fixture(scope="module")
def demo(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory with the report of `make cluster-demo`, in a private clone with autocrlf."""
    out = tmp_path_factory.mktemp("cluster")
    if os.geteuid() == 0:  # not the engine's user
        os.chown(out, 1234, 1234)
    clone = clone_working_tree(tmp_path_factory.mktemp("clone"), umask=0o077, autocrlf=True)
    if os.geteuid() == 0:
        run("chown", "-R", "1234:1234", clone)
    run("make", "--silent", "-C", clone, "cluster-demo", OUT=str(out))
    return out


@pytest.fixture(scope="module")
def report(demo: Path) -> dict[str, Any]:
    result: dict[str, Any] = json.loads((demo / "report.json").read_text())
    return result


def test_trains_with_seven_honest_and_three_byzantine_containers(report: dict[str, Any]) -> None:
    assert report["rounds"] == 300
    assert report["configured_byzantine"] == [0, 4, 6]
    assert [device["device"] for device in report["by_device"]] == list(range(10))
    assert report["transport"] == "mtls"
    assert report["accuracy"] > 0.9
    assert "stopped" not in report


def test_gives_the_model_of_an_in_process_run(demo: Path, report: dict[str, Any]) -> None:
    summary = summary_in(demo / "run")

    assert report["replay"]["equal"]
    assert summary["model_sha256"] == in_process(demo)


def test_compares_the_result_with_four_baselines(demo: Path, report: dict[str, Any]) -> None:
    runs = json.loads((demo / "comparison" / "results.json").read_text())["runs"]

    mean, _, _, _, cluster = (run["metrics"]["accuracy"][-1] for run in runs)

    assert mean < 0.9 < cluster
    assert cluster == report["accuracy"] or any(each["missing"] for each in report["by_device"])


def test_counts_every_layer_of_every_container(report: dict[str, Any]) -> None:
    for way in ("up", "down"):
        for device in report["by_device"]:
            counts = device["bytes"][way]
            assert counts["tcp"] > counts["message"] > counts["payload"] > 0
        assert report["bytes"][way]["link"] > report["bytes"][way]["tcp"]


def test_writes_files_with_the_owner_of_the_directory(demo: Path) -> None:
    owner = demo.stat().st_uid

    assert (demo / "dashboard.html").read_text().startswith("<!doctype html>")
    assert "rejected" in (demo / "report.txt").read_text()
    assert all(path.stat().st_uid == owner for path in demo.rglob("*"))


def test_removes_containers_volumes_and_networks(demo: Path) -> None:
    assert (demo / "report.txt").exists()
    assert remaining_objects() == []


def test_hospitals_train_on_data_of_their_own(demo: Path, tmp_path: Path) -> None:
    assert demo.exists()  # the image
    output = run("make", "-sC", ROOT, "cluster-demo", DATA="own", OUT=str(tmp_path), ROUNDS="50")

    report = json.loads((tmp_path / "report.json").read_text())
    alone = json.loads((tmp_path / "comparison" / "results.json").read_text())["runs"]
    assert report["configured_byzantine"] == [4]
    assert report["transport"] == "mtls"
    assert report["replay"]["equal"]
    assert report["accuracy"] > 0.9
    assert [run["labels"]["experiment"] for run in alone] == [
        *(f"device {device} alone" for device in range(4)),
        "all together",
    ]
    assert "| device 3 alone |" in output
    assert (tmp_path / "comparison" / "curves.png").exists()
    assert remaining_objects() == []


def test_containers_run_a_training_script(tmp_path: Path) -> None:
    example = shutil.copytree(ROOT / "examples" / "scikit-learn", tmp_path / "example")
    subprocess.run([sys.executable, "initial.py"], cwd=example, check=True)
    with (example / "train.py").open("a") as script:
        script.write("    import humanize\n    open('saved-by-the-script', 'w').close()\n")
    write_compose(5, False, example / "compose.yaml")
    file = "--file", example / "compose.yaml"
    settings = {"ROUNDS": "20", "BYZANTINE": "4", "DEVICE_MEMORY": "512m", "PACKAGES": "humanize"}
    settings |= {"COMLAD_SOURCE": str(ROOT), "COMLAD_IMAGE": "comlad:test-script"}

    try:
        compose(*file, "build", "keys", **settings)
        output = compose(*file, "up", "--no-build", **settings)
        form = "{{.RestartCount}} {{.State.ExitCode}}"
        ends = {inspect(name, form) for name in ("server", "report", "device-0", "device-4")}
    finally:
        compose(*file, "down", "--volumes", **settings)

    summary = summary_in(example / "out" / "run")
    assert ends == {"0 0"}, output
    assert (summary["rounds"], summary["transport"]) == (20, "mtls")
    assert summary["sites"]["metrics"]["accuracy"] > 0.9
    assert (example / "out" / "run" / "model.safetensors").exists()


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"step": {"learning_rate": 1e200}}, "diverged: the loss"),
        ({"step": {"learning_rate": 1e308}}, "every round was skipped"),
    ],
)
def test_a_run_that_cannot_resume_fails_the_report_and_restarts_no_server(
    demo: Path, tmp_path: Path, changes: dict[str, Any], reason: str
) -> None:
    assert demo.exists()  # the image
    file = write_experiment_file(tmp_path, SMALL | {"evaluation": {"every": 1}} | changes)
    script = """
        exec 2>&1; export BYZANTINE= ROUNDS=3 TABLE=60; mkdir /out; comlad keys /keys --devices 1
        comlad-device --server 127.0.0.1:5757 --device 0 --keys /keys &
        cluster-server 1; echo "server: $?"
        cluster-report; echo "report: $?"
    """

    output = run(
        *("docker", "run", "--rm", "--user=0", f"--volume={file}:/experiment/experiment.toml:ro"),
        *(SETTINGS["COMLAD_IMAGE"], "sh", "-c", script),
    )

    for text in (reason, "server: 0", "the run has failed", "report: 1"):
        assert text in output


@pytest.fixture
def cluster(demo: Path, tmp_path: Path) -> Iterator[Path]:
    """The output directory of a new cluster with the demo's image."""
    assert demo.exists()
    settings = {"OUT": str(tmp_path), "ROUNDS": str(ROUNDS)}
    try:
        compose("up", "--detach", "--no-build", **settings)
        yield tmp_path
    finally:
        take_down_after_kills(settings)


def take_down_after_kills(settings: dict[str, str]) -> None:
    """Remove the cluster. The engine may keep an endpoint of a container that it has restarted."""
    try:
        compose("down", "--volumes", "--remove-orphans", **settings)
    except AssertionError as error:
        if "has active endpoints" not in str(error):
            raise
        # Compose has stopped at that network, after the containers and before the volumes.
        label = f"label=com.docker.compose.project={SETTINGS['COMPOSE_PROJECT_NAME']}"
        volumes = run("docker", "volume", "ls", "--quiet", "--filter", label).split()
        if volumes:
            run("docker", "volume", "rm", *volumes)


def test_resumes_after_a_device_and_the_server_were_killed(cluster: Path) -> None:
    if os.geteuid() != 0 or "DOCKER_HOST" in os.environ:
        pytest.skip("killing processes of containers needs root and a local engine")

    wait_for_count(rounds_closed, 100, "round")
    kill("device-3")
    wait_for_count(rounds_closed, 300, "round")
    kill("server")

    run("docker", "wait", container("report"))
    report = json.loads((cluster / "report.json").read_text())
    assert report["rounds"] == ROUNDS
    assert report["replay"]["equal"]
    for service in ("device-3", "server"):
        assert inspect(service, "{{.RestartCount}} {{.State.ExitCode}}") == "1 0"


def kill(service: str) -> None:
    """Kill a container's process, as the kernel does; after docker kill it is not restarted."""
    process = int(inspect(service, "{{.State.Pid}}"))
    # With a remote engine, the PID would belong to a different machine.
    command = Path(f"/proc/{process}/cmdline").read_bytes()
    assert b"cluster-server" in command or b"comlad-device" in command
    os.kill(process, 9)


def container(service: str) -> str:
    # Polling compose ps would take a whole core away from the cluster.
    label = "--filter=label=com.docker.compose"
    project = f"{label}.project={SETTINGS['COMPOSE_PROJECT_NAME']}"
    return run("docker", "ps", "--all", "--quiet", project, f"{label}.service={service}").strip()


def inspect(service: str, form: str) -> str:
    return run("docker", "inspect", "--format", form, container(service)).strip()


def rounds_closed() -> int:
    script = "wc -l < /results/rounds.jsonl || echo 0"
    done = subprocess.run(
        ["docker", "exec", container("server"), "sh", "-c", script],
        capture_output=True,
        text=True,
        check=False,
    )
    return int(done.stdout) if done.stdout.strip().isdigit() else 0
