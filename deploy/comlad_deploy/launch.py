"""The command and the environment of a device process, for every launcher.

A launcher describes where a device runs in a `Placement`, calls `device_launch`, and starts the
result. It never chooses a program, an attack or a COMLAD_ variable itself. Nothing here reads a
file or this process's environment, so the device may run on a different host.
"""

import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Literal

from comlad.config.arguments import format_ids, split_address
from comlad.experiment.experiment import Experiment, ExternalAttack
from comlad.rounds.roles import process_groups
from comlad.system.files import FILES_HOME
from comlad_device.launcher.launcher import identity_variables

Program = Literal["comlad-device", "comlad-byzantine"]
Groups = tuple[tuple[int, ...], ...]  # the device IDs of each process


@dataclass(frozen=True, slots=True, kw_only=True)
class Placement:
    """The addresses and paths that a device process sees where it runs.

    Attributes:
        server: The server's HOST:PORT, or None if the launcher runs a script without a server.
        keys: The directory with the device's key, or None to connect without TLS.
        experiment_file: The server's experiment file. Only attackers are told about it.
        training_data: A file from which attackers read the loaded training data, or None if they
            read the experiment's data source.
        code: The directories with the experiment's Python files and models.
        cache: The directory for downloaded datasets, "none", or None for the default.
        state_home: The directory for the state that a run needs to keep, or None for the default.
        files_home: The directory that contains `run.directory`, or None for the state's directory.
        options: Further options of comlad's own programs, such as the log format.
        script_wrapper: The words that precede the command of a training script.
    """

    server: str | None = None
    keys: str | None = None
    experiment_file: str = "experiment.toml"
    training_data: str | None = None
    code: Sequence[str] = ()
    cache: str | None = None
    state_home: str | None = None
    files_home: str | None = None
    options: Sequence[str] = ()
    script_wrapper: Sequence[str] = ()


@dataclass(frozen=True, slots=True, eq=False)
class DeviceLaunch:
    """How to start one device process.

    Attributes:
        ids: The devices that the process runs.
        program: The first word of `command`, or None for an external `attack.command`.
        command: The whole command line.
        variables: The environment variables to set. A training script inherits them.
        has_script: Whether the process starts a training script.
    """

    ids: tuple[int, ...]
    program: Program | None
    command: tuple[str, ...]
    variables: Mapping[str, str]
    has_script: bool = False

    def shell_lines(self) -> list[str]:
        """The lines with which a POSIX shell becomes this process, so that signals reach it."""
        assignments = [f"{name}={value}" for name, value in self.variables.items()]
        return [shlex.join(["export", *assignments]), shlex.join(["exec", *self.command])]


def device_launch(experiment: Experiment, ids: Sequence[int], placement: Placement) -> DeviceLaunch:
    """Return the command and the variables of the process that runs these devices.

    Args:
        experiment: Determines the devices' role, their attack and their script.
        ids: One of the groups that `device_processes` returns.
        placement: Where the process runs.
    """
    ids = tuple(ids)
    variables = identity_variables(ids, experiment.devices.count) | _variables_of(placement)
    is_attacker = ids[0] in attacker_ids(experiment)
    if is_attacker and isinstance(experiment.attack, ExternalAttack):
        return DeviceLaunch(ids, None, experiment.attack.command, variables)

    program: Program = "comlad-byzantine" if is_attacker else "comlad-device"
    command: list[str] = [program]
    if is_attacker:  # the file contains the seed, which honest devices must not know
        command.append(f"--experiment={placement.experiment_file}")
        if placement.training_data is not None:
            command.append(f"--training-data={placement.training_data}")

    # The variables alone would not do, because only options override the arguments of comlad.join.
    command.append(f"--device={format_ids(ids)}")
    if placement.server is not None:
        command.append(f"--server={placement.server}")
    command.append("--insecure" if placement.keys is None else f"--keys={placement.keys}")

    command += [f"--code={directory}" for directory in placement.code]
    command += placement.options

    script = experiment.devices.command
    if script is not None:
        command += ["--", *placement.script_wrapper, *script]
    return DeviceLaunch(ids, program, tuple(command), variables, has_script=script is not None)


def device_processes(experiment: Experiment, per_process: int = 1) -> tuple[Groups, Groups]:
    """The device IDs of each honest process, and of each Byzantine process."""
    honest, byzantine = process_groups(experiment.devices, experiment.seed, per_process)
    if isinstance(experiment.attack, ExternalAttack):  # its command runs once per device
        byzantine = tuple((device,) for device in chain.from_iterable(byzantine))
    if experiment.network is None:
        return honest, byzantine
    return experiment.network.split(honest), experiment.network.split(byzantine)


def attacker_ids(experiment: Experiment) -> list[int]:
    """The IDs of the devices that run the attack, in some rounds or in all."""
    _, groups = process_groups(experiment.devices, experiment.seed, per_process=1)
    return list(chain.from_iterable(groups))


def container_placement(
    *,
    server: str,
    experiment_file: str,
    code: Sequence[str],
    script_directory: str,
    options: Sequence[str],
) -> Placement:
    """The placement in comlad's image, with the key in /keys and a writable volume in /state.

    `script_directory` has the files of a training script. See `Placement` for the other arguments.
    """
    return Placement(
        server=server,
        keys="/keys",
        experiment_file=experiment_file,
        code=code,
        cache="/state/datasets",
        state_home="/state",
        options=options,
        script_wrapper=("cluster-script", script_directory),
    )


def _variables_of(placement: Placement) -> dict[str, str]:
    """The environment variables that describe a placement, without the unset ones."""
    server = placement.server
    variables = {
        "COMLAD_SERVER": server,
        # A launcher connects its devices directly. A proxy could not resolve the server's name.
        "no_grpc_proxy": None if server is None else split_address(server)[0],
        "COMLAD_KEYS": placement.keys,
        "COMLAD_CACHE": placement.cache,
        "XDG_STATE_HOME": placement.state_home,
        FILES_HOME: placement.files_home,
    }
    return {name: value for name, value in variables.items() if value is not None}
