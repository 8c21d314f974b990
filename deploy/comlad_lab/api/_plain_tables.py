"""Convert Python values to the tables and --set options that the commands read."""

import json
import os
from collections.abc import Mapping
from dataclasses import is_dataclass
from pathlib import Path
from typing import Any

import numpy as np

from comlad.aggregation import Aggregation
from comlad.config import invalid, require
from comlad_lab.listing import REGISTRIES


def plain(value: Any, is_local: bool, key: str = "") -> Any:
    """The value as a TOML file would have it; keys whose value is None are left out.

    Args:
        value: Nested dicts and lists of numbers, strings, paths, and parts such as `Krum()`.
        is_local: Whether all runs are in this process, so that a part may be of any class.
        key: The value's key, which tells the family of a part.

    Raises:
        ConfigError: A value is of another type.
    """
    if isinstance(value, Aggregation):
        return plain(value.rule, is_local, key) | plain({"before": value.before}, is_local)
    if isinstance(value, Mapping):
        return {str(k): plain(v, is_local, str(k)) for k, v in value.items() if v is not None}
    if isinstance(value, list | tuple | range):
        return [plain(item, is_local, key) for item in value]
    if isinstance(value, os.PathLike):
        return str(Path(value).absolute())
    if isinstance(value, np.generic | np.ndarray):
        return value.tolist()
    return value if isinstance(value, str | int | float) else _part_table(value, is_local, key)


def assignments(changes: Mapping[str, Any] | None, is_local: bool) -> list[str]:
    """Changes such as {"step.learning_rate": 0.1} as the strings of --set.

    As on an axis of a study, a dict without a `kind` changes only the keys that it has.
    """
    found: list[str] = []
    for key, value in (changes or {}).items():
        requirement = "must be a value; to remove a key, leave it out of the experiment"
        require(value is not None, key, value, requirement)
        if isinstance(value, Mapping) and not value.keys() & {"kind", "command"}:
            found += assignments({f"{key}.{k}": v for k, v in value.items()}, is_local)
        else:
            found.append(f"{key}={_inline(plain(value, is_local, key))}")
    return found


def _part_table(part: Any, is_local: bool, key: str) -> Any:
    name = key.rpartition(".")[2]
    registry = REGISTRIES.get("preaggregators" if name == "before" else f"{name}s")
    if registry is None:
        requirement = 'must be a number, string, list or dict; a function is "./FILE.py:NAME"'
        raise invalid(key, part, requirement)
    if isinstance(part, type) or not is_dataclass(part):
        raise invalid(key, part, "must be a dict, or an instance of a dataclass")
    registry.admit(part)
    table = plain(registry.write(part), is_local)
    requirement = 'must be in a file for other processes: {"kind": "./FILE.py:CLASS"}'
    require(is_local or table["kind"] not in registry.admitted, key, part, requirement)
    # The run builds its own object from the table.
    for name, value in getattr(part, "__dict__", {}).items():
        if name not in table and isinstance(value, int | float | str | np.generic):
            is_kept = repr(getattr(registry.read(table), name, None)) == repr(value)
            requirement = f"would be lost; must be a field of the dataclass, `{name}: TYPE`"
            require(is_kept, f"{type(part).__name__}.{name}", value, requirement)
    return table


def _inline(value: Any) -> str:
    """A value as TOML in one line, which tomli_w does not write for tables."""
    if isinstance(value, dict):
        return "{" + ", ".join(f"{_inline(k)} = {_inline(v)}" for k, v in value.items()) + "}"
    if isinstance(value, list):
        return f"[{', '.join(map(_inline, value))}]"
    return repr(value) if isinstance(value, float) else json.dumps(value, ensure_ascii=False)
