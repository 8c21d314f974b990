"""Convert Python values to experiment tables and --set assignments."""

import json
import os
from collections.abc import Mapping
from dataclasses import is_dataclass
from pathlib import Path
from typing import Any

import numpy as np

from comlad.aggregation import Aggregation
from comlad.config import invalid
from comlad.errors import ConfigError
from comlad_lab.listing import REGISTRIES


def plain(value: Any, is_local: bool, key: str = "") -> Any:
    """Convert a value to its TOML equivalent, dropping keys whose value is None.

    Args:
        value: Nested dicts and lists of numbers, strings, paths, and components such as `Krum()`.
        is_local: True if all runs happen in this process, so a component may be of any class.
        key: The value's key, which determines the family of a component.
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
    return value if isinstance(value, str | int | float) else _component_table(value, is_local, key)


def assignments(changes: Mapping[str, Any] | None, is_local: bool) -> list[str]:
    """Convert overrides such as {"step.learning_rate": 0.1} to --set assignments.

    As in a study axis, a dict without a `kind` changes only the keys that it contains.
    """
    found: list[str] = []
    for key, value in (changes or {}).items():
        if value is None:
            message = f"{key} cannot be set to None; to unset it, remove it from the experiment"
            raise ConfigError(message, key=key)
        if isinstance(value, Mapping) and not value.keys() & {"kind", "command"}:
            found += assignments({f"{key}.{k}": v for k, v in value.items()}, is_local)
        else:
            found.append(f"{key}={_inline(plain(value, is_local, key))}")
    return found


def _component_table(component: Any, is_local: bool, key: str) -> Any:
    name = key.rpartition(".")[2]
    registry = REGISTRIES.get("preaggregators" if name == "before" else f"{name}s")
    if registry is None:
        hint = 'pass a function as "./FILE.py:NAME"'
        raise invalid(key, component, "must be a TOML-compatible value", hint, code="wrong-type")
    if isinstance(component, type) or not is_dataclass(component):
        raise invalid(key, component, "must be a dict or a dataclass instance", code="wrong-type")
    registry.admit(component)
    table, class_name = plain(registry.write(component), is_local), type(component).__name__
    if not is_local and table["kind"] in registry.admitted:
        fix = f'move it to a file and pass {{"kind": "./FILE.py:{class_name}"}}'
        message = f"{key}: other processes cannot import {class_name}; {fix}"
        raise ConfigError(message, key=key, code="conflict")
    # The run rebuilds the component from the table, which contains only the dataclass fields.
    for name, value in getattr(component, "__dict__", {}).items():
        is_setting = name not in table and isinstance(value, int | float | str | np.generic)
        if is_setting and repr(getattr(registry.read(table), name, None)) != repr(value):
            message = f"{class_name}.{name} = {value!r} would be lost; make it a dataclass field"
            raise ConfigError(message, key=f"{key}.{name}")
    return table


def _inline(value: Any) -> str:
    """Format a value as single-line TOML; tomli_w cannot write inline tables."""
    if isinstance(value, dict):
        return "{" + ", ".join(f"{_inline(k)} = {_inline(v)}" for k, v in value.items()) + "}"
    if isinstance(value, list):
        return f"[{', '.join(map(_inline, value))}]"
    return repr(value) if isinstance(value, float) else json.dumps(value, ensure_ascii=False)
