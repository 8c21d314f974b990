"""Resolve and validate the experiment of a Compose cluster.

The experiment file is the source of truth. A variable changes a setting only if the user has set
it, and `Plan.describe` shows each change. A variable that would have no effect is refused.
"""

import json
import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from comlad.algorithms.attacks import runs_program
from comlad.config.arguments import format_ids, parse_ids
from comlad.config.checks import error_context, require
from comlad.config.names import refuse_removed
from comlad.config.origins import written_in
from comlad.config.overrides import Override
from comlad.config.toml import read_toml
from comlad.errors import ConfigError
from comlad.experiment.experiment import Experiment, ExternalAttack
from comlad.experiment.toml_tables import (
    changed_tables,
    read_experiment,
    selects_external_attack,
    write_experiment,
)
from comlad.paths import is_path
from comlad_cli.compose.files import share_experiment
from comlad_cli.compose.volumes import Variables, Volumes
from comlad_server.setup.checks import check_weights
from comlad_server.setup.features.scripts import check_local_devices
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun

# An image with this label declares that its command is a filter.
_FILTER_LABEL = ("comlad.attack", "filter")
_DEFAULT_COMMAND = ["comlad", "--help"]  # the CMD of deploy/docker/Dockerfile


@dataclass(frozen=True, slots=True)
class AttackerImage:
    """The image in ATTACKER_IMAGE, as `docker image inspect` describes it.

    Attributes:
        command: Its ENTRYPOINT and CMD; empty if it has no program of its own.
        directory: Its working directory.
        is_filter: Whether its label declares that `command` is a filter.
        has_comlad: Whether it was built on the comlad image.
    """

    name: str
    command: list[str]
    directory: str
    is_filter: bool
    has_comlad: bool

    @classmethod
    def from_variables(cls, variables: Variables) -> AttackerImage | None:
        name = variables.get("ATTACKER_IMAGE")
        if not name:
            return None
        if not variables.get("ATTACKER_CONFIG"):
            problem = "this Compose file runs all devices in the comlad image"
            raise ConfigError(f"{problem}; use make cluster-demo ATTACKER_IMAGE={name}")

        config = json.loads(variables["ATTACKER_CONFIG"])
        labels = config.get("Labels") or {}
        command = [*(config.get("Entrypoint") or ()), *(config.get("Cmd") or ())]
        return cls(
            name=name,
            command=[] if command == _DEFAULT_COMMAND else command,
            directory=config.get("WorkingDir") or "/",
            is_filter=_FILTER_LABEL in labels.items(),
            has_comlad=labels.get("org.opencontainers.image.title") == "comlad",
        )


@dataclass(frozen=True, slots=True)
class Plan:
    """Everything that the containers of a cluster need to agree on.

    Attributes:
        experiment: The experiment with the user's changes. Its paths are those in the containers.
        file: The experiment file, from which relative paths start.
        changes: The overrides that each variable has made, by the variable's name.
        image: The image of the Byzantine devices, or None for the comlad image.
        notes: Lines about the files that were copied for the containers.
    """

    experiment: Experiment
    file: Path
    changes: Mapping[str, Sequence[Override]]
    image: AttackerImage | None
    notes: Sequence[str]

    @property
    def attack_directory(self) -> str:
        """The working directory of an external attacker."""
        if self.image is not None and "ATTACKER_IMAGE" in self.changes:
            return self.image.directory
        return str(self.file.parent)

    def describe(self) -> list[str]:
        """The effective settings, and the variables that have changed them."""
        experiment = self.experiment
        lines = [f"{self.file}: {experiment.devices.count} devices, {experiment.rounds} rounds"]
        for variable, overrides in self.changes.items():
            lines.append(f"  {variable} sets {', '.join(map(str, overrides))}")
        lines.append(f"  Byzantine devices: {self._describe_attackers()}")
        if experiment.devices.tolerated != experiment.devices.byzantine_count:
            lines.append(f"  the defense assumes f = {experiment.devices.tolerated}")
        return [*lines, *self.notes]

    def _describe_attackers(self) -> str:
        experiment = self.experiment
        devices = experiment.devices
        if not devices.byzantine_count:
            return "none"
        if devices.redraw:
            who = f"{devices.byzantine_count}, redrawn in every round"
        else:
            who = format_ids(experiment.byzantine)

        attack = experiment.attack
        if isinstance(attack, ExternalAttack):
            what = f"the external device `{shlex.join(attack.command)}`"
        elif runs_program(attack):
            what = f"the filter `{shlex.join(attack.command)}`"
        else:
            table = write_experiment(experiment)["attack"]
            parameters = [f"{key}={value}" for key, value in table.items() if _is_own(attack, key)]
            what = " ".join([table["kind"], *parameters])
        where = f" in the image {self.image.name}" if self.image else ""
        return f"{who}; attack: {what}{where}"


def _is_own(attack: object, key: str) -> bool:
    """Return True for a plain parameter of the attack's kind."""
    return isinstance(getattr(attack, key, None), int | float | str)


def read_plan(volumes: Volumes, variables: Variables) -> Plan:
    """Apply the user's variables to the experiment file, and share its files with the containers.

    Raises:
        ConfigError: The file or a variable is invalid, or a cluster cannot run the experiment.
    """
    if table := variables.get("TABLE"):
        is_positive = re.fullmatch(r"\d*\.?\d+", table) is not None and float(table) > 0
        require(is_positive, "TABLE", table, "must be a number of seconds, such as 5")
    if variables.get("DATA"):
        refuse_removed("variable", "DATA", key="DATA")

    name = variables.get("EXPERIMENT") or "experiment.toml"
    is_relative = not Path(name).is_absolute() and ".." not in Path(name).parts
    hint = "make cluster-demo accepts any path"
    require(is_relative, "EXPERIMENT", name, "must be a relative path in EXPERIMENT_ROOT", hint)
    source = volumes.experiment / name
    tables = read_toml(source)

    image = AttackerImage.from_variables(variables)
    changes = _changes(variables, image, tables, source.parent)
    overrides = [override for group in changes.values() for override in group]
    tables = changed_tables(tables, overrides, source.parent)

    root, notes = share_experiment(volumes, Path(name), tables)
    file = root / name

    with error_context(f"{' with '.join([str(file), *changes])}:"):
        experiment = read_experiment(tables, file.parent)
    plan = Plan(experiment, file=file, changes=changes, image=image, notes=notes)
    _check_variables(plan)
    _check_supported(plan)
    return plan


def load_data(plan: Plan) -> PreparedRun:
    """Load all data of the run; raises ConfigError for anything that a container would refuse."""
    with error_context(f"{plan.file}:"):
        prepared = prepare(plan.experiment)
    check_weights(prepared)
    return prepared


def _changes(
    variables: Variables, image: AttackerImage | None, tables: Mapping[str, Any], directory: Path
) -> dict[str, list[Override]]:
    """Translate the variables that are set into overrides."""
    changes = {}
    if count := variables.get("DEVICES"):
        changes["DEVICES"] = [Override.from_text("devices.count", count)]
    if "BYZANTINE" in variables:  # an empty list removes the attackers
        ids = _parse_attacker_ids(variables["BYZANTINE"].strip())
        changes["BYZANTINE"] = [Override("devices.byzantine", list(ids))]
    if rounds := variables.get("ROUNDS"):
        changes["ROUNDS"] = [Override.from_text("rounds", rounds)]

    kind = variables.get("ATTACK")
    parameters = _parse_attack_parameters(variables.get("ATTACK_PARAMETERS", ""))
    if image is not None:
        old_attack = tables.get("attack")
        has_command = isinstance(old_attack, Mapping) and "command" in old_attack
        sets_command = any(parameter.key == "attack.command" for parameter in parameters)
        if not sets_command and (image.is_filter or not has_command):
            old_kind = old_attack.get("kind") if isinstance(old_attack, Mapping) else None
            filter_kind = _filter_kind(image, kind, old_kind=old_kind, directory=directory)
            changes["ATTACKER_IMAGE"] = _attack_of(image, filter_kind)
    if kind:
        changes["ATTACK"] = [Override("attack.kind", kind)]
    if parameters:
        changes["ATTACK_PARAMETERS"] = parameters
    return changes


def _parse_attacker_ids(text: str) -> tuple[int, ...]:
    """Parse BYZANTINE. A bare number is refused, because it is a count in an experiment file."""
    if re.fullmatch(r"[0-9]{1,10}", text):
        fix = "write BYZANTINE='[3]' for device 3, or BYZANTINE=0-2 for three devices"
        raise ConfigError(f"BYZANTINE={text} could be an ID or a count; {fix}")
    if text.startswith("[") and text.endswith("]"):
        text = text[1:-1].strip()
    return parse_ids("BYZANTINE", text) if text else ()


def _parse_attack_parameters(text: str) -> list[Override]:
    """Parse space-separated NAME=VALUE pairs. A value may contain spaces, as in ["a", "b"]."""
    if not text.strip():
        return []
    parameters = re.split(r"\s+(?=[\w.]+=)", text.strip())
    is_valid = re.match(r"[\w.]+=", parameters[0]) is not None
    require(is_valid, "ATTACK_PARAMETERS", text, "must be NAME=VALUE pairs, such as factor=-10")
    return [Override.parse(f"attack.{parameter}") for parameter in parameters]


def _filter_kind(
    image: AttackerImage, kind: str | None, *, old_kind: str | None, directory: Path
) -> str | None:
    """The kind of attack that runs an image's program; None if the program is a whole device.

    Args:
        kind: The value of ATTACK.
        old_kind: The kind in the experiment file.
        directory: The directory of that file, from which a plugin's path starts.
    """

    def takes_command(candidate: str | None) -> bool:
        return not selects_external_attack(["command"], written_in({"kind": candidate}, directory))

    if kind and not takes_command(kind):
        message = f"ATTACK={kind} would not run the program of ATTACKER_IMAGE; set only one of them"
        raise ConfigError(message, code="conflict")
    if kind:
        return kind
    if not image.is_filter:
        return None
    return old_kind if takes_command(old_kind) else "filter"


def _attack_of(image: AttackerImage, filter_kind: str | None) -> list[Override]:
    """The overrides that make an image's own command the attack."""
    if not image.command:
        problem = f"the image {image.name} has no program of its own"
        raise ConfigError(f"{problem}; give it a CMD, as in examples/attacker/Dockerfile")

    program, *arguments = image.command
    if is_path(program):
        program = str(Path(image.directory, program))
    # The arguments name files in the image, even if the experiment's folder has the same names.
    command = Override("attack.command", written_in([program, *arguments], Path(image.directory)))
    if filter_kind is not None:
        return [
            Override("attack.kind", filter_kind),
            command,
            Override("attack.directory", image.directory),
        ]
    return [command]


def _check_variables(plan: Plan) -> None:
    """Refuse the variables that would have no effect."""
    experiment = plan.experiment
    attack_variables = [name for name in plan.changes if name in ("ATTACK", "ATTACK_PARAMETERS")]
    if plan.image is not None:
        attack_variables.append("ATTACKER_IMAGE")
    if attack_variables and not experiment.devices.byzantine_count:
        problem = f"{attack_variables[0]} has no effect, because no device is Byzantine"
        raise ConfigError(f"{problem}; add their IDs, as in BYZANTINE='[0]'", code="conflict")

    image = plan.image
    if image is None or isinstance(experiment.attack, ExternalAttack):
        return
    if not runs_program(experiment.attack):
        message = "ATTACK would not run a program of ATTACKER_IMAGE; set only one of them"
        raise ConfigError(message, code="conflict")
    if not image.has_comlad:
        problem = f"a filter runs under comlad-byzantine, which the image {image.name} lacks"
        fix = "build it on the comlad image, as in examples/attacker/Dockerfile"
        raise ConfigError(f"{problem}; {fix}", code="unavailable")


def _check_supported(plan: Plan) -> None:
    """Refuse the settings that the containers would not follow."""
    experiment = plan.experiment
    with error_context(f"{plan.file}:"):
        experiment.check_compatibility("processes")
        if experiment.network is not None:
            message = "containers do not emulate [network]; remove the table, or use comlad run"
            raise ConfigError(message, key="network", code="conflict")
        check_local_devices(experiment)
        attack = experiment.attack
        command = attack.command if isinstance(attack, ExternalAttack) else ()
        if any(word.startswith("~/") for word in command):
            problem = '[attack] command uses "~/", but containers cannot read your home directory'
            fix = "put the files next to the experiment, and use relative paths"
            raise ConfigError(f"{problem}; {fix}", key="attack.command", code="conflict")
