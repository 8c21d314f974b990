"""Read the settings that a run has saved, even if an earlier version of comlad wrote them.

A run saves the user's settings in experiment.toml, and records all its settings in resolved.toml;
see comlad/experiment/_files.py. Up to version 0.3.0, experiment.toml had all settings.

Version 0.3.0 saved `max_staleness = 0` for synchronous rounds, and `kind = "external"` for training
scripts. The preset "robust-fine-tuning" was called "robust-low-bandwidth". All three have an exact
translation. The settings of a removed feature are kept as they are, so that reports can show them,
and `read_experiment` refuses to run them.
"""

from collections.abc import Mapping
from copy import deepcopy
from pathlib import Path
from typing import Any

from comlad.config._checks import read_file
from comlad.config._toml import read_toml
from comlad.errors import ConfigError

RESOLVED_FILE = "resolved.toml"
# The first line of a saved experiment.toml. It tells the file apart from one with all settings.
CHOSEN_HEADER = f"# The settings that you chose. {RESOLVED_FILE} also records the derived ones.\n"


def read_saved_tables(directory: Path) -> dict[str, Any]:
    """Read all settings that a run has used; raises ConfigError if they are unreadable."""
    if (directory / RESOLVED_FILE).exists():
        return with_current_names(_read_record(directory)["resolved"])

    file = directory / "experiment.toml"
    if read_file(file).startswith(CHOSEN_HEADER.encode()):
        message = f"{directory / RESOLVED_FILE} is missing; copy it with the run's other files"
        raise ConfigError(message, code="unreadable")
    return with_current_names(read_toml(file))


def was_edited(directory: Path) -> bool:
    """Return True if a run's experiment.toml no longer has the settings that the run saved.

    Raises:
        ConfigError: A file is unreadable.
    """
    if not (directory / RESOLVED_FILE).exists():  # experiment.toml is then the only record
        return False
    return bool(read_toml(directory / "experiment.toml") != _read_record(directory)["chosen"])


def is_record(tables: Mapping[str, Any]) -> bool:
    """Return True if these are the tables of a resolved.toml."""
    return all(isinstance(tables.get(name), Mapping) for name in ("resolved", "chosen"))


def _read_record(directory: Path) -> dict[str, Any]:
    file = directory / RESOLVED_FILE
    record = read_toml(file)
    if not is_record(record):
        raise ConfigError(f"{file} lacks the table [resolved] or [chosen]", code="unreadable")
    return record


def is_saved_by_run(path: Path) -> bool:
    """Return True if `path` is the experiment.toml in the output directory of a run."""
    return path.name == "experiment.toml" and path.with_name("rounds.jsonl").exists()


def with_current_names(saved: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of saved tables, as this version would have written them."""
    tables = deepcopy(dict(saved))
    match tables.get("devices"):
        case {"max_staleness": 0}:
            del tables["devices"]["max_staleness"]
    match tables.get("problem"):
        case {"kind": "external"}:
            tables["problem"]["kind"] = "script"
    match tables.get("preset"):
        case "robust-low-bandwidth":
            tables["preset"] = "robust-fine-tuning"
        case {"kind": "robust-low-bandwidth"}:
            tables["preset"]["kind"] = "robust-fine-tuning"
    return tables


def was_asynchronous(saved: Mapping[str, Any]) -> bool:
    """Return True if the saved tables are those of a run with asynchronous rounds."""
    return bool(saved.get("devices", {}).get("max_staleness"))


def check_resumable(saved: Mapping[str, Any]) -> None:
    """Raise ConfigError if the saved tables are those of an asynchronous or a private run."""
    if "privacy" in saved:
        message = (
            "cannot be resumed, because the run used built-in differential privacy, which was "
            "removed after version 0.3.0. Built-in problems now train without noise; for privacy, "
            "use a script with Opacus (see docs/guides/federation.md)"
        )
        raise ConfigError(message, key="privacy", code="removed")
    if was_asynchronous(saved):
        message = (
            "cannot be resumed, because the run used max_staleness, which was removed after "
            "version 0.3.0. To continue with synchronous rounds, pass the run's directory to "
            "--start-from, and choose a different --out"
        )
        raise ConfigError(message, key="devices.max_staleness", code="removed")
