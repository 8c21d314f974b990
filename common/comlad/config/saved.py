"""Read the settings that a run has saved, and refuse a run that has a different format.

A run saves the user's settings in experiment.toml, and records all its settings in resolved.toml;
see comlad/experiment/files.py. A directory with only a model, such as best/, has no resolved.toml.
Its experiment.toml contains the complete [problem] table.
"""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from comlad.config.checks import read_file
from comlad.config.toml import read_toml
from comlad.errors import ConfigError

RESOLVED_FILE = "resolved.toml"
# If a record lacks `problem.initial`, this file next to it has the model of the training script.
INITIAL_FILE = "initial.safetensors"
# The first line of a saved experiment.toml. It tells the file apart from one with all settings.
CHOSEN_HEADER = f"# The settings that you chose. {RESOLVED_FILE} also records the derived ones.\n"
# resolved.toml and every checkpoint state this number. Increase it whenever the current code would
# misread the files of an existing run, for example after a key is removed or a default changes.
RUN_FORMAT = 9


def read_saved_tables(directory: Path) -> dict[str, Any]:
    """Read all settings of a run or a saved model; raises ConfigError if they are unreadable."""
    refuse_outdated_run(directory)
    if (directory / RESOLVED_FILE).exists():
        return dict(read_record(directory)["resolved"])

    file = directory / "experiment.toml"
    if _has_chosen_header(file):
        message = f"{directory / RESOLVED_FILE} is missing; copy it with the run's other files"
        raise ConfigError(message, code="unreadable")
    return read_toml(file)


def refuse_outdated_run(directory: Path) -> None:
    """Raise ConfigError if a directory contains a run whose format is not `RUN_FORMAT`."""
    found = _format_of(directory)
    if found != RUN_FORMAT:
        raise format_error(found, subject=f"{directory} ")


def format_error(found: object, subject: str = "") -> ConfigError:
    """Build the error for a run or a checkpoint that has the format `found`."""
    return ConfigError(
        f"{subject}was written by a different version of comlad (format {found}, but this version "
        f"reads format {RUN_FORMAT}); use the version that wrote it, or train again from your "
        "original experiment file with a different --out",
        code="unreadable",
    )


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


def _format_of(directory: Path) -> object:
    """The format of the run in a directory; "unknown" if the run does not state it.

    If there is no run, or its record is unreadable, the result is `RUN_FORMAT`. The code that reads
    the run reports these problems.
    """
    # Unlike `Path.exists`, `os.path.exists` raises no permission error.
    if os.path.exists(directory / RESOLVED_FILE):
        try:
            return read_record(directory).get("format", "unknown")
        except ConfigError:
            return RUN_FORMAT

    # A run that has only lost its resolved.toml still has the header of experiment.toml.
    file = directory / "experiment.toml"
    if os.path.exists(file) and _has_results(directory) and not _has_chosen_header(file):
        return "unknown"
    return RUN_FORMAT


def _has_chosen_header(file: Path) -> bool:
    return read_file(file).startswith(CHOSEN_HEADER.encode())


def _has_results(directory: Path) -> bool:
    """Return True if the run in a directory has closed a round, or has ended."""
    rounds = directory / "rounds.jsonl"
    if not rounds.exists():
        return False
    return rounds.stat().st_size > 0 or (directory / "summary.json").exists()
