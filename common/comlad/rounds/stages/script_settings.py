"""The [script] table: plain data that the server passes on to the devices' training scripts."""

import json
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Self

from comlad.errors import ConfigError

_MAX_BYTES = 2**16
# The limit on nested tables and arrays. It keeps recursive code safe from a hostile server.
_MAX_DEPTH = 8


@dataclass(frozen=True, slots=True)
class ScriptSettings:
    """The settings that a script reads from `run.config`. comlad never interprets them.

    They are stored in the form in which they are sent, so both engines give a script the same
    values, and no script can modify them for another.

    Args:
        text: A JSON object with sorted keys; empty if there are no settings.
    """

    text: str = ""

    @classmethod
    def from_table(cls, table: object) -> Self:
        """Validate a table; raises ConfigError if it is too large or is not plain data."""
        if not isinstance(table, Mapping):
            message = "[script] must be a table of settings, such as script = { epochs = 2 }"
            raise ConfigError(message, key="script", code="wrong-type")
        _check_value("script", table, depth=0)
        if not table:
            return cls()

        text = json.dumps(table, sort_keys=True, separators=(",", ":"))
        _check_size(text)
        return cls(text)

    @classmethod
    def from_text(cls, text: str) -> Self:
        """Validate the text that a server has sent; raises ConfigError or ValueError."""
        _check_size(text)
        return cls.from_table(json.loads(text or "{}"))

    def to_table(self) -> dict[str, Any]:
        """A new copy of the settings."""
        return json.loads(self.text) if self.text else {}

    def __bool__(self) -> bool:
        return bool(self.text)


def _check_size(text: str) -> None:
    if len(text) > _MAX_BYTES:
        problem = f"[script] must have at most {_MAX_BYTES:,} bytes as JSON, but has {len(text):,}"
        raise ConfigError(f"{problem}; keep large data in files at the sites", key="script")


def _check_value(key: str, value: object, depth: int) -> None:
    """Raise ConfigError unless both TOML and JSON can represent the value."""
    if isinstance(value, Mapping | list) and depth == _MAX_DEPTH:
        message = f"[script] must have at most {_MAX_DEPTH} levels of tables and arrays"
        raise ConfigError(message, key="script")

    if isinstance(value, Mapping):
        for name, item in value.items():
            if not isinstance(name, str):
                message = f"the keys of {key} must be strings, but one is {name!r}"
                raise ConfigError(message, key=key, code="wrong-type")
            _check_value(f"{key}.{name}", item, depth + 1)
    elif isinstance(value, list):
        for item in value:
            _check_value(key, item, depth + 1)
    elif not _is_plain_scalar(value):
        problem = f"{key[:80]!r} must be a string, a finite number, a boolean, an array or a table"
        raise ConfigError(f"{problem}; put {value} in quotes", key=key, code="wrong-type")


def _is_plain_scalar(value: object) -> bool:
    if isinstance(value, float):
        return math.isfinite(value)
    return isinstance(value, str | int)
