"""Check that this image can run an experiment's training script and its attack program."""

import ast
import os
import shutil
from collections.abc import Iterator, Sequence
from importlib.util import find_spec
from pathlib import Path

from comlad.algorithms.attacks import runs_program
from comlad.errors import ConfigError
from comlad.experiment import ExternalAttack
from comlad.system.paths import expand_home, is_path
from comlad.system.programs import find_program
from comlad_lab.cluster._plan import Plan


def check_script(plan: Plan) -> None:
    """Raise ConfigError if the training script lacks its program, or a module that it imports."""
    devices = plan.experiment.devices
    if devices.command is None:
        return
    directory = Path(devices.directory or "")

    scripts = [directory / word for word in devices.command if word.endswith(".py")]
    for script in filter(os.path.isfile, scripts):
        missing = sorted(set(_missing_modules(script)))
        if missing:
            problem = f"{script} imports {', '.join(missing)}, which the image lacks"
            fix = "list the packages in PACKAGES, or set EXTRAS=torch for PyTorch"
            raise ConfigError(f"{problem}; {fix}", code="unavailable")

    if obstacle := _obstacle(devices.command, directory):
        fix = "correct the command, or install the program with PACKAGES or PYTHON_IMAGE"
        message = f"[devices] command cannot run in the image: {obstacle}; {fix}"
        raise ConfigError(message, key="devices.command", code="unavailable")


def check_attack(plan: Plan) -> None:
    """Raise ConfigError if the attack's program cannot start in this image."""
    attack = plan.experiment.attack
    if not plan.experiment.devices.byzantine_count:
        return
    if runs_program(attack):
        obstacle = _obstacle(attack.command, Path(attack.directory or ""))
    elif isinstance(attack, ExternalAttack):
        obstacle = _obstacle(attack.command, Path(plan.attack_directory))
    else:
        return
    if obstacle is None:
        return

    message = (
        f"[attack] command cannot run in the attackers' image: {obstacle}; correct the command, or "
        "build an image with the program as in examples/attacker/Dockerfile, and set ATTACKER_IMAGE"
    )
    raise ConfigError(message, key="attack.command", code="unavailable")


def _obstacle(command: Sequence[str], directory: Path) -> str | None:
    """The reason why a command cannot start in `directory`; None if the checks find nothing."""
    name = expand_home(command)[0]
    path = str(directory / name) if is_path(name) else find_program(name, directory)
    if path is None:
        return f"{name} is not on its PATH"
    if not os.path.isfile(path):
        return f"{path} does not exist"
    if not os.access(path, os.X_OK):
        return f"{path} is not executable"
    return _format_obstacle(path)


def _format_obstacle(path: str) -> str | None:
    with open(path, "rb") as file:
        first_line = file.readline(256)
    if first_line.startswith(b"\x7fELF"):
        return None
    if not first_line.startswith(b"#!"):
        return f"{path} is not a Linux program"
    words = first_line[2:].decode(errors="replace").split()
    interpreters = [word for word in words if word[0] != "-" and not word.endswith("/env")]
    if interpreters and shutil.which(interpreters[0]) is None:
        return f"{path} needs {interpreters[0]}"
    return None


def _missing_modules(script: Path) -> Iterator[str]:
    """Yield the modules that a script imports unconditionally, but that are not installed."""
    try:
        statements = ast.parse(script.read_bytes()).body
    except SyntaxError as error:
        raise ConfigError(f"{script} is not valid Python: {error}", code="unreadable") from error

    for statement in statements:
        match statement:
            case ast.Import(names=aliases):
                names = [alias.name for alias in aliases]
            case ast.ImportFrom(module=str(module), level=0):
                names = [module]
            case ast.Expr(value=ast.Call()):  # it may extend sys.path
                return
            case _:
                continue
        for name in names:
            package = name.partition(".")[0]
            local = script.with_name(package)
            if not (local.is_dir() or local.with_suffix(".py").exists() or find_spec(package)):
                yield package
