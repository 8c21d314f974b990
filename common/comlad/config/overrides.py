"""Overrides: typed changes to the tables of an experiment, as given by --set or the Python API.

A program parses its --set options once, with `parse_overrides`. All other code constructs an
`Override` from a value, and formats it only for a message or for another process's command line.
"""

import re
import tomllib
from argparse import ArgumentParser
from collections.abc import Iterable
from copy import deepcopy
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from comlad.config.checks import invalid_value_error, require
from comlad.config.toml import inline_toml
from comlad.errors import ConfigError

_DEFAULT_SET_NOTE = "Changing a kind drops the parameters that the new kind lacks"
_REQUIRED_FORM = "must have the form TABLE.KEY=VALUE"
# Text that is meant as an inline table or an array. "{device}.csv" and "[::1]:5757" are strings.
_TABLE_OR_ARRAY = re.compile(r"\{\s*[\w.\"'-]+\s*[=:].*|\[.*\]", re.DOTALL)
# A name or a path, which --set reads as a string even without quotes.
_BARE_STRING = re.compile(r"(?!true|false|inf|nan)[A-Za-z./](.*\S)?")


@dataclass(frozen=True, slots=True)
class Override:
    """A new value for one key. `str` gives the argument of --set that has the same effect.

    Attributes:
        key: The dotted key, such as "coding.load".
        value: A TOML value: a string, a number, a boolean, or a list or dict of such values.
        written: The user's own spelling of KEY=VALUE, if any, which messages and reports quote.

    Raises:
        ConfigError: A part of the key is empty.
    """

    key: str
    value: Any
    written: str | None = field(default=None, compare=False, kw_only=True)

    def __post_init__(self) -> None:
        if not all(self.path):
            raise invalid_value_error("--set", str(self), _REQUIRED_FORM)

    @classmethod
    def parse(cls, argument: str) -> Override:
        """Parse an argument of --set, such as "coding.load=2"; see `from_text`."""
        key, equals, text = argument.partition("=")
        require(equals != "", "--set", argument, _REQUIRED_FORM)
        return cls.from_text(key, text)

    @classmethod
    def from_text(cls, key: str, text: str) -> Override:
        """Parse a value that a user has typed.

        Text that is not valid TOML is taken as a string. Strings therefore need no quotes, except
        inside a table or an array.

        Raises:
            ConfigError: The text is a malformed table or array.
        """
        value = _parse_value(key.strip(), text)
        return cls(key.strip(), value, written=f"{key}={text}")

    @property
    def path(self) -> tuple[str, ...]:
        """The parts of the key, such as ("coding", "load")."""
        return tuple(self.key.split("."))

    def __str__(self) -> str:
        if self.written is not None:
            return self.written
        if isinstance(self.value, str) and _BARE_STRING.fullmatch(self.value):
            return f"{self.key}={self.value}"
        return f"{self.key}={inline_toml(self.value)}"


def with_overrides(tables: dict[str, Any], overrides: Iterable[Override]) -> dict[str, Any]:
    """Return a copy of the tables with the overrides applied in order.

    Raises:
        ConfigError: An override treats a plain value as a table.
    """
    result = deepcopy(tables)
    for override in overrides:
        *table_names, key = override.path
        table = result
        for name in table_names:
            # preset = "NAME" is short for preset = { kind = "NAME" }.
            if name == "preset" and isinstance(table.get(name), str):
                table[name] = {"kind": table[name]}
            table = table.setdefault(name, {})
            if not isinstance(table, dict):
                message = f"--set {override.key}: {name} is not a table; set {name}=VALUE instead"
                raise ConfigError(message, key="--set", code="wrong-type")
        table[key] = deepcopy(override.value)  # a later override may change a key inside it
    return result


def add_change_options(parser: ArgumentParser, note: str = _DEFAULT_SET_NOTE) -> None:
    """Add the options --set and --start-from to a parser.

    Both options append to the list `set` of the parsed arguments; pass it to `parse_overrides`.
    `note` is a sentence that is inserted into the help text of --set.
    """
    set_help = (
        "override a setting of the experiment, such as coding.load=1; may be repeated. "
        f"{note}; paths are relative to the working directory"
    )
    # --set has no `type`, so that each program reports a malformed value like any other setting.
    parser.add_argument(
        "--set", action="append", default=[], metavar="TABLE.KEY=VALUE", help=set_help
    )
    parser.add_argument(
        "--start-from",
        dest="set",
        action="append",
        type=lambda path: Override("start_from", str(Path(path).absolute())),
        metavar="RUN",
        help="load the initial model from a run directory, a checkpoint or a .npy file",
    )


def parse_overrides(arguments: Iterable[str | Override]) -> list[Override]:
    """Parse the arguments of --set. An override from --start-from keeps its place among them."""
    return [Override.parse(each) if isinstance(each, str) else each for each in arguments]


def _parse_value(key: str, text: str) -> Any:
    try:
        return tomllib.loads(f"value = {text}")["value"]
    except ValueError as error:
        text = text.strip()
        if not _TABLE_OR_ARRAY.fullmatch(text):
            return text

        hint = (
            "put strings in single quotes, and the whole setting in double quotes, as in "
            '"attack={kind=\'alie\',z=1.5}" or "devices.byzantine=[7,8,9]"'
        )
        raise invalid_value_error(key, text, "must be a TOML table or array", hint) from error
