"""The experiment in which `comlad check` runs a script: the user's, or a minimal one."""

import os
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from comlad.config.checks import error_context, require
from comlad.config.origins import written_in
from comlad.config.overrides import Override
from comlad.config.toml import read_toml
from comlad.errors import ConfigError
from comlad.experiment.experiment import Experiment
from comlad.experiment.toml_tables import changed_tables, read_experiment
from comlad.problems import runs_scripts
from comlad_cli.bandwidth.traffic import PLACEHOLDER_AGGREGATOR

Tables = dict[str, Any]

# Without an experiment, the script's schedules see a run of this length.
_DEFAULT_ROUNDS = 100
# These settings affect neither the script nor its messages. They may refer to files that only the
# server has, or require more devices than --devices says.
_IGNORED_KEYS = ("attack", "evaluation", "network", "start_from")
_IGNORED_PROBLEM_KEYS = ("evaluate", "validation")
_USED_DEVICE_KEYS = ("count", "command", "directory")


@dataclass(frozen=True)
class Setup:
    """What to run, and as which device.

    Attributes:
        command: The script's command line.
        directory: The script's working directory; None for the current one.
        device: The id that the script receives.
        experiment: The settings that the script can read.
        tables: The same settings as TOML tables.
        initial: The server's initial file; None if the script's own weights take its place.
    """

    command: Sequence[str]
    directory: str | None
    device: int
    experiment: Experiment
    tables: Tables
    initial: Path | None


def read_setup(
    command: Sequence[str],
    *,
    path: Path | None,
    overrides: Sequence[Override],
    device: int | None,
    device_count: int | None,
) -> Setup:
    """Combine the options of `comlad check`; raises ConfigError if they are invalid."""
    if command and command[0].endswith(".toml"):
        message = f"{command[0]} is not a script; pass an experiment file as --experiment"
        raise ConfigError(message, key="COMMAND")
    if device is None:
        device = _device_from_environment()
    require(device >= 0, "--device", device, "must not be negative")

    tables: Tables = {
        "name": "check",
        "rounds": _DEFAULT_ROUNDS,
        "devices": {"count": device + 1},
        "problem": {"kind": "script"},
        "step": {"learning_rate": 1.0},
    }
    if path is not None:
        tables = written_in(read_toml(path), path.parent)
    if device_count is not None:
        require(device_count >= 1, "--devices", device_count, "must be at least 1")
        overrides = [*overrides, Override("devices.count", device_count)]
    all_tables = changed_tables(tables, overrides)
    tables = _with_vote(all_tables) or _device_side_tables(all_tables)

    with error_context(f"{path}:") if path else nullcontext():
        experiment = read_experiment(tables)
        initial = _initial_file(experiment)
    count = experiment.devices.count
    require(device < count, "--device", device, f"must be less than the {count} devices of the run")
    hint = "check the script with --set rounds=4"
    require(experiment.rounds >= 1, "rounds", experiment.rounds, "must be at least 1", hint)

    directory = None
    if not command:
        command = experiment.devices.command or ()
        directory = experiment.devices.directory
    if not command:
        message = "the script's command is missing; run comlad check -- python train.py"
        raise ConfigError(message, key="COMMAND", code="missing")

    return Setup(
        command=command,
        directory=directory,
        device=device,
        experiment=experiment,
        tables=tables,
        initial=initial,
    )


def _device_side_tables(tables: Tables) -> Tables:
    """Remove the settings that only the server or the other devices need."""
    used = {key: value for key, value in tables.items() if key not in _IGNORED_KEYS}
    devices = used.get("devices")
    if isinstance(devices, dict):
        used["devices"] = {key: devices[key] for key in _USED_DEVICE_KEYS if key in devices}
    problem = used.get("problem")
    if isinstance(problem, dict):
        used["problem"] = {key: problem[key] for key in problem if key not in _IGNORED_PROBLEM_KEYS}
    return used | PLACEHOLDER_AGGREGATOR


def _with_vote(tables: Tables) -> Tables | None:
    """The tables of the check if the aggregator is a vote, which affects the script."""
    used = _device_side_tables(tables)
    del used["aggregator"]
    if tables.get("aggregator"):  # otherwise the preset chooses it
        used["aggregator"] = tables["aggregator"]
    try:
        return used if read_experiment(used).votes else None
    except ConfigError:
        return None  # the server's aggregator need not be valid on this machine


def _device_from_environment() -> int:
    text = os.environ.get("COMLAD_DEVICE") or "0"
    require(text.isdecimal(), "COMLAD_DEVICE", text, "must be one device id", "or use --device")
    return int(text)


def _initial_file(experiment: Experiment) -> Path | None:
    """The experiment's initial file, if this machine has it."""
    problem = experiment.problem
    if not runs_scripts(problem):
        need = 'comlad check needs an experiment for scripts, with [problem] kind = "script"'
        message = f"{need}; try any other experiment with comlad run --set rounds=4"
        raise ConfigError(message, key="problem.kind", code="conflict")
    path = Path(problem.initial)
    return path if problem.initial and path.exists() else None
