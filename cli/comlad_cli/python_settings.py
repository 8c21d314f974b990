"""Convert the arguments of the Python API to the values that an experiment file would contain."""

import os
from collections.abc import Callable, Iterator, Mapping
from dataclasses import is_dataclass
from pathlib import Path
from typing import Any

import numpy as np

from comlad.algorithms.aggregation import Aggregation
from comlad.config.checks import invalid_value_error
from comlad.config.overrides import Override
from comlad.errors import ConfigError, brief
from comlad.experiment.toml_tables import replaces_table
from comlad.plugins.registry import Registry
from comlad_cli.output.listing import REGISTRIES


def to_overrides(
    changes: Mapping[str, Any] | None,
    read_tables: Callable[[], Mapping[str, Any]],
    *,
    is_inprocess: bool,
) -> list[Override]:
    """Convert changes such as {"step.learning_rate": 0.1} to overrides.

    As in a study axis, a dict without a `kind` changes only the keys that it contains. An empty
    dict, as in {"audit": {}}, adds its table unless the experiment already has it.

    Args:
        changes: The new values by key.
        read_tables: Returns the unchanged experiment. It is called only for an empty dict.
        is_inprocess: See `to_toml_value`.
    """
    changes = changes or {}
    new_tables = []
    for key, value in changes.items():
        is_empty_table = isinstance(value, Mapping) and not value and "." not in key
        if is_empty_table and key not in read_tables():
            new_tables.append(Override(key, {}))
    return [*new_tables, *_flattened(changes, is_inprocess)]


def to_toml_value(value: Any, is_inprocess: bool, key: str = "") -> Any:
    """Convert a value to its TOML equivalent, dropping keys whose value is None.

    The `key` determines the family of a component such as `Krum()`. If `is_inprocess` is true,
    no other process has to import the component, so its class may be defined anywhere.
    """
    if isinstance(value, Aggregation):
        rule = to_toml_value(value.rule, is_inprocess, key)
        preaggregators = to_toml_value({"before": value.before}, is_inprocess)
        return rule | preaggregators
    if isinstance(value, Mapping):
        table = {}
        for name, item in value.items():
            if item is not None:
                inner_key = f"{key}.kind" if name == "kind" else str(name)
                table[str(name)] = to_toml_value(item, is_inprocess, key=inner_key)
        return table
    if isinstance(value, list | tuple | range):
        return [to_toml_value(item, is_inprocess, key) for item in value]
    if isinstance(value, os.PathLike):
        return str(Path(value).absolute())
    if isinstance(value, np.generic | np.ndarray):
        return value.tolist()

    is_scalar = isinstance(value, str | int | float)
    return _plain_scalar(value) if is_scalar else _component_table(value, is_inprocess, key)


def _plain_scalar(value: str | float) -> str | float:
    """Convert an instance of a subclass, such as an enum member, to its built-in type."""
    if isinstance(value, str):
        return str.__str__(value)  # str(value) may be the member's name
    if isinstance(value, bool):
        return value
    return int(value) if isinstance(value, int) else float(value)


def _flattened(changes: Mapping[str, Any], is_inprocess: bool) -> Iterator[Override]:
    for key, value in changes.items():
        if value is None:
            message = f"{key} cannot be set to None; to unset it, remove it from the experiment"
            raise ConfigError(message, key=key)
        if isinstance(value, Mapping) and not replaces_table(key, value):
            nested = {f"{key}.{name}": item for name, item in value.items()}
            yield from _flattened(nested, is_inprocess)
        else:
            yield Override(str(key), to_toml_value(value, is_inprocess, key))


def _component_table(component: Any, is_inprocess: bool, key: str) -> Any:
    """Convert a component such as `Krum()` to the table that configures it."""
    registry = _registry_of(key)
    if registry is None or isinstance(component, type) or not is_dataclass(component):
        requirement = "must be a TOML-compatible value, or an instance of a dataclass"
        hint = (
            'pass a component as a whole table, as in {"aggregator": Krum()}, and a function as '
            '"./FILE.py:NAME"'
        )
        raise invalid_value_error(key, component, requirement, hint, code="wrong-type")

    registry.admit(component)
    table = to_toml_value(registry.write(component), is_inprocess)
    class_name = type(component).__name__
    if not is_inprocess and table["kind"] in registry.admitted:
        fix = f'move it to a file and pass {{"kind": "./FILE.py:{class_name}"}}'
        message = f"{key}: other processes cannot import {class_name}; {fix}"
        raise ConfigError(message, key=key, code="conflict")

    # The run rebuilds the component from the table, which contains only the dataclass fields.
    # Reject a component with any other scalar attribute that the rebuilt one would lose.
    for name, value in getattr(component, "__dict__", {}).items():
        if name in table or not isinstance(value, int | float | str | np.generic):
            continue
        rebuilt_value = getattr(registry.read(table), name, None)
        if repr(rebuilt_value) != repr(value):
            message = (
                f"{class_name}.{name} = {brief(value)} would be lost; make it a dataclass field"
            )
            raise ConfigError(message, key=f"{key}.{name}")
    return table


def _registry_of(key: str) -> Registry[Any] | None:
    last_key = key.rpartition(".")[2]
    return REGISTRIES.get("preaggregators" if last_key == "before" else f"{last_key}s")
