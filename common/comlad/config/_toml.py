"""Read TOML files, and apply --set options to their tables."""

import re
import tomllib
from argparse import ArgumentParser
from collections.abc import Iterable
from copy import deepcopy
from pathlib import Path
from typing import Any

from comlad.config._checks import invalid_value_error, read_file, require
from comlad.errors import ConfigError

_DEFAULT_SET_NOTE = "Changing a kind drops the parameters that the new kind lacks"
# Text that is meant as an inline table or an array. "{device}.csv" and "[::1]:5757" are strings.
_TABLE_OR_ARRAY = re.compile(r"\{\s*[\w.\"'-]+\s*[=:].*|\[.*\]", re.DOTALL)


def read_toml(path: Path) -> dict[str, Any]:
    """Read a TOML file; raises ConfigError if it cannot be read or parsed."""
    try:
        return tomllib.loads(read_file(path).decode())
    except ValueError as error:  # bad syntax or encoding, or an integer with thousands of digits
        raise ConfigError(f"{path} is not valid TOML: {error}", code="unreadable") from error


def add_change_options(parser: ArgumentParser, note: str = _DEFAULT_SET_NOTE) -> None:
    """Add the options --set and --start-from to a parser.

    Both options append a `table.key=value` assignment to the list `set` of the parsed arguments.
    `note` is a sentence that is inserted into the help text of --set.
    """
    set_help = (
        "override a setting of the experiment, such as coding.load=1; may be repeated. "
        f"{note}; paths are relative to the experiment file"
    )
    parser.add_argument(
        "--set", action="append", default=[], metavar="TABLE.KEY=VALUE", help=set_help
    )
    parser.add_argument(
        "--start-from",
        dest="set",
        action="append",
        type=lambda path: f"start_from={Path(path).absolute()}",
        metavar="RUN",
        help="load the initial model from a run directory or a .npy file",
    )


def with_assignments(tables: dict[str, Any], assignments: Iterable[str]) -> dict[str, Any]:
    """Return a copy of the tables with each `table.key=value` assignment applied.

    Raises:
        ConfigError: An assignment is malformed, or treats a plain value as a table.
    """
    result = deepcopy(tables)
    for assignment in assignments:
        keys, value = parse_assignment(assignment)
        table = result
        for name in keys[:-1]:
            # preset = "NAME" is short for preset = { kind = "NAME" }.
            if name == "preset" and isinstance(table.get(name), str):
                table[name] = {"kind": table[name]}
            table = table.setdefault(name, {})
            if not isinstance(table, dict):
                message = f"--set {assignment}: {name} is not a table; set {name}=VALUE instead"
                raise ConfigError(message, key="--set", code="wrong-type")
        table[keys[-1]] = value
    return result


def parse_assignment(assignment: str) -> tuple[tuple[str, ...], Any]:
    """Split an assignment such as "coding.load=2" into its keys and its value.

    The value is parsed as TOML. If that fails, it is taken as a string, so strings need no quotes,
    except inside a table or an array.

    Raises:
        ConfigError: The assignment has no equals sign, one of its keys is empty, or its value is a
            malformed table or array.
    """
    path, equals, text = assignment.partition("=")
    keys = tuple(path.strip().split("."))
    is_valid = equals != "" and all(keys)
    require(is_valid, "--set", assignment, "must have the form TABLE.KEY=VALUE")
    try:
        return keys, tomllib.loads(f"value = {text}")["value"]
    except ValueError as error:
        text = text.strip()
        if not _TABLE_OR_ARRAY.fullmatch(text):
            return keys, text

        hint = (
            "put strings in single quotes, and the whole setting in double quotes, as in "
            '"attack={kind=\'alie\',z=1.5}" or "devices.byzantine=[7,8,9]"'
        )
        problem = invalid_value_error(path.strip(), text, "must be a TOML table or array", hint)
        raise problem from error
