"""`comlad list`: list the available components as text or JSON."""

import inspect
import json
from collections.abc import Iterator
from dataclasses import MISSING, fields
from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin, get_type_hints

from comlad.algorithms.aggregation import AGGREGATORS, PREAGGREGATORS
from comlad.algorithms.attacks import ATTACKS
from comlad.algorithms.coding import CODINGS
from comlad.algorithms.compression import COMPRESSORS
from comlad.algorithms.estimators import ESTIMATORS
from comlad.algorithms.optimizers import STEPS
from comlad.config import Registry, unknown_name_error
from comlad.errors import ConfigError
from comlad.experiment import PRESETS
from comlad.experiment.network import PROFILES
from comlad.problems import PROBLEMS

# Maps the name of each family of components, such as "aggregators", to its registry.
REGISTRIES: dict[str, Registry[Any]] = {
    registry.family: registry
    for registry in (
        PROBLEMS,
        CODINGS,
        ESTIMATORS,
        COMPRESSORS,
        ATTACKS,
        PREAGGREGATORS,
        AGGREGATORS,
        STEPS,
        PRESETS,
    )
}


def list_components(family: str | None, *, as_json: bool) -> None:
    """Print the components of one family, such as "aggregators", or of all families."""
    known = [*REGISTRIES, "profiles"]
    if family is not None and family not in known:
        raise unknown_name_error("family", family, known)

    selected = known if family is None else [family]
    families = {}
    for name in selected:
        if name == "profiles":
            families[name] = [_describe_profile(profile) for profile in PROFILES]
        else:
            families[name] = list(_describe_family(REGISTRIES[name]))

    if as_json:
        print(json.dumps(families, indent=2))
        return
    for name, components in families.items():
        print(name)
        for component in components:
            print(_format_component(component))


def _format_component(component: dict[str, Any]) -> str:
    parameters = []
    for name, parameter in component["parameters"].items():
        if parameter["required"]:
            parameters.append(name)
        else:
            parameters.append(f"{name} = {json.dumps(parameter['default'])}")

    signature = f"{component['kind']}({', '.join(parameters)})"
    if component["package"] != "comlad":
        signature += f"  [{component['package']}]"
    return f"  {signature}\n      {component['summary']}"


def _describe_family(registry: Registry[Any]) -> Iterator[dict[str, Any]]:
    for kind in registry.kinds():
        yield describe_component(registry, kind)
    for kind, package in registry.shadowed().items():
        summary = f"Ignored: comlad has a built-in {kind!r}. Rename this one to use it."
        yield {"kind": kind, "summary": summary, "package": package, "parameters": {}}


def describe_component(registry: Registry[Any], kind: str) -> dict[str, Any]:
    """Return the kind, summary, package and parameters of a component as JSON-compatible values.

    If the component cannot be loaded, the summary is the error message and the package is "broken".
    """
    try:
        component = registry.lookup(kind)
    except ConfigError as error:
        return {"kind": kind, "summary": str(error), "package": "broken", "parameters": {}}

    docstring = inspect.getdoc(component) or ""
    first_paragraph = docstring.split("\n\n")[0]
    summary = " ".join(first_paragraph.split())
    package = component.__module__.partition(".")[0]
    hints = get_type_hints(component)
    parameters = {
        field.name: _describe_parameter(hints[field.name], field.default)
        for field in fields(component)
    }
    return {"kind": kind, "summary": summary, "package": package, "parameters": parameters}


def _describe_profile(name: str) -> dict[str, Any]:
    settings = PROFILES[name]._asdict()
    source = settings.pop("source")
    summary = f"A link for [network] profile. Source: {source}."
    parameters = {key: _describe_parameter(type(value), value) for key, value in settings.items()}
    return {"kind": name, "summary": summary, "package": "comlad", "parameters": parameters}


def _describe_parameter(hint: Any, default: Any) -> dict[str, Any]:
    value = None if default is MISSING else default
    return {"type": _type_name(hint), "required": default is MISSING, "default": value}


def _type_name(hint: Any) -> str:
    if get_origin(hint) in (Union, UnionType):  # they are the same since Python 3.14
        return " | ".join(_type_name(member) for member in get_args(hint))
    if hint is NoneType:
        return "None"
    return hint.__name__ if isinstance(hint, type) else str(hint).replace("typing.", "")
