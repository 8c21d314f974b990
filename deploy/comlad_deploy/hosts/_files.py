"""Select the experiment's files for a host, and rewrite their paths.

A host gets only files that the experiment names, and the local modules that these import. It never
gets a whole directory. The files keep their positions relative to each other.

An honest host gets the plugins that run on devices, a local pretrained model, and the code of the
training script. A script's other arguments are paths on the host, because they may name private
data. A host with attackers also gets the attack, and the experiment file with its seed. If the
attack needs all training data, the host gets the loaded arrays, and never their source.
"""

import ast
import os
import sys
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import tomli_w

from comlad.algorithms.attacks import ATTACKS, AttackCapabilities, runs_program
from comlad.config import import_root, is_reference, source_digests
from comlad.experiment import (
    Experiment,
    ExternalAttack,
    code_directories,
    python_files,
    write_experiment,
)
from comlad.problems import Pretrained
from comlad.problems.datasets import is_on_devices
from comlad_deploy.agent.messages import FILES, RUN_DIRECTORY
from comlad_server.messages import shared_welcome
from comlad_server.setup import PreparedRun, subsets_for

_CODE_SUFFIXES = (".py", ".sh")


@dataclass(frozen=True, slots=True)
class HostFiles:
    """The files that a host gets.

    Attributes:
        paths: Their absolute paths on this machine.
        root: The directory that becomes the top of their bundle.
    """

    paths: frozenset[Path]
    root: Path

    @classmethod
    def of(cls, paths: Iterable[Path]) -> "HostFiles":
        paths = frozenset(paths)
        # Include the directory above a package or a model, whose name must be kept.
        parents = [import_root(path).parent for path in paths]
        return cls(paths, root=Path(os.path.commonpath(parents or [Path("/")])))

    def by_name(self) -> dict[str, Path]:
        return {path.relative_to(self.root).as_posix(): path for path in self.paths}

    def contains(self, path: Path) -> bool:
        """Return True if the host gets this file, or a file in this directory."""
        is_inside = path.is_relative_to(self.root)
        return is_inside and any(file.is_relative_to(path) for file in self.paths)

    def relative(self, path: Path) -> str:
        """The path on the host, relative to the agent's directory."""
        return Path(FILES, path.relative_to(self.root)).as_posix()

    def remote(self, path: Path) -> str:
        """The path on the host, with a placeholder for the agent's directory."""
        return f"{RUN_DIRECTORY}/{self.relative(path)}"

    def command(self, words: Sequence[str], directory: Path) -> tuple[str, ...]:
        """Rewrite a command that would run in a local directory."""
        code = set(_named_code(words, directory))
        rewritten = []
        for word in words:
            path = _resolved(directory / word)
            rewritten.append(self.remote(path) if path in code else word)
        return _without_local_environment(rewritten)


def select_files(prepared: PreparedRun, attackers: Sequence[Sequence[int]]) -> HostFiles:
    """The files for a host that runs these attacking processes, if any, and honest ones."""
    experiment = prepared.experiment
    paths = set(_device_plugins(prepared))
    if isinstance(experiment.problem, Pretrained):
        paths.update(experiment.problem.local_files)
    if experiment.devices.command is not None:
        paths.update(_code_of(experiment.devices.command, script_directory(experiment)))
    if not attackers:
        return HostFiles.of(paths)

    attack = experiment.attack
    if isinstance(attack, ExternalAttack):
        paths.update(_code_of(attack.command, Path.cwd()))
        return HostFiles.of(paths)

    paths.update(python_files(experiment))  # reading the experiment file loads all of them
    if runs_program(attack):
        directory = Path(attack.directory or "")
        paths.update(_code_of(attack.command, directory))
        arguments = (directory / word for word in attack.command[1:] if not os.path.isabs(word))
        paths.update(_resolved(path) for path in arguments if os.path.isfile(path))
    return HostFiles.of(paths)


def needs_training_data(prepared: PreparedRun, attackers: Sequence[Sequence[int]]) -> bool:
    """Return True if these attacking processes may need more data than the server sends them."""
    experiment = prepared.experiment
    attack = experiment.attack
    if not attackers or attack is None or isinstance(attack, ExternalAttack):
        return False
    if is_on_devices(experiment.problem):
        return False
    if getattr(attack, "trigger", None) is not None:  # a backdoor needs the data's encoding
        return True

    capabilities = AttackCapabilities.of(attack)
    # A plugin file may use data without declaring that.
    is_plugin = is_reference(ATTACKS.kind_of(attack))
    may_use_data = capabilities.uses_honest_vectors or capabilities.uses_gradients or is_plugin
    subset_counts = (len(subsets_for(prepared, ids)) for ids in attackers)
    return may_use_data and any(count < experiment.devices.count for count in subset_counts)


def attacker_experiment(experiment: Experiment, files: HostFiles) -> str:
    """The text of the experiment file for a host with attackers."""

    def relocated(value: Any) -> Any:
        match value:
            case dict():
                return {key: relocated(item) for key, item in value.items()}
            case list():  # strings in a list are column or class names, not paths
                return [relocated(item) if isinstance(item, dict) else item for item in value]
            case str() if os.path.isabs(value):
                path, _, name = value.rpartition(":") if is_reference(value) else (value, "", "")
                if files.contains(_resolved(Path(path))):
                    moved = f"./{files.relative(_resolved(Path(path)))}"
                    return f"{moved}:{name}" if name else moved
        return value

    devices = replace(experiment.devices, command=None, directory=None, names=None)
    tables = write_experiment(replace(experiment, devices=devices))
    for name in tables.keys() - {"name", "script"}:  # their strings are never paths to comlad
        tables[name] = relocated(tables[name])

    attack = experiment.attack
    if runs_program(attack):
        directory = _resolved(Path(attack.directory or ""))
        if not files.contains(directory):
            tables["attack"]["directory"] = "."
        tables["attack"]["command"] = _filter_command(attack.command, directory, files)
    return tomli_w.dumps(tables)


def remote_code_directories(experiment: Experiment, files: HostFiles) -> list[str]:
    """The --code directories on the host."""
    return [files.remote(path) for path in code_directories(experiment) if files.contains(path)]


def script_directory(experiment: Experiment) -> Path:
    return _resolved(Path(experiment.devices.directory or ""))


def imported_modules(files: HostFiles) -> tuple[set[str], set[str]]:
    """The top-level modules that the Python files import at their start, and anywhere."""
    at_start: set[str] = set()
    anywhere: set[str] = set()
    for path in files.paths:
        if path.suffix == ".py":
            with suppress(SyntaxError, ValueError):  # running the file reports the error
                module = ast.parse(path.read_bytes())
                at_start.update(_modules_in(module.body))
                anywhere.update(_modules_in(ast.walk(module)))
    return at_start, anywhere


def _modules_in(nodes: Iterable[ast.AST]) -> list[str]:
    names = []
    for node in nodes:
        if isinstance(node, ast.Import):
            names += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom) and node.module and node.level == 0:
            names.append(node.module)
    return [name.partition(".")[0] for name in names]


def _device_plugins(prepared: PreparedRun) -> list[Path]:
    """The Python files that the server announces to every device."""
    welcome = shared_welcome(prepared)
    files = list(welcome.local_steps.optimizer_files)
    for component in (welcome.problem, welcome.coding, welcome.estimator, *welcome.compressors):
        files.extend(component.files)
    announced = {(Path(file.name).name, file.sha256) for file in files}

    digests = python_files(prepared.experiment)
    return [path for path, digest in digests.items() if (path.name, digest) in announced]


def _code_of(command: Sequence[str], directory: Path) -> set[Path]:
    """The local code that a command runs, with the local modules that it imports."""
    paths = {*_named_code(command, directory), *_named_modules(command, directory)}
    for path in list(paths):
        if path.suffix == ".py":
            paths.update(import_root(path) / name for name in source_digests(path))
    return paths


def _named_code(command: Sequence[str], directory: Path) -> list[Path]:
    """The scripts among the words of a command, and its program if that has a relative path."""
    program, *arguments = command
    words = [word for word in arguments if word.endswith(_CODE_SUFFIXES)]
    is_relative = "/" in program and not os.path.isabs(program)
    if is_relative or program.endswith(_CODE_SUFFIXES):
        words.append(program)
    return [_resolved(directory / word) for word in words if os.path.isfile(directory / word)]


def _named_modules(command: Sequence[str], directory: Path) -> list[Path]:
    """The local file that a command such as `python -m package.train` runs."""
    if "-m" not in command[:-1]:
        return []
    path = command[command.index("-m") + 1].replace(".", "/")
    candidates = (directory / f"{path}.py", directory / path / "__main__.py")
    return [_resolved(candidate) for candidate in candidates if os.path.isfile(candidate)]


def _filter_command(command: Sequence[str], directory: Path, files: HostFiles) -> list[str]:
    """Rewrite the paths in the command of a filter, which runs in its `directory`."""
    start = files.relative(directory) if files.contains(directory) else "."
    words = []
    for position, word in enumerate(command):
        path = _resolved(directory / word)
        is_on_search_path = position == 0 and "/" not in word
        if path in files.paths and not is_on_search_path:
            words.append("./" + os.path.relpath(files.relative(path), start))
        else:
            words.append(word)
    return list(_without_local_environment(words))


def _without_local_environment(command: Sequence[str]) -> tuple[str, ...]:
    """Let the host find a program of this machine's Python environment in its own environment."""
    program, *arguments = command
    if program == sys.executable:
        program = "python"
    elif os.path.dirname(program) == os.path.dirname(sys.executable):
        program = os.path.basename(program)
    return (program, *arguments)


def _resolved(path: Path) -> Path:
    """The real path of a file. Python also resolves a script's link to find its imports."""
    return Path(os.path.realpath(path))
