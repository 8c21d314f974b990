"""The attack `filter`: a program in any language turns each honest update into a malicious one.

docs/guides/attackers.md specifies the messages, and examples/attacker has two programs.
"""

import shlex
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import MISSING, dataclass, fields, replace
from functools import cached_property
from os.path import isfile
from pathlib import Path, PurePath
from typing import Annotated, Any, Self, TypeGuard

import numpy as np

from comlad.algorithms.attacks._interface import AttackCapabilities, Vector, View
from comlad.config.checks import require
from comlad.config.fields import Validated
from comlad.config.origins import normalized_path
from comlad.errors import AttackError, ConfigError
from comlad.paths import expand_home
from comlad.system.filters import FilterError, FilterPrograms
from comlad.system.portability import require_posix
from comlad.system.programs import find_program

# The round, the device, the number of values per vector, and whether the statistics follow.
_HEADER = struct.Struct("<4I")
_VALUE = np.dtype("<f8")

_Timeout = Annotated[float, lambda seconds: 0 < seconds <= 86400, "must be in (0, 86400]"]


@dataclass(frozen=True)  # without slots, because `_programs` is a cached property
class Filter(Validated):
    """The output of a custom program that reads the honest vector, in any language.

    Each Byzantine device starts one instance of the program, which runs until its input ends. A
    request on its standard input is a header of four 32-bit unsigned integers (round, device,
    length, statistics), followed by the honest vector as float64. The reply on its standard output
    is the same header, followed by the malicious vector. All numbers are little-endian.

    Attacker knowledge: its own honest vector; with `statistics`, the mean and the standard
    deviation of the vectors of all honest devices.

    Args:
        command: The program and its arguments. A program without a slash is looked up on the PATH.
            A word may start with `~/`, the home directory on the machine that runs the attacker.
        statistics: Whether each request also contains the honest mean and standard deviation.
        timeout_s: The number of seconds after which a program that neither reads nor writes counts
            as stalled.
        directory: The working directory of the program (default: that of the file with `command`).
    """

    command: tuple[str, ...]
    statistics: bool = False
    timeout_s: _Timeout = 10.0
    directory: str | None = None

    def __post_init__(self) -> None:
        Validated.__post_init__(self)
        require(bool(self.command), "command", [], "must name a program")

    @property
    def capabilities(self) -> AttackCapabilities:
        return AttackCapabilities(uses_honest_vectors=self.statistics, runs_program=True)

    def __call__(self, view: View) -> Vector:
        """Return the program's reply as float64, shape (width,).

        Raises:
            AttackError: The program cannot start, exits, stalls, or writes a malformed reply.
        """
        vectors = [view.honest]
        if self.statistics:
            vectors += [view.honest_vectors.mean, view.honest_vectors.deviation]
        request = [np.ascontiguousarray(vector, _VALUE).data for vector in vectors]

        length = len(view.honest)
        header = _HEADER.pack(view.round, view.device, length, self.statistics)
        malicious = np.empty(length, _VALUE)
        try:
            self._programs.exchange(view.device, header, request, malicious.data)
        except FilterError as error:
            reason = f"in round {view.round}, the filter `{shlex.join(self.command)}` {error}"
            raise AttackError(view.device, reason) from error
        return malicious

    def resolve_paths(self, directory: PurePath) -> Self:
        """Return a copy with an absolute `directory`; a relative one starts from the argument."""
        path = Path(directory, self.directory or "")
        return replace(self, directory=normalized_path(path.absolute()))

    def check_program(self) -> None:
        """Raise ConfigError unless this machine has the program."""
        require_posix('the attack "filter"', "use a built-in attack or a Python plug-in")
        directory = self._working_directory
        if not directory.is_dir():
            message = f"[attack] directory {directory} does not exist; correct or remove the key"
            raise ConfigError(message, key="attack.directory", code="unreadable")

        name = expand_home(self.command)[0]
        if find_program(name, directory) is None:
            message = (
                f"[attack] command: {name!r} is not an executable program on the PATH or in "
                f'{directory}; build it, run chmod +x on it, and write ["./PROGRAM", "ARGUMENT"]'
            )
            raise ConfigError(message, key="attack.command", code="unavailable")

    def files(self) -> list[Path]:
        """The program and the files that its arguments name, which determine the attack."""
        name, *arguments = expand_home(self.command)
        directory = self._working_directory
        paths = [directory / argument for argument in arguments]
        if program := find_program(name, directory):
            paths.append(Path(program))
        return [path for path in paths if isfile(path)]

    def close(self) -> None:
        """End the running instances of the program."""
        self._programs.close()

    @property
    def _working_directory(self) -> Path:
        return Path(self.directory or "").absolute()

    @cached_property
    def _programs(self) -> FilterPrograms:
        return FilterPrograms(expand_home(self.command), self._working_directory, self.timeout_s)


def runs_program(attack: object) -> TypeGuard[Filter]:
    """Return True if the attack starts a program. It then has the members of `Filter`."""
    return AttackCapabilities.of(attack).runs_program


def needs_command(attack_class: type[Any]) -> bool:
    """Return True if a class of attacks has no default program, so that users must name one."""
    defaults = {field.name: field.default for field in fields(attack_class)}
    return defaults.get("command") is MISSING


@contextmanager
def closing_attack(attack: object) -> Iterator[None]:
    """End the programs of an attack after the block, so that the next run starts new ones."""
    try:
        yield
    finally:
        if runs_program(attack):
            attack.close()
