"""The Compose cluster on a Docker engine: `pytest -m docker`. Takes some minutes.

Some tests use the installed Compose, and the others the one in CURRENT_COMPOSE, if that is set.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from support.clones import clone_working_tree
from support.cluster import SMALL, summary_in, wait_for_count, wait_until, write_experiment_file

from comlad.config import read_toml
from comlad_deploy.compose import write_compose

pytestmark = [pytest.mark.docker, pytest.mark.timeout(1500)]

ROOT = Path(__file__).parent.parent.parent
SETTINGS = {
    "COMPOSE_PROJECT_NAME": f"comlad-test-{os.getpid()}",
    "COMLAD_IMAGE": os.environ.get("COMLAD_IMAGE", "comlad:test"),
    "DASHBOARD_PORT": "0",
}
IMAGE = SETTINGS["COMLAD_IMAGE"]
CURRENT = {}
if program := os.environ.get("CURRENT_COMPOSE"):
    CURRENT["PATH"] = f"{Path(program).parent}{os.pathsep}{os.environ['PATH']}"

# Enough for all kills to come before the last round, however fast the machine is.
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


@contextmanager
def started_demo(out: Path, **settings: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run the demo in its own process group, with its output in out/log."""
    with (out / "log").open("wb") as log:
        process = subprocess.Popen(
            [ROOT / "deploy/compose/demo.sh"],
            cwd=out,
            env={**os.environ, **SETTINGS, "OUT": str(out), "LIMIT": "1200", **settings},
            stdout=log,
            stderr=log,
            start_new_session=True,
            # A background job of a shell inherits an ignored SIGINT, which bash cannot trap.
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # noqa: PLW1509 (no threads)
        )
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGTERM)
        process.wait()


def run_demo(out: Path, status: int = 0, /, **settings: str) -> str:
    """The output of a demo, which must exit with `status` and leave nothing behind."""
    with started_demo(out, **settings) as process:
        process.wait()
    output = (out / "log").read_text()
    assert process.returncode == status, output
    assert remaining_objects() == []
    return output


def wait_for_line(process: subprocess.Popen[bytes], out: Path, text: str) -> None:
    """Wait until a demo prints `text`. Its own time limit ends the wait otherwise."""
    while text not in (out / "log").read_text():
        with suppress(subprocess.TimeoutExpired):
            process.wait(timeout=0.1)
        assert process.returncode is None, (out / "log").read_text()


def report_in(out: Path) -> dict[str, Any]:
    result: dict[str, Any] = json.loads((out / "report.json").read_text())
    return result


def remaining_objects() -> list[str]:
    """Containers, volumes and networks of this test's project."""
    label = f"label=com.docker.compose.project={SETTINGS['COMPOSE_PROJECT_NAME']}"
    kinds = (["ps", "--all"], ["volume", "ls"], ["network", "ls"])
    return [line for kind in kinds for line in run("docker", *kind, "-qf", label).splitlines()]


def in_process(out: Path, *options: str) -> str:
    """Replay a run in one process inside the image, and return the model's digest."""
    mounted = f"{out / 'run'}:/run-to-repeat:ro"
    repeated = run(
        *("docker", "run", "--rm", "--network=none", f"--volume={mounted}"),
        *(SETTINGS["COMLAD_IMAGE"], "comlad", "run", "/run-to-repeat/experiment.toml", "--json"),
        *("--engine=inprocess", "--out=/tmp/again", "--replay=/run-to-repeat/rounds.jsonl"),
        *options,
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
    output = run("make", "--silent", "-C", clone, "cluster-demo", OUT=str(out), **CURRENT)
    (out.parent / "cluster.log").write_text(output)
    return out


@pytest.fixture(scope="module")
def report(demo: Path) -> dict[str, Any]:
    return report_in(demo)


def test_prints_the_progress_the_dashboard_and_one_report(demo: Path) -> None:
    output = (demo.parent / "cluster.log").read_text()
    other_lines = [line for line in output.splitlines() if not re.match(r"round \d+ of 300", line)]

    assert re.search(r"the dashboard is at http://localhost:[1-9]", output)
    assert re.search(r"(?m)^round \d+ of 300, loss", output)
    assert output.count((demo / "report.txt").read_text()) == output.count("model     sha256") == 1
    assert len(other_lines) < 80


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
    settings = {"BYZANTINE": "4", "PACKAGES": "humanize", **CURRENT}
    settings |= {"COMLAD_SOURCE": str(ROOT), "COMLAD_IMAGE": f"{IMAGE}-script"}

    try:
        compose(*file, "build", "setup", **settings)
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
        exec 2>&1; mkdir /out; DEVICES=1 ROUNDS=3 cluster setup 1
        comlad-device --server 127.0.0.1:5757 --device 0 --keys /keys &
        cluster server; echo "server: $?"
        cluster report; echo "report: $?"
    """

    output = run(
        *("docker", "run", "--rm", "--user=0", f"--volume={file}:/experiment/experiment.toml:ro"),
        *(SETTINGS["COMLAD_IMAGE"], "sh", "-c", script),
    )

    for text in (reason, "server: 0", "the run has failed", "report: 1"):
        assert text in output


@pytest.mark.usefixtures("demo")
def test_wrong_settings_fail_once_before_the_cluster_starts(tmp_path: Path) -> None:
    output = run_demo(tmp_path, 2, ATTACK="alie", ATTACK_PARAMETERS="factor=-2.0")

    _, error = output.splitlines()
    assert "alie has no key 'factor'" in error


@pytest.mark.usefixtures("demo")
def test_a_filter_in_an_image_gives_the_model_of_sign_flip_on_twenty_devices(
    tmp_path: Path,
) -> None:
    image = f"{IMAGE}-flip"
    build = "docker", "build", "--network=host", f"--build-arg=COMLAD_IMAGE={IMAGE}"
    run(*build, f"--tag={image}", ROOT / "examples/attacker")
    compose_file = (ROOT / "deploy/compose/compose.yaml").read_bytes()

    # A robust aggregator can discard the attackers, so that all attacks give the same model.
    tables = read_toml(ROOT / "deploy/compose/experiment.toml") | {"aggregator": {"kind": "mean"}}
    (tmp_path / "experiments").mkdir()
    file = write_experiment_file(tmp_path / "experiments", tables)
    settings = {"EXPERIMENT": str(file), "DEVICES": "20", "ROUNDS": "5", "ATTACKER_IMAGE": image}

    output = run_demo(tmp_path, **settings, **CURRENT)

    report = report_in(tmp_path)
    assert report["experiment"]["attack"]["kind"] == "filter"
    assert [device["accepted"] for device in report["by_device"]] == [5] * 20
    assert report["model_sha256"] == in_process(tmp_path, "--set=attack={kind='sign-flip'}")
    assert "not replayed: only the attackers' containers run ATTACKER_IMAGE" in output
    assert (ROOT / "deploy/compose/compose.yaml").read_bytes() == compose_file


@pytest.mark.usefixtures("demo")
def test_runs_the_attack_command_of_an_experiment_after_an_interrupted_demo(tmp_path: Path) -> None:
    attacker = tmp_path / "attacker"
    attacker.write_text("#!/bin/sh\nexec comlad-byzantine --attack sign-flip --set factor=-0.3\n")
    attacker.chmod(0o700)
    (tmp_path / "experiments").mkdir()
    changes = {"devices": {"count": 3, "byzantine": 1}, "attack": {"command": ["../attacker"]}}
    write_experiment_file(tmp_path / "experiments", SMALL | changes)
    experiment = "experiments/small.toml"

    with started_demo(tmp_path, EXPERIMENT=experiment, ROUNDS="1000000") as interrupted:
        wait_for_line(interrupted, tmp_path, "the dashboard is at")
        os.killpg(interrupted.pid, signal.SIGINT)
        assert interrupted.wait() == 130
    assert remaining_objects() == []
    output = run_demo(tmp_path, EXPERIMENT=experiment)

    built_in = "--set=attack={kind='sign-flip', factor=-0.3}"
    assert report_in(tmp_path)["model_sha256"] == in_process(tmp_path, built_in)
    assert "not replayed: one process cannot simulate an external attacker" in output


FOREIGN_DEVICE = """
import os, socket, ssl, sys
os.chdir(os.environ["COMLAD_KEYS"])
context = ssl.create_default_context(cafile="ca.pem")
context.load_cert_chain("cert.pem", "key.pem")
context.check_hostname = False
context.set_alpn_protocols(["h2"])
host, port = os.environ["COMLAD_SERVER"].split(":")
context.wrap_socket(socket.create_connection((host, int(port)))).recv(1)
print("connected as", os.environ["COMLAD_DEVICE"], *sys.argv[1:])
sys.exit(7)
"""


@pytest.mark.usefixtures("demo")
def test_an_image_without_comlad_gets_its_key_and_its_crash_fails_the_demo(tmp_path: Path) -> None:
    base = os.environ.get("PYTHON_IMAGE", "python:3.12-slim")
    command = 'CMD ["python3", "device.py", "$HOME"]'
    (tmp_path / "Dockerfile").write_text(f"FROM {base}\nWORKDIR /app\nCOPY device.py .\n{command}")
    (tmp_path / "device.py").write_text(FOREIGN_DEVICE)
    (tmp_path / "device.py").chmod(0o644)
    image = f"{IMAGE}-foreign"
    run("docker", "build", f"--tag={image}", tmp_path)

    output = run_demo(tmp_path, 1, DEVICES="3", BYZANTINE="1", ATTACKER_IMAGE=image)

    assert "connected as 1 $HOME" in output
    assert "the attack has failed: Byzantine device 1 exited with status 7" in output


@pytest.mark.usefixtures("demo")
@pytest.mark.parametrize(
    ("lines", "status", "message"),
    [
        ('CMD ["cat"]', 1, "LABEL comlad.attack=filter"),
        ('LABEL comlad.attack=filter\nCMD ["absent"]', 2, "absent is not on its PATH"),
    ],
    ids=["no label", "no program"],
)
def test_a_broken_attacker_image_fails_with_a_fix(
    tmp_path: Path, lines: str, status: int, message: str
) -> None:
    (tmp_path / "Dockerfile").write_text(f"FROM {IMAGE}\n{lines}\n")
    image = f"{IMAGE}-broken"
    run("docker", "build", f"--tag={image}", tmp_path)
    tmp_path.chmod(0o755)  # an attacker's user must be able to read the experiment
    file = write_experiment_file(tmp_path, SMALL | {"devices": {"count": 3, "byzantine": 1}})
    file.chmod(0o644)

    output = run_demo(tmp_path, status, EXPERIMENT=str(file), ATTACKER_IMAGE=image)

    assert message in output


@pytest.mark.usefixtures("demo")
def test_finishes_under_alie_after_the_server_and_a_device_were_killed(tmp_path: Path) -> None:
    settings = {"DEVICES": "4", "BYZANTINE": "0", "ATTACK": "alie", "ROUNDS": str(ROUNDS)}
    can_crash = os.geteuid() == 0 and "DOCKER_HOST" not in os.environ

    with started_demo(tmp_path, **settings, **CURRENT) as process:
        wait_for_line(process, tmp_path, f"of {ROUNDS}, loss")
        wait_for_count(rounds_closed, 100, "round")
        run("docker", "kill", container("server"))
        wait_for_line(process, tmp_path, "restarting it from its last checkpoint")
        if can_crash:
            kill("device-2")
            wait_until(lambda: inspect("device-2", "{{.RestartCount}}") == "1", "the restart")
        wait_for_count(rounds_closed, rounds_closed() + 50, "round")
        run("docker", "kill", container("report"))
        run("docker", "kill", container("device-3"))
        process.wait()

    output = (tmp_path / "log").read_text()
    assert process.returncode == 0, output
    assert "device 3 was stopped" in output
    report = report_in(tmp_path)
    assert report["experiment"]["attack"]["kind"] == "alie"
    assert report["rounds"] == ROUNDS
    assert report["resumed"]
    assert report["by_device"][3]["missing"] > 0
    assert report["replay"]["equal"]


def kill(service: str) -> None:
    """Kill a container's process, as the kernel does; after docker kill it is not restarted."""
    process = int(inspect(service, "{{.State.Pid}}"))
    # With a remote engine, the PID would belong to a different machine.
    command = Path(f"/proc/{process}/cmdline").read_bytes()
    assert b"comlad-device" in command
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
