"""Check that this image can run an experiment's training script and its attack program."""

import os
import shutil
from collections.abc import Sequence
from pathlib import Path

from comlad.algorithms.attacks import runs_program
from comlad.errors import ConfigError
from comlad.experiment.experiment import ExternalAttack
from comlad.paths import expand_home, is_path
from comlad.system.programs import find_program
from comlad_cli.compose.plan import Plan

_CANNOT_START = "is not an executable Linux program in the image, or lacks its interpreter"


def check_script(plan: Plan) -> None:
    """Raise ConfigError if the program of the training script cannot start in this image."""
    devices = plan.experiment.devices
    if devices.command and not _can_start(devices.command, Path(devices.directory or "")):
        fix = "correct the command, or install the program with PACKAGES or PYTHON_IMAGE"
        message = f"[devices] command: {devices.command[0]} {_CANNOT_START}; {fix}"
        raise ConfigError(message, key="devices.command", code="unavailable")


def check_attack(plan: Plan) -> None:
    """Raise ConfigError if the attack's program cannot start in this image."""
    attack = plan.experiment.attack
    if not plan.experiment.devices.byzantine_count:
        return
    if runs_program(attack):
        directory = attack.directory or ""
    elif isinstance(attack, ExternalAttack):
        directory = plan.attack_directory
    else:
        return

    if not _can_start(attack.command, Path(directory)):
        message = (
            f"[attack] command: {attack.command[0]} {_CANNOT_START}; correct the command, or build "
            "an image with the program as in examples/attacker/Dockerfile, and set ATTACKER_IMAGE"
        )
        raise ConfigError(message, key="attack.command", code="unavailable")


def _can_start(command: Sequence[str], directory: Path) -> bool:
    """Return True if a command's program is a Linux executable, or has its interpreter."""
    name = expand_home(command)[0]
    path = str(directory / name) if is_path(name) else find_program(name, directory)
    if path is None or not os.path.isfile(path) or not os.access(path, os.X_OK):
        return False

    with open(path, "rb") as file:
        first_line = file.readline(256)
    if not first_line.startswith(b"#!"):
        return first_line.startswith(b"\x7fELF")
    words = first_line[2:].decode(errors="replace").split()
    interpreters = [word for word in words if word[0] != "-" and not word.endswith("/env")]
    return not interpreters or shutil.which(interpreters[0]) is not None
