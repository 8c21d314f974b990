"""`comlad list`: list the available components as text or JSON."""

import inspect
import json
from collections.abc import Iterator
from dataclasses import MISSING, fields
from types import NoneType
from typing import Any, Union, get_args, get_origin, get_type_hints

from comlad.aggregation import AGGREGATORS, PREAGGREGATORS
from comlad.attacks import ATTACKS
from comlad.coding import CODINGS
from comlad.compression import COMPRESSORS
from comlad.config import Registry, unknown
from comlad.errors import ConfigError
from comlad.estimators import ESTIMATORS
from comlad.experiment import PRESETS
from comlad.network import PROFILES
from comlad.problems import PROBLEMS
from comlad.steps import STEPS

_ON_DEVICES = PROBLEMS, CODINGS, ESTIMATORS, COMPRESSORS, ATTACKS
_ON_SERVER = PREAGGREGATORS, AGGREGATORS, STEPS
REGISTRIES: dict[str, Registry[Any]] = {x.family: x for x in (*_ON_DEVICES, *_ON_SERVER, PRESETS)}


def list_components(family: str | None, *, as_json: bool) -> None:
    if family is not None and family not in (known := [*REGISTRIES, "profiles"]):
        raise unknown("family", family, known)
    described = {name: _describe_family(registry) for name, registry in REGISTRIES.items()}
    described["profiles"] = map(_describe_profile, PROFILES)
    families = {name: [*entries] for name, entries in described.items() if family in (None, name)}
    if as_json:
        print(json.dumps(families, indent=2))
        return
    for name, components in families.items():
        print(name)
        for component in components:
            parameters = ", ".join(
                key if value["required"] else f"{key} = {json.dumps(value['default'])}"
                for key, value in component["parameters"].items()
            )
            package = "" if component["package"] == "comlad" else f"  [{component['package']}]"
            print(f"  {component['kind']}({parameters}){package}\n      {component['summary']}")


def _describe_family(registry: Registry[Any]) -> Iterator[dict[str, Any]]:
    yield from (describe_component(registry, kind) for kind in registry.kinds())
    for kind, package in registry.shadowed().items():
        summary = f"Ignored: comlad has a built-in {kind!r}. Rename this one to use it."
        yield {"kind": kind, "summary": summary, "package": package, "parameters": {}}


def describe_component(registry: Registry[Any], kind: str) -> dict[str, Any]:
    try:
        component = registry.lookup(kind)
    except ConfigError as error:
        return {"kind": kind, "summary": str(error), "package": "broken", "parameters": {}}
    summary = " ".join((inspect.getdoc(component) or "").split("\n\n")[0].split())
    package = component.__module__.partition(".")[0]
    hints = get_type_hints(component)
    parameters = {x.name: _parameter(hints[x.name], x.default) for x in fields(component)}
    return {"kind": kind, "summary": summary, "package": package, "parameters": parameters}


def _describe_profile(name: str) -> dict[str, Any]:
    keys = PROFILES[name]._asdict()
    summary = f"A link for [network] profile. Source: {keys.pop('source')}."
    parameters = {key: _parameter(type(value), value) for key, value in keys.items()}
    return {"kind": name, "summary": summary, "package": "comlad", "parameters": parameters}


def _parameter(hint: Any, default: Any) -> dict[str, Any]:
    value = None if default is MISSING else default
    return {"type": _type_name(hint), "required": default is MISSING, "default": value}


def _type_name(hint: Any) -> str:
    if get_origin(hint) is Union:  # Python prints a union with a Literal as Union[…]
        return " | ".join(map(_type_name, get_args(hint)))
    if hint is NoneType:
        return "None"
    return hint.__name__ if isinstance(hint, type) else str(hint).replace("typing.", "")
