"""Refuse a program that is given as the kind of an attack, and show the setting that runs it.

comlad does not start such a program, because it could be a filter or a whole device.
"""

import os
import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from comlad.algorithms.attacks import ATTACKS
from comlad.config import file_origins, inline_toml, is_reference, origin_of
from comlad.errors import ConfigError, brief
from comlad.system.paths import is_path


class ProgramAsAttack(NamedTuple):
    """A program in the place of an attack's kind.

    Attributes:
        kind: The text that the user has written.
        command: The command of a filter that runs the program.
    """

    kind: str
    command: list[str]

    @classmethod
    def find(cls, attack: object) -> "ProgramAsAttack | None":
        """The program that an [attack] table or a kind names; None if it names none."""
        kind = attack.get("kind") if isinstance(attack, Mapping) else attack
        if not isinstance(kind, str) or kind in ATTACKS.builtin:
            return None

        path = origin_of(kind) / kind
        if is_reference(kind) and not _has_shebang(path):
            return None
        if is_path(kind):
            return cls(kind, [kind] if os.path.isfile(path) else kind.split())
        if os.path.isfile(path) and kind not in ATTACKS.kinds():
            return cls(kind, [f"./{kind}"])
        return None

    @property
    def path(self) -> Path:
        return origin_of(self.kind) / os.path.expanduser(self.command[0])

    @property
    def toml_line(self) -> str:
        return f'attack = {{ kind = "filter", command = {inline_toml(self.command)} }}'

    def shell_argument(self, key: str) -> str:
        """KEY=COMMAND, quoted for a shell."""
        return shlex.quote(f"{key}={inline_toml(self.command)}")

    def error(self, fix: str, *, host_path: Path | None = None) -> ConfigError:
        """The error with its remedy. In a container, `host_path` is the user's name for `path`."""
        if os.path.isfile(self.path) and not os.access(self.path, os.X_OK):
            fix = f"run chmod +x {shlex.quote(str(host_path or self.path))}, and {fix}"
        problem = f"{brief(self.kind)} is a program, not a kind of attack"
        message = f"{problem}; to run it as a filter, {fix}"
        return ConfigError(message, key="attack.kind", code="wrong-type")


def refuse_program_as_attack(attack: object) -> None:
    """Raise ConfigError if the [attack] of a file or of --set names a program as its kind."""
    program = ProgramAsAttack.find(attack)
    if program is None:
        return
    if file_origins(program.kind):
        raise program.error(f"set {program.toml_line}")
    command = program.shell_argument("attack.command")
    raise program.error(f"use --set attack.kind=filter --set {command}")


def _has_shebang(path: Path) -> bool:
    """Return True for a script, as opposed to a plugin file whose class name was forgotten."""
    return os.path.isfile(path) and os.access(path, os.R_OK) and path.read_bytes().startswith(b"#!")
