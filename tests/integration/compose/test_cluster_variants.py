"""The Compose cluster with different data, attackers and faults."""

import json
import os
import re
import shutil
import signal
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest
from support.clones import clone_working_tree
from support.cluster import SMALL, summary_in, wait_for_count, wait_until, write_experiment_file
from support.compose_demo import (
    CURRENT,
    IMAGE,
    SETTINGS,
    compose,
    in_process,
    remaining_objects,
    report_in,
    run,
    run_demo,
    started_demo,
    wait_for_line,
)
from support.document_text import code_blocks, read_page
from support.example_copies import run_script
from support.paths import ROOT

from comlad.config.toml import read_toml
from comlad_deploy.compose_file import write_compose

pytestmark = [pytest.mark.docker, pytest.mark.timeout(1500)]

# Enough for all kills to come before the last round, however fast the machine is.
ROUNDS = 2000


@pytest.fixture(scope="module", autouse=True)
def built_image() -> None:
    compose("build", "setup")


def test_hospitals_train_on_their_tables_as_the_guide_says(tmp_path: Path) -> None:
    blocks = code_blocks(read_page("docs/guides/own-loop.md"), "sh")
    [command] = (block for block in blocks if "cluster-demo" in block)
    clone = clone_working_tree(tmp_path / "clone", umask=0o022, autocrlf=False)
    run_script("python write_tables.py", clone / "examples/hospitals")

    run("sh", "-ec", f"cd {clone}\n{command}", OUT=str(tmp_path))

    summary = summary_in(tmp_path / "run")
    assert summary["transport"] == "mtls"
    assert summary["sites"]["metrics"]["accuracy"] > 0.95
    assert remaining_objects() == []


def test_each_container_can_get_only_its_own_table(tmp_path: Path) -> None:
    guide = read_page("docs/guides/docker-compose.md")
    [mount] = re.findall(r'`volumes: \["/srv/lyon(:.*?)"\]`', guide)
    [table] = re.findall(r"let the script read `(.*?)`", guide)
    example = shutil.copytree(ROOT / "examples/hospitals", tmp_path / "example")
    experiment = example / "experiment.toml"
    experiment.write_text(experiment.read_text().replace("patients-{device}.csv", table))
    run_script("python write_tables.py", example)
    services = {}
    for device in range(5):
        site = tmp_path / f"site-{device}"
        site.mkdir()
        (example / f"patients-{device}.csv").rename(site / Path(table).name)
        services[f"device-{device}"] = {"volumes": [f"{site}{mount}"]}
    write_compose(5, example / "compose.yaml")
    (example / "compose.override.yaml").write_text(json.dumps({"services": services}))
    files = [f"--file={example / name}" for name in ("compose.yaml", "compose.override.yaml")]

    try:
        compose(*files, "up", "--no-build", COMLAD_SOURCE=str(ROOT))
    finally:
        compose(*files, "down", "--volumes", COMLAD_SOURCE=str(ROOT))

    summary = summary_in(example / "out/run")
    assert (summary["rounds"], summary["faults"]["missing"]) == (20, 0)
    assert summary["sites"]["metrics"]["accuracy"] > 0.95


@pytest.mark.parametrize("program", [{}, CURRENT], ids=["default", "current"])
def test_up_prints_no_warning_even_if_the_server_starts_last(
    tmp_path: Path, program: dict[str, str]
) -> None:
    directory = ROOT / "deploy/compose"
    late_server = {"services": {"server": {"command": ["sh", "-c", "sleep 20; cluster server"]}}}
    (tmp_path / "late.yaml").write_text(json.dumps(late_server))
    files = [f"--file={directory / 'compose.yaml'}", f"--file={tmp_path / 'late.yaml'}"]
    settings = {"OUT": str(tmp_path), "ROUNDS": "30", **program}

    try:
        output = compose(*files, "up", **settings)
    finally:
        compose(*files, "down", "--volumes", **settings)

    assert "verdict: trained" in output
    assert not re.findall(r"(?i).*(?:warn|error).*", output)


def test_the_low_bandwidth_preset_gives_the_in_process_model(tmp_path: Path) -> None:
    run_demo(tmp_path, EXPERIMENT=str(ROOT / "examples/digits/low-bandwidth.toml"), ROUNDS="30")

    assert report_in(tmp_path)["replay"]["equal"]
    assert summary_in(tmp_path / "run")["model_sha256"] == in_process(tmp_path)


def test_containers_run_a_training_script(tmp_path: Path) -> None:
    example = shutil.copytree(ROOT / "examples" / "scikit-learn", tmp_path / "example")
    with (example / "train.py").open("a") as script:
        script.write("    import humanize\n    open('saved-by-the-script', 'w').close()\n")
    write_compose(5, example / "compose.yaml")
    file = "--file", example / "compose.yaml"
    settings = {"BYZANTINE": "[4]", "PACKAGES": "humanize", **CURRENT}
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


def test_a_script_that_fails_while_it_saves_fails_the_demo(tmp_path: Path) -> None:
    example = shutil.copytree(ROOT / "examples" / "scikit-learn", tmp_path / "example")
    with (example / "train.py").open("a") as script:
        script.write("    open('saved', 'w').close()\n    raise OSError('the disk is full')\n")
    out = tmp_path / "out"
    out.mkdir()

    output = run_demo(out, 1, EXPERIMENT=str(example / "experiment.toml"), ROUNDS="2")

    assert output.count("has failed after the run") == 4  # the fifth device is Byzantine
    assert len(list(out.glob("run/files/*/device-*-workdir/experiment/saved"))) == 4


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"step": {"learning_rate": 1e200}}, "diverged: the loss"),
        ({"step": {"learning_rate": 1e308}}, "every round was skipped"),
    ],
)
def test_a_run_that_cannot_resume_fails_the_report_and_restarts_no_server(
    tmp_path: Path, changes: dict[str, Any], reason: str
) -> None:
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


def test_wrong_settings_fail_once_before_the_cluster_starts(tmp_path: Path) -> None:
    output = run_demo(tmp_path, 2, ATTACK="alie", ATTACK_PARAMETERS="factor=-2.0")

    _, error = output.splitlines()
    assert "unknown key 'factor'" in error


def test_a_static_executable_runs_as_the_guide_and_the_error_say(tmp_path: Path) -> None:
    blocks = code_blocks(read_page("docs/guides/docker-compose.md"), "sh")
    [script] = (block for block in blocks if "-static" in block)
    clone = clone_working_tree(tmp_path / "clone", umask=0o022, autocrlf=False)

    refusal = run_demo(tmp_path, 2, ATTACK="./flip")
    run("sh", "-ec", f"cd {clone}\n{script}", OUT=str(tmp_path), ROUNDS="5")

    assert refusal.endswith('the kind "filter" with the parameter command = ["./PROGRAM"]\n')
    report = report_in(tmp_path)
    assert report["experiment"]["attack"]["kind"] == "filter"
    assert report["replay"]["equal"]
    # Unlike a robust aggregator, the mean gives a different model for every attack.
    undefended = summary_in(tmp_path / "comparison/no-defense")["model_sha256"]
    options = ["--set=attack={kind='sign-flip'}", "--set=aggregator={kind='mean'}"]
    assert undefended == in_process(tmp_path, *options, "--set=coding.load=1")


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
    assert "not replayed: only the devices run scripts, external attackers and" in output
    assert (ROOT / "deploy/compose/compose.yaml").read_bytes() == compose_file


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
        while interrupted.returncode is None:  # further signals must not interrupt the cleanup
            interrupted.terminate()
            with suppress(subprocess.TimeoutExpired):
                interrupted.wait(timeout=0.1)
        assert interrupted.returncode == 130
    assert remaining_objects() == []
    output = run_demo(tmp_path, EXPERIMENT=experiment)

    built_in = "--set=attack={kind='sign-flip', factor=-0.3}"
    assert report_in(tmp_path)["model_sha256"] == in_process(tmp_path, built_in)
    assert "not replayed: only the devices run scripts, external attackers and" in output


@pytest.mark.parametrize(
    ("lines", "status", "message"),
    [
        ('CMD ["cat"]', 1, "LABEL comlad.attack=filter"),
        ('LABEL comlad.attack=filter\nCMD ["absent"]', 2, "absent is not an executable"),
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


def test_finishes_under_alie_after_the_server_and_a_device_were_killed(tmp_path: Path) -> None:
    settings = {"DEVICES": "4", "BYZANTINE": "[0]", "ATTACK": "alie", "ROUNDS": str(ROUNDS)}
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


def test_a_terminal_keeps_the_dashboard_until_ctrl_c(tmp_path: Path) -> None:
    settings = {"DEVICES": "4", "BYZANTINE": "[0]", "ROUNDS": "20", "OUT": str(tmp_path)}
    screen, terminal = os.openpty()
    process = subprocess.Popen(
        ["env", "--default-signal=INT", "setsid", "--ctty", ROOT / "deploy/compose/demo.sh"],
        env={**os.environ, **SETTINGS, **settings},
        stdin=terminal,
        stdout=terminal,
        stderr=terminal,
    )
    os.close(terminal)

    with process, open(screen, encoding="utf-8") as lines:
        line = next(line for line in lines if "until you press Ctrl-C" in line)
        (url,) = re.findall(r"http://\S+", line)
        server = container("server")
        wait_until(lambda: "--listen" not in run("docker", "top", server), "the server's exit")
        wait_until(lambda: "without a defense" in headline_at(url), "the kept dashboard")

        run("docker", "restart", server)
        new_url = f"http://{run('docker', 'port', server, '8080').strip()}"
        wait_until(lambda: "without a defense" in headline_at(new_url), "the new dashboard")

        os.write(screen, b"\x03")  # Ctrl-C
        process.wait()

    assert process.returncode == 0
    assert remaining_objects() == []


def headline_at(url: str) -> str:
    """The first sentence of the cluster's dashboard; empty if it does not answer."""
    with suppress(OSError), urlopen(f"{url}/runs/results", timeout=30) as response:
        return str(json.load(response)["headline"])
    return ""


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
