"""Every launcher starts a device in the same way.

The tests run the shell scripts of the containers, with stand-ins that record how they were started.
"""

import json
import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest
import yaml
from support.command_lines import unknown_options
from support.systems import needs_posix

from comlad import save_initial
from comlad.experiment.files import read_experiment_file
from comlad_cli.compose.plan import load_data, read_plan
from comlad_cli.compose.setup import _attacker_services, _write_plan
from comlad_cli.compose.volumes import Volumes
from comlad_cli.main import main
from comlad_deploy.kubernetes import Deployment, write_manifests
from comlad_deploy.launch import Placement, device_launch, device_processes
from comlad_deploy.local import LocalDevices, module_command, script_environment, server_command

pytestmark = [pytest.mark.central, needs_posix("runs the shell scripts of containers and of Slurm")]

# Device 1 attacks, so device 2 has the index 1 in the honest devices' Kubernetes Job.
BASE = """
rounds = 2
step.learning_rate = 0.001
devices.count = 3
devices.byzantine = [1]
"""
REGRESSION = 'problem = { kind = "linear-regression", dimension = 4 }\n'
SIGN_FLIP = 'attack = { kind = "sign-flip", factor = -7.0 }\n'
SCRIPT = ("python", "-c", "print('$$ and $(HOME)')")
EXPERIMENTS = {
    "built-in": REGRESSION + SIGN_FLIP,
    "filter": REGRESSION + 'attack = { kind = "filter", command = ["cat"] }\n',
    "script": f"devices.command = {json.dumps(SCRIPT)}\n{SIGN_FLIP}"
    'problem = { kind = "script", initial = "initial.safetensors" }\n',
}
EXTERNAL = REGRESSION + 'attack = { command = ["attacker", "-v"] }\n'
STAND_IN = '#!/bin/sh\nprintf "%s\\n" "${0##*/}" "$@" >"$RECORD.command"\nenv >"$RECORD.env"\n'


@dataclass(frozen=True)
class Started:
    """The command line and the environment that a program has received."""

    command: list[str]
    variables: dict[str, str]

    def option(self, name: str) -> str | None:
        values = [word.partition("=")[2] for word in self.command if word.startswith(f"{name}=")]
        assert len(values) <= 1
        return values[0] if values else None


Launcher = Callable[[Volumes, int], Started]


def write_files(root: Path, settings: str) -> Volumes:
    volumes = Volumes(root)
    volumes.experiment.mkdir()
    (volumes.experiment / "experiment.toml").write_text(BASE + settings)
    save_initial({"weight": np.zeros(4)}, volumes.experiment / "initial.safetensors")
    return volumes


def record(command: list[str], variables: dict[str, str], root: Path) -> Started:
    """Run a container's command, in which stand-ins replace the programs."""
    programs = root / "bin"
    programs.mkdir(exist_ok=True)
    for name in ("comlad-device", "comlad-byzantine", "attacker", "cluster"):
        (programs / name).write_text(STAND_IN)
        (programs / name).chmod(0o755)

    environment = {"PATH": f"{programs}:{os.defpath}", "RECORD": f"{root}/record", **variables}
    subprocess.run(command, env=environment, check=True)
    lines = (root / "record.env").read_text().splitlines()
    received = dict(line.split("=", 1) for line in lines)
    return Started((root / "record.command").read_text().splitlines(), received)


def start_locally(volumes: Volumes, device: int) -> Started:
    plan = read_plan(volumes, {})
    _write_plan(plan, volumes)  # in place of the server, which writes the experiment file
    devices = LocalDevices(load_data(plan), volumes.plan, keys=volumes.keys)
    launch = devices.launch([device], server="127.0.0.1:1")

    command = list(launch.command)
    if launch.program is not None:
        python, _, _, module, *arguments = command
        assert python == sys.executable
        programs = {"comlad_device": "comlad-device", "comlad_device.byzantine": "comlad-byzantine"}
        command = [programs[module], *arguments]
    return Started(command, dict(launch.variables))


def start_in_compose(volumes: Volumes, device: int) -> Started:
    _write_plan(read_plan(volumes, {}), volumes)
    return record(["sh", f"{volumes.plan}/device-{device}.sh"], {}, volumes.root)


def start_in_kubernetes(volumes: Volumes, device: int) -> Started:
    root = volumes.root
    experiment = read_experiment_file(volumes.experiment / "experiment.toml")
    write_manifests(Deployment(experiment), root / "out")
    honest, byzantine = yaml.load_all((root / "out/devices.yaml").read_text(), yaml.CSafeLoader)
    job, index = {0: (honest, 0), 1: (byzantine, 0), 2: (honest, 1)}[device]
    pod = job["spec"]["template"]["spec"]
    (init,) = pod["initContainers"]
    (container,) = pod["containers"]

    def as_in_pod(word: str) -> str:
        word = word.replace("/keys/", f"{root}/").replace("/etc/comlad/", f"{root}/out/files/")
        return word.replace("$$", "$")  # Kubernetes does this

    script = "cp() { :; }\n" + as_in_pod(init["args"][0])
    subprocess.run([*init["command"], script], env={"JOB_COMPLETION_INDEX": str(index)}, check=True)
    command = [as_in_pod(word) for word in container["command"] + container["args"]]
    return record(command, {entry["name"]: entry["value"] for entry in container["env"]}, root)


@pytest.mark.parametrize("start", [start_locally, start_in_compose, start_in_kubernetes])
@pytest.mark.parametrize(
    ("name", "device"),
    [("filter", 1), ("script", 1), ("script", 2), ("built-in", 1), ("built-in", 2)],
)
def test_a_device_gets_its_program_attack_and_variables(
    start: Launcher, device: int, name: str, tmp_path: Path
) -> None:
    volumes = write_files(tmp_path, EXPERIMENTS[name])

    started = start(volumes, device)

    assert started.command[0] == ("comlad-byzantine" if device == 1 else "comlad-device")
    assert unknown_options(started.command) <= {"--defer-saving"}  # --help hides this option
    assert started.variables["COMLAD_DEVICE"] == started.option("--device") == str(device)
    assert started.variables["COMLAD_DEVICE_COUNT"] == "3"
    assert started.variables["COMLAD_SERVER"] == started.option("--server")
    assert started.variables["COMLAD_KEYS"] == started.option("--keys")
    if start is not start_locally:  # a container keeps its state on its volume
        assert started.variables["XDG_STATE_HOME"] == "/state"
        assert started.variables["COMLAD_CACHE"] == "/state/datasets"
    assert (tuple(started.command[-3:]) == SCRIPT) == (name == "script")

    file = started.option("--experiment")
    assert (file is not None) == (device == 1)  # the seed must stay secret from honest devices
    if file is not None:
        attack = read_experiment_file(Path(file)).attack
        expected = ("command", ("cat",)) if name == "filter" else ("factor", -7.0)
        assert getattr(attack, expected[0]) == expected[1]


@pytest.mark.parametrize("start", [start_locally, start_in_compose])  # Kubernetes refuses it
def test_an_external_attacker_gets_only_variables(start: Launcher, tmp_path: Path) -> None:
    started = start(write_files(tmp_path, EXTERNAL), 1)

    assert started.command == ["attacker", "-v"]
    assert started.variables["COMLAD_DEVICE"] == "1"
    assert started.variables["COMLAD_DEVICE_COUNT"] == "3"
    assert {"COMLAD_SERVER", "COMLAD_KEYS"} <= started.variables.keys()


def test_an_attackers_own_image_gets_the_variables_of_the_start_script(tmp_path: Path) -> None:
    volumes = write_files(tmp_path, EXTERNAL)
    plan = read_plan(volumes, {"ATTACKER_IMAGE": "mine", "ATTACKER_CONFIG": '{"Cmd": ["sh"]}'})

    launch = _attacker_services(plan, volumes).launches[1]

    assert launch.variables.items() <= start_in_compose(volumes, 1).variables.items()
    assert launch.variables["COMLAD_DEVICE"] == "1"


def test_a_process_with_several_devices_gets_all_their_ids(tmp_path: Path) -> None:
    volumes = write_files(tmp_path, EXPERIMENTS["built-in"])
    experiment = read_experiment_file(volumes.experiment / "experiment.toml")
    (honest,), _ = device_processes(experiment, per_process=2)

    launch = device_launch(experiment, honest, Placement(server="host:1"))

    assert launch.command == ("comlad-device", "--device=0,2", "--server=host:1", "--insecure")
    assert launch.variables["COMLAD_DEVICE"] == "0,2"


def test_a_script_without_a_server_gets_the_same_identity(tmp_path: Path) -> None:
    volumes = write_files(tmp_path, EXPERIMENTS["script"])
    experiment = read_experiment_file(volumes.experiment / "experiment.toml")

    variables = script_environment(experiment, 2)

    assert (variables["COMLAD_DEVICE"], variables["COMLAD_DEVICE_COUNT"]) == ("2", "3")


def test_a_script_under_slurm_gets_the_id_in_its_certificate(tmp_path: Path) -> None:
    main(["keys", str(tmp_path), "--devices=3"])
    options = ["--server=127.0.0.1:1", f"--keys={tmp_path}/device-2", "--connect-timeout=0.1"]
    command = [sys.executable, "-m", "comlad_device", *options, "--", "printenv", "COMLAD_DEVICE"]

    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)

    assert done.stdout == "2\n"


@pytest.mark.long
def test_a_script_under_systemd_gets_its_identity_from_the_server(tmp_path: Path) -> None:
    volumes = write_files(tmp_path, EXPERIMENTS["script"])
    options = ["--listen=127.0.0.1:0"]
    command = server_command(volumes.experiment / "experiment.toml", volumes.results, options)
    script = ["sh", "-c", "echo $COMLAD_DEVICE of $COMLAD_DEVICE_COUNT"]

    with ExitStack() as stack:

        def first_line(command: list[str]) -> str:
            process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
            stack.callback(process.kill)
            assert process.stdout is not None
            return process.stdout.readline().decode()

        address = json.loads(first_line(command))["address"]
        options = [f"--server={address}", "--device=2", "--keep-running", "--", *script]

        assert first_line(module_command("comlad_device", *options)) == "2 of 3\n"
