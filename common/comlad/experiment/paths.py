"""Make the paths of an experiment absolute, each from the directory of the file that contains it.

comlad/config/origins.py explains how a string knows that directory. These are the paths:

- Every reference of the form FILE.py:NAME, except in [script].
- `start_from`, `devices.files`, and the traces of [network].
- The keys of [problem] that the problem's method `resolve_paths` changes.
- The `directory` of a command. By default, it is the directory of the file that sets the command.
- The program of an external attack, and those of its arguments that name files.

Invalid values are left as they are, so that reading the tables reports them.
"""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from comlad.config.checks import error_context, require
from comlad.config.fields import write_fields
from comlad.config.origins import (
    absolute_path,
    file_origins,
    normalized_path,
    origin_of,
    without_origins,
)
from comlad.errors import ConfigError
from comlad.paths import is_path
from comlad.plugins.files import load_references
from comlad.problems import PROBLEMS

Table = dict[str, Any]


def with_absolute_paths(name: str, table: Any) -> Any:
    """Copy one table of an experiment with absolute paths, and load the files that it references.

    Raises:
        ConfigError: A reference cannot be loaded.
    """
    with error_context(f"[{name}]"):
        loaded = load_references(table)

    if name == "problem":
        loaded |= _problem_paths(table, without_origins(loaded))
    elif name == "devices":
        loaded |= _device_paths(table)
    elif name == "attack" and is_external_attack(table) and _strings(table["command"]):
        loaded["command"] = _absolute_command(table["command"])
    elif name == "network":
        loaded = _with_absolute_traces(loaded)
    return without_origins(loaded)


def check_listed_files(devices: object, origins: set[Path]) -> None:
    """Raise ConfigError if `devices.files` would send an experiment file to the hosts.

    Args:
        devices: The table [devices], as it is written.
        origins: The directories of the files from which the experiment is combined.
    """
    if not isinstance(devices, Mapping):
        return
    for entry in _strings(devices.get("files")):
        includes_file = any(origin.resolve().is_relative_to(_listed(entry)) for origin in origins)
        requirement = "must not include the folder of the experiment file, which has the seed"
        hint = "list only the files and subfolders that the hosts need"
        require(not includes_file, "devices.files", entry, requirement, hint)


def command_origin(table: Mapping[str, Any]) -> Path:
    """The directory from which the `directory` of a table with a command starts."""
    if "directory" in table:
        return origin_of(table["directory"])
    if command := _strings(table.get("command")):
        return origin_of(command[0])
    return origin_of(table.get("kind"))  # a plug-in may have a default command


def is_external_attack(table: Mapping[str, Any]) -> bool:
    return "command" in table and "kind" not in table


def _problem_paths(written: Table, loaded: Table) -> Table:
    try:
        problem: Any = PROBLEMS.read(loaded)
    except ConfigError:
        return {}
    if not hasattr(problem, "resolve_paths"):
        return {}

    fields = write_fields(problem)
    origins = {key: origin_of(written.get(key, written["kind"])) for key in fields}
    paths = {}
    for origin in set(origins.values()):
        for key, value in write_fields(problem.resolve_paths(origin)).items():
            if origins[key] == origin and value != fields[key]:
                is_from_one_folder = len(file_origins(written.get(key))) <= 1
                requirement = "must not combine paths from files in different folders"
                hint = "write the whole table in one file"
                require(is_from_one_folder, f"problem.{key}", written.get(key), requirement, hint)
                paths[key] = normalized_path(value) if isinstance(value, str) else value
    return paths


def _device_paths(table: Table) -> Table:
    paths: Table = {}
    directory = table.get("directory", "")
    if "command" in table and isinstance(directory, str):
        paths["directory"] = normalized_path(command_origin(table) / directory)
    if files := _strings(table.get("files")):
        paths["files"] = [_listed(entry) for entry in files]
    return paths


def _absolute_command(command: list[str]) -> list[str]:
    program, *arguments = command
    # Other programs are looked up on the PATH or in the home directory, where they are started.
    if is_path(program) and not program.startswith("~/"):
        program = absolute_path(program)
    return [program, *map(_absolute_if_file, arguments)]


def _with_absolute_traces(table: Mapping[str, Any]) -> Table:
    result = dict(table)
    for key, value in table.items():
        if isinstance(value, Mapping):
            result[key] = _with_absolute_traces(value)
        elif key == "trace" and isinstance(value, str):
            result[key] = absolute_path(value)
    return result


def _listed(entry: str) -> str:
    """The absolute path of an entry of `devices.files`, with its links for `--hosts` to check."""
    return os.path.normpath(origin_of(entry).resolve() / entry)


def _absolute_if_file(word: str) -> str:
    path = absolute_path(word)
    return path if os.path.isfile(path) else word


def _strings(value: object) -> list[str]:
    """The value if it is a list of strings; otherwise an empty list."""
    if isinstance(value, list | tuple) and all(isinstance(item, str) for item in value):
        return list(value)
    return []
