"""The paths in the saved settings of a run, which let a project be moved or copied.

In memory, every path is absolute; see paths.py. A run saves each path relative to its own
directory, starting with "./" or "../". There are two exceptions, which stay absolute because they
do not move with the project:

- The user has given an absolute path that lies outside the run's directory, and outside the folder
  from which a relative path would start.
- The path has only the root directory in common with the run's directory.
"""

import dataclasses
import os
from collections.abc import Callable, Mapping
from pathlib import Path, PurePath
from typing import Any

from comlad.algorithms.attacks import runs_program
from comlad.config.origins import normalized_path, origin_of
from comlad.experiment.experiment import Experiment, ExternalAttack
from comlad.plugins.files import is_reference

Table = dict[str, Any]

_PROBLEM_KEYS = ("data", "test", "validation", "initial", "arrays")
_COMMAND = "attack.command"


def relative_to(directory: Path, tables: Mapping[str, Any], experiment: Experiment) -> Table:
    """Copy the tables of an experiment, with the paths that a file in `directory` should have."""
    start = directory.resolve()

    def relative(key: str, path: str) -> str:
        if not os.path.isabs(path) or PurePath(path).parts[:2] != start.parts[:2]:
            return path
        if path in experiment.absolute_paths and not PurePath(path).is_relative_to(start):
            return path
        if key == _COMMAND and not os.path.isfile(path):  # an ordinary argument
            return path
        saved = PurePath(os.path.relpath(path, start)).as_posix()
        return saved if _is_path(saved) else f"./{saved}"

    return _replace_paths(tables, experiment, relative)


def absolute_from(
    directory: Path, tables: Mapping[str, Any], experiment: Experiment | None = None
) -> Table:
    """Undo `relative_to`, without loading any file.

    Without the `experiment`, a custom problem is assumed to treat paths like a built-in one.
    """

    def absolute(key: str, path: str) -> str:
        found = normalized_path(directory.resolve() / path)
        return path if key == _COMMAND and not os.path.isfile(found) else found

    return _replace_paths(tables, experiment, absolute)


def without_locations(tables: Mapping[str, Any], experiment: Experiment) -> Table:
    """Copy tables in a form that does not depend on where the experiment's files are.

    Python files and traces keep their names. The caller must compare the files' contents.
    """

    def name(key: str, path: str) -> str:
        has_name = is_reference(path) or key.endswith(".trace")
        return PurePath(path).name if has_name and key != _COMMAND else "<path>"

    return _replace_paths(tables, experiment, name)


def noting_absolute_paths(experiment: Experiment, tables: Mapping[str, Any]) -> Experiment:
    """Fill in `absolute_paths`, given the tables as the user has written them."""
    paths: set[str] = set()

    def collect(key: str, path: str) -> str:
        written = normalized_path(path) if os.path.isabs(path) else None
        if written and not PurePath(written).is_relative_to(origin_of(path)):
            paths.update([written, written.replace("{seed}", str(experiment.seed))])
        return path

    _replace_paths(tables, experiment, collect)
    return dataclasses.replace(experiment, absolute_paths=frozenset(paths))


def _replace_paths(
    tables: Mapping[str, Any], experiment: Experiment | None, replace: Callable[[str, str], str]
) -> Table:
    """Copy tables with `replace(dotted_key, path)` in place of each path."""
    path_keys = _path_keys(experiment)

    def copy(key: str, value: Any) -> Any:
        if key in ("name", "script"):  # their strings are never paths to comlad
            return value
        if isinstance(value, Mapping):
            return {name: copy(f"{key}.{name}", item) for name, item in value.items()}
        if isinstance(value, list | tuple):
            return [
                item if isinstance(item, str) and key not in path_keys else copy(key, item)
                for item in value
            ]
        is_trace = key.startswith("network.") and key.endswith(".trace")
        may_be_path = key in path_keys or is_trace or is_reference(value)
        if may_be_path and isinstance(value, str) and _is_path(value):
            return replace(key, value)
        return value

    return {name: copy(name, table) for name, table in tables.items()}


def _path_keys(experiment: Experiment | None) -> set[str]:
    """The keys whose paths comlad makes absolute, apart from traces and references."""
    keys = {"start_from", "devices.directory", "devices.files"}
    if experiment is None or hasattr(experiment.problem, "resolve_paths"):
        keys.update(f"problem.{key}" for key in _PROBLEM_KEYS)
    if experiment is None or runs_program(experiment.attack):
        keys.add("attack.directory")
    if experiment is not None and isinstance(experiment.attack, ExternalAttack):
        keys.add(_COMMAND)
    return keys


def _is_path(text: str) -> bool:
    """Tell a path from a name, such as "digits"."""
    return os.path.isabs(text) or text.partition("/")[0] in (".", "..")
