"""Read TOML files, and format single values as TOML."""

import json
import re
import tomllib
from pathlib import Path
from typing import Any

from comlad.config.checks import read_file
from comlad.errors import ConfigError

_BARE_KEY = re.compile(r"[A-Za-z0-9_-]+")


def read_toml(path: Path) -> dict[str, Any]:
    """Read a TOML file; raises ConfigError if it cannot be read or parsed."""
    try:
        return tomllib.loads(read_file(path).decode("utf-8-sig"))  # Windows tools may add a BOM
    except ValueError as error:  # bad syntax or encoding, or an integer with thousands of digits
        fix = "correct that line, or write an experiment file with comlad init"
        raise ConfigError(f"{path} is not valid TOML: {error}; {fix}", code="unreadable") from error


def inline_toml(value: Any) -> str:
    """Format a value as single-line TOML; tomli_w cannot write inline tables."""
    if isinstance(value, dict):
        pairs = [f"{_format_key(key)} = {inline_toml(item)}" for key, item in value.items()]
        return "{" + ", ".join(pairs) + "}"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(inline_toml(item) for item in value) + "]"
    if isinstance(value, float):
        return str(value)  # TOML spells inf and nan as Python does, unlike JSON
    # JSON's strings are valid TOML, except that TOML also escapes the character DEL.
    return json.dumps(value, ensure_ascii=False).replace("\x7f", r"\u007f")


def _format_key(key: str) -> str:
    return key if _BARE_KEY.fullmatch(key) else inline_toml(key)
