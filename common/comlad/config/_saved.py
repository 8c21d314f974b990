"""Read the settings that a run has saved, and refuse the runs of unsupported versions.

A run saves the user's settings in experiment.toml, and records all its settings in resolved.toml;
see comlad/experiment/_files.py. A directory with only a model, such as best/, has no resolved.toml.
Its experiment.toml contains the complete [problem] table.
"""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from comlad.config._checks import read_file
from comlad.config._removed import without_removed_keys
from comlad.config._toml import read_toml
from comlad.errors import ConfigError

RESOLVED_FILE = "resolved.toml"
# If a record lacks `problem.initial`, this file next to it has the model of the training script.
INITIAL_FILE = "initial.safetensors"
# The first line of a saved experiment.toml. It tells the file apart from one with all settings.
CHOSEN_HEADER = f"# The settings that you chose. {RESOLVED_FILE} also records the derived ones.\n"
# The end of the error about a run or a checkpoint that is too old. It follows the path.
OUTDATED = (
    "was written by a version of comlad before 0.5.0; read it with that version, or train again "
    "from your original experiment file, with a different --out"
)


def read_saved_tables(directory: Path) -> dict[str, Any]:
    """Read all settings of a run or a saved model; raises ConfigError if they are unreadable."""
    refuse_outdated_run(directory)
    if (directory / RESOLVED_FILE).exists():
        return without_removed_keys(read_record(directory)["resolved"])

    file = directory / "experiment.toml"
    if _has_chosen_header(file):
        message = f"{directory / RESOLVED_FILE} is missing; copy it with the run's other files"
        raise ConfigError(message, code="unreadable")
    return read_toml(file)


def refuse_outdated_run(directory: Path) -> None:
    """Raise ConfigError if a directory contains a run of a version before 0.5.0."""
    if _is_outdated(directory):
        raise ConfigError(f"{directory} {OUTDATED}", code="unreadable")


def was_edited(directory: Path) -> bool:
    """Return True if a run's experiment.toml no longer has the settings that the run saved.

    Raises:
        ConfigError: A file is unreadable.
    """
    return bool(read_toml(directory / "experiment.toml") != read_record(directory)["chosen"])


def is_record(tables: Mapping[str, Any]) -> bool:
    """Return True if these are the tables of a resolved.toml."""
    return all(isinstance(tables.get(name), Mapping) for name in ("resolved", "chosen"))


def read_record(directory: Path) -> dict[str, Any]:
    """Read a run's resolved.toml; raises ConfigError if it is missing or unreadable."""
    file = directory / RESOLVED_FILE
    record = read_toml(file)
    if not is_record(record):
        raise ConfigError(f"{file} lacks the table [resolved] or [chosen]", code="unreadable")
    return record


def is_saved_by_run(path: Path) -> bool:
    """Return True if `path` is the experiment.toml in the output directory of a run."""
    return path.name == "experiment.toml" and path.with_name("rounds.jsonl").exists()


def _is_outdated(directory: Path) -> bool:
    """Recognize an old run by its settings, because an unfinished one does not name its version.

    Version 0.4.0 always recorded `devices.repeats`. Earlier versions wrote neither resolved.toml
    nor the header of experiment.toml. An unreadable file is left to the code that reads the run.
    """
    # Unlike `Path.exists`, `os.path.exists` raises no permission error.
    if os.path.exists(directory / RESOLVED_FILE):
        try:
            return "repeats" in read_record(directory)["resolved"]["devices"]
        except (ConfigError, KeyError, TypeError):
            return False

    file = directory / "experiment.toml"
    return os.path.exists(file) and _has_results(directory) and not _has_chosen_header(file)


def _has_chosen_header(file: Path) -> bool:
    return read_file(file).startswith(CHOSEN_HEADER.encode())


def _has_results(directory: Path) -> bool:
    """Return True if the run in a directory has closed a round, or has ended."""
    rounds = directory / "rounds.jsonl"
    if not rounds.exists():
        return False
    return rounds.stat().st_size > 0 or (directory / "summary.json").exists()
