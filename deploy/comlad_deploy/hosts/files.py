"""Select the experiment's files for a host, and rewrite their paths.

A host gets only files that the experiment names, and the local modules that these import. The files
keep their positions relative to each other, so a script starts in a copy of its own directory.

An honest host gets the plugins that run on devices, the code of the training script, and
`devices.files`. A script's other arguments are not sent, because they may name private data. A host
with attackers also gets the attack, and the experiment file with its seed. If the attack needs all
training data, the host gets the loaded arrays, and never their source.
"""

import os
import sys
from collections.abc import Sequence, Set
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import tomli_w

from comlad.algorithms.attacks import ATTACKS, AttackCapabilities, runs_program
from comlad.experiment.experiment import Experiment, ExternalAttack
from comlad.experiment.toml_tables import code_directories, python_files, write_experiment
from comlad.paths import is_path
from comlad.plugins.files import import_root, is_reference
from comlad_deploy.agent.messages import FILES, HOME_DIRECTORY, RUN_DIRECTORY
from comlad_deploy.device_files import refuse_private_key
from comlad_deploy.hosts.listed_files import listed_paths
from comlad_deploy.script_code import code_of, named_code
from comlad_server.network.connections.welcome import shared_welcome
from comlad_server.setup.distribution import subsets_for
from comlad_server.setup.prepared import PreparedRun


@dataclass(frozen=True, slots=True)
class HostFiles:
    """The files that a host gets. All paths are absolute paths on this machine.

    Attributes:
        paths: The files.
        listed: The files among them that only `devices.files` selects.
        folders: The directories that must exist on the host, even if they are empty.
        root: The directory that becomes the run's directory on the host.
    """

    paths: frozenset[Path]
    listed: frozenset[Path]
    folders: frozenset[Path]
    root: Path

    @classmethod
    def of(cls, needed: Set[Path], listed: Set[Path], folders: Set[Path]) -> HostFiles:
        # Include the directory above a package or a model, whose name must be kept.
        parents = {import_root(path).parent for path in needed}
        parents.update(path.parent for path in (*listed, *folders))
        return cls(
            paths=frozenset(needed | listed),
            listed=frozenset(listed - needed),
            folders=frozenset(folders),
            root=Path(os.path.commonpath(parents or [Path("/")])),
        )

    def by_name(self) -> dict[str, Path]:
        return {self.name_of(path): path for path in self.paths}

    def name_of(self, path: Path) -> str:
        """The path on the host, relative to the run's directory."""
        return path.relative_to(self.root).as_posix()

    def contains(self, path: Path) -> bool:
        """Return True if the host gets this file, or anything in this directory."""
        is_inside = path.is_relative_to(self.root)
        return is_inside and any(each.is_relative_to(path) for each in self.paths | self.folders)

    def relative(self, path: Path) -> str:
        """The path on the host, relative to the agent's directory."""
        return Path(FILES, self.name_of(path)).as_posix()

    def remote(self, path: Path) -> str:
        """The path on the host, with a placeholder for the run's directory."""
        return Path(RUN_DIRECTORY, self.name_of(path)).as_posix()

    def command(self, words: Sequence[str], directory: Path) -> tuple[str, ...]:
        """Rewrite a command that would run in a local directory."""
        code = set(named_code(words, directory))
        rewritten = []
        for word in words:
            path = (directory / word).resolve()
            if path in code:
                rewritten.append(self.remote(path))
            elif Path(word) in self.listed | self.folders:
                rewritten.append(self.remote(Path(word)))
            elif word.startswith("~/"):
                rewritten.append(HOME_DIRECTORY + word.removeprefix("~"))
            else:
                rewritten.append(word)
        return _without_local_environment(rewritten)


def select_files(prepared: PreparedRun, attackers: Sequence[Sequence[int]]) -> HostFiles:
    """The files for a host that runs these attacking processes, if any, and honest ones.

    Raises:
        ConfigError: `devices.files` cannot be sent, or a file contains a private key.
    """
    experiment = prepared.experiment
    entries = set(listed_paths(experiment.devices.files or ()))
    folders = {path for path in entries if path.is_dir()}
    listed = entries - folders

    needed = set(_device_plugins(prepared))
    if experiment.devices.command is not None:
        folders.add(script_directory(experiment))
        needed.update(code_of(experiment.devices.command, script_directory(experiment)))
    if attackers:
        needed.update(_attack_files(experiment))
    if attackers and isinstance(experiment.attack, ExternalAttack):
        folders.add(Path.cwd())

    for path in sorted(needed):
        refuse_private_key(path)
    return HostFiles.of(needed, listed, folders)


def _attack_files(experiment: Experiment) -> set[Path]:
    attack = experiment.attack
    if isinstance(attack, ExternalAttack):
        return code_of(external_command(attack), Path.cwd())

    paths = set(python_files(experiment))  # reading the experiment file loads all of them
    if runs_program(attack):
        directory = Path(attack.directory or "")
        paths.update(code_of(attack.command, directory))
        arguments = (directory / word for word in attack.command[1:] if not os.path.isabs(word))
        paths.update(path.resolve() for path in arguments if os.path.isfile(path))
    return paths


def external_command(attack: ExternalAttack) -> tuple[str, ...]:
    """The attack's command, with a relative path for a program in the working directory.

    Reading an experiment makes the path absolute, but only a relative program is sent.
    """
    program, *arguments = _without_local_environment(attack.command)
    if Path(program).is_relative_to(Path.cwd()) and os.path.isfile(program):
        program = f"./{os.path.relpath(program)}"
    return (program, *arguments)


def needs_training_data(prepared: PreparedRun, attackers: Sequence[Sequence[int]]) -> bool:
    """Return True if these attacking processes may need more data than the server sends them."""
    experiment = prepared.experiment
    attack = experiment.attack
    if not attackers or attack is None or isinstance(attack, ExternalAttack):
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
                if files.contains(Path(path).resolve()):
                    moved = f"./{files.relative(Path(path).resolve())}"
                    return f"{moved}:{name}" if name else moved
        return value

    devices = replace(experiment.devices, command=None, directory=None, files=None, names=None)
    tables = write_experiment(replace(experiment, devices=devices))
    for name in tables.keys() - {"name", "script"}:  # their strings are never paths to comlad
        tables[name] = relocated(tables[name])

    attack = experiment.attack
    if runs_program(attack):
        directory = Path(attack.directory or "").resolve()
        if not files.contains(directory):
            tables["attack"]["directory"] = "."
        tables["attack"]["command"] = _filter_command(attack.command, directory, files)
    return tomli_w.dumps(tables)


def remote_code_directories(experiment: Experiment, files: HostFiles) -> list[str]:
    """The --code directories on the host."""
    return [files.remote(path) for path in code_directories(experiment) if files.contains(path)]


def script_directory(experiment: Experiment) -> Path:
    return Path(experiment.devices.directory or "").resolve()


def _device_plugins(prepared: PreparedRun) -> list[Path]:
    """The Python files that the server announces to every device."""
    welcome = shared_welcome(prepared)
    files = list(welcome.local_steps.optimizer_files)
    for component in (welcome.problem, welcome.coding, welcome.estimator, *welcome.compressors):
        files.extend(component.files)
    announced = {(Path(file.name).name, file.sha256) for file in files}

    digests = python_files(prepared.experiment)
    return [path for path, digest in digests.items() if (path.name, digest) in announced]


def _filter_command(command: Sequence[str], directory: Path, files: HostFiles) -> list[str]:
    """Rewrite the paths in the command of a filter, which runs in its `directory`."""
    start = files.relative(directory) if files.contains(directory) else "."
    words = []
    for position, word in enumerate(command):
        path = (directory / word).resolve()
        is_on_search_path = position == 0 and not is_path(word)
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
