"""Place the programs of an experiment on this machine. `processes.py` supervises them."""

import logging
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

from comlad.config.checks import require
from comlad.config.saved import RESOLVED_FILE
from comlad.errors import Notice, log_notice
from comlad.experiment.experiment import Experiment, ExternalAttack
from comlad.experiment.toml_tables import code_directories
from comlad.paths import expand_home
from comlad.problems import Torch
from comlad.system.programs import find_program, process_environment, program_search_path
from comlad_deploy.fork_server import PROGRAM_MODULES, RUN_MODULE
from comlad_deploy.gpus import visible_gpus
from comlad_deploy.launch import DeviceLaunch, Placement, attacker_ids, device_launch
from comlad_device import SHARES_GROUP
from comlad_server.setup.prepared import PreparedRun

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class LocalDevices:
    """The device processes of a run on this machine.

    Attributes:
        prepared: The run.
        directory: The output directory, in which the server writes the experiment file.
        state: The directory in which devices save their states, or None.
        keys: The directory of `comlad keys`, or None for a run without TLS.
        attacker_keys: The key directory of each external attacker, by device ID.
    """

    prepared: PreparedRun
    directory: Path
    state: Path | None = None
    keys: Path | None = None
    attacker_keys: Mapping[int, Path] = field(default_factory=dict)

    def launch(self, ids: Sequence[int], server: str) -> DeviceLaunch:
        """The process of these devices, for a server at HOST:PORT."""
        launch = device_launch(self.prepared.experiment, ids, self._placement(ids, server))

        command = launch.command
        if launch.program is not None:
            command = tuple(module_command(PROGRAM_MODULES[launch.program], *command[1:]))
        variables = {**launch.variables, SHARES_GROUP: "1"}
        if launch.has_script:
            variables = _script_variables() | variables
        return replace(launch, command=command, variables=variables)

    def _placement(self, ids: Sequence[int], server: str) -> Placement:
        prepared = self.prepared
        keys = self.attacker_keys.get(ids[0], self.keys)
        options = [f"--state={self.state or 'none'}", "--defer-saving"]
        return Placement(
            server=server,
            keys=None if keys is None else str(keys.absolute()),
            experiment_file=str(self.directory.absolute() / RESOLVED_FILE),
            code=[str(path) for path in code_directories(prepared.experiment)],
            cache="none",  # so that every run sends the same number of bytes during setup
            files_home=str(self.directory.absolute()) if prepared.experiment.uses_scripts else None,
            options=[*options, *_slowdown_options(prepared, ids)],
        )


@contextmanager
def local_devices(
    prepared: PreparedRun, directory: Path, state: Path | None, keys: Path | None
) -> Iterator[LocalDevices]:
    """Give each external attacker a copy of its key, which is deleted after the block.

    Raises:
        ConfigError: The devices lack their data, or an attacker's key is valid for other devices.

    Warns:
        attack-command-not-slowed: `network.compute_s` does not slow down an external attacker.
            Fix: If its timing matters, add a delay to the program in `attack.command`.
    """
    experiment = prepared.experiment
    external = attacker_ids(experiment) if isinstance(experiment.attack, ExternalAttack) else []

    fleet = prepared.fleet
    if fleet and any(fleet.computers[device].seconds for device in external):
        notice = Notice(
            "attack-command-not-slowed",
            "[network] compute_s does not slow down the [attack] command",
        )
        log_notice(logger, notice)

    with ExitStack() as stack:
        copies = {}
        if keys is not None and external:
            from comlad_deploy.keys.attackers import (
                attacker_keys,  # most runs need not load cryptography
            )

            for device in external:
                copy = attacker_keys(keys, device, byzantine=external)
                copies[device] = stack.enter_context(copy)
        yield LocalDevices(prepared, directory, state=state, keys=keys, attacker_keys=copies)


def script_environment(experiment: Experiment, device: int) -> dict[str, str]:
    """The whole environment of a script that this process runs itself, without a server."""
    launch = device_launch(experiment, [device], Placement())
    return {**process_environment(), **_script_variables(), **launch.variables}


def check_can_run(prepared: PreparedRun, per_process: int = 1) -> None:
    """Raise ConfigError if the experiment cannot run as a server and device processes."""
    experiment = prepared.experiment
    check_per_process(experiment, per_process)
    experiment.check_compatibility("processes")
    experiment.check_attack_program()
    if prepared.fleet is not None:
        prepared.fleet.network.check_emulated()
    if isinstance(experiment.attack, ExternalAttack):
        arguments = expand_home(experiment.attack.command)
        is_found = find_program(arguments[0], search_path=os.getenv("PATH")) is not None
        requirement = "must start with an executable program"
        hint = "check its path, or put a script's interpreter first"
        require(is_found, "[attack] command", arguments, requirement, hint)


def check_per_process(experiment: Experiment, per_process: int) -> None:
    """Raise ConfigError unless one process can run this many devices of the experiment."""
    require(per_process >= 1, "--per-process", per_process, "must be at least 1")
    is_valid = per_process == 1 or not experiment.uses_scripts
    hint = "each script is one device"
    require(is_valid, "--per-process", per_process, "must be 1", hint, code="conflict")


def server_command(experiment: Path, out: Path, options: Sequence[str]) -> list[str]:
    """The command line of a server that prints its events as JSON, and exits after the run."""
    files = ["--experiment", str(experiment), "--out", str(out)]
    return module_command("comlad_server", "--json", "--stay=0", *files, *options)


def module_command(module: str, *options: str) -> list[str]:
    """Return the command line that runs a comlad module at this process's log level."""
    if logger.isEnabledFor(logging.DEBUG):
        level = "debug"
    elif logger.isEnabledFor(logging.INFO):
        level = "info"
    else:
        level = "error"
    return [*RUN_MODULE, module, "--log-level", level, *options]


def local_gpus(experiment: Experiment) -> list[str]:
    """The GPUs of this machine that an experiment's devices get."""
    problem = experiment.problem
    return visible_gpus(problem.gpu_count() if isinstance(problem, Torch) else None)


def libraries_of(experiment: Experiment) -> tuple[str, ...]:
    """The large libraries that every process of a run needs, and that are safe to fork."""
    # Importing transformers or peft may initialize CUDA, which a fork could then no longer use.
    return ("torch",) if isinstance(experiment.problem, Torch) else ()


def _script_variables() -> dict[str, str]:
    """The variables that adapt a script to this machine, which runs all devices."""
    variables = {
        "OMP_NUM_THREADS": os.environ.get("OMP_NUM_THREADS", "1"),  # as with torchrun
        "PATH": program_search_path(),
        "PYTHONUNBUFFERED": "1",
    }
    if "WORLD_SIZE" in os.environ:  # the scripts are not ranks of the job that runs comlad
        variables |= {"WORLD_SIZE": "1", "RANK": "0"}
    return variables


def _slowdown_options(prepared: PreparedRun, ids: Sequence[int]) -> list[str]:
    """The options that emulate [network] compute_s. The slowest device sets a process's pace."""
    fleet = prepared.fleet
    if fleet is None:
        return []
    computers = [fleet.computers[device] for device in ids]
    slowest = max(computers, key=lambda computer: (computer.seconds, computer.jitter))
    if not slowest.seconds:
        return []
    seconds = slowest.seconds * fleet.gradients
    return [f"--step-seconds={seconds}", f"--step-jitter={slowest.jitter}"]
