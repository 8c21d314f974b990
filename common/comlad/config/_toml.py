"""Read TOML files, and change their values as --set options say."""

from argparse import ArgumentParser
from collections.abc import Iterable
from copy import deepcopy
from pathlib import Path
from typing import Any

from comlad.config._checks import unreadable
from comlad.errors import ConfigError


def read_toml(path: Path) -> dict[str, Any]:
    """Read a TOML file; raises ConfigError if it cannot be read or is not TOML."""
    import tomllib  # an honest device reads no TOML

    try:
        return tomllib.loads(path.read_text("utf-8"))
    except (OSError, UnicodeDecodeError) as error:
        raise unreadable(path, error) from error
    except ValueError as error:  # TOMLDecodeError, or an integer with thousands of digits
        raise ConfigError(f"{path}: must be TOML ({error})") from error


def add_change_options(
    parser: ArgumentParser, note: str = "A new kind drops the parameters that only the old one has"
) -> None:
    """Add --set, with a note in its help, and --start-from; both collect assignments in `set`."""
    parser.add_argument(
        "--set",
        action="append",
        default=[],
        metavar="TABLE.KEY=VALUE",
        help="change a key of the experiment, for instance coding.load=1; may be repeated. "
        f"{note}; paths are relative to the file",
    )
    parser.add_argument(
        "--start-from",
        dest="set",
        action="append",
        type=lambda path: f"start_from={Path(path).absolute()}",
        metavar="RUN",
        help="start from the model in the directory of a run, or in a .npy file",
    )


def with_assignments(tables: dict[str, Any], assignments: Iterable[str]) -> dict[str, Any]:
    """Copy the tables and set each `table.key=value` of `assignments` in the copy."""
    result = deepcopy(tables)
    for assignment in assignments:
        (*names, last), value = parse_assignment(assignment)
        table = result
        for name in names:
            table = table.setdefault(name, {})
            if not isinstance(table, dict):
                raise ConfigError(f"--set {assignment}: {name} is not a table, set it as a whole")
        table[last] = value
    return result


def parse_assignment(assignment: str) -> tuple[tuple[str, ...], Any]:
    """Parse `table.key=value` to its keys and its value; a value that is not TOML is a string."""
    import tomllib

    path, equals, text = assignment.partition("=")
    keys = tuple(path.strip().split("."))
    if not equals or not all(keys):
        raise ConfigError(f"--set {assignment}: must be of the form table.key=value")
    try:
        return keys, tomllib.loads(f"value = {text}")["value"]
    except ValueError:
        return keys, text.strip()
