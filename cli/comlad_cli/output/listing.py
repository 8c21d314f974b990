"""`comlad list`: list the available components as text or JSON."""

import inspect
import json
import re
import shutil
import textwrap
from collections.abc import Iterator
from dataclasses import MISSING, fields
from difflib import get_close_matches
from types import NoneType, UnionType
from typing import Any, get_args, get_type_hints

from comlad.algorithms.aggregation import AGGREGATORS, PREAGGREGATORS
from comlad.algorithms.attacks import ATTACKS
from comlad.algorithms.coding import CODINGS
from comlad.algorithms.compression import COMPRESSORS
from comlad.algorithms.estimators import ESTIMATORS
from comlad.algorithms.optimizers import OPTIMIZERS, STEPS
from comlad.config.names import unknown_name_error
from comlad.errors import ConfigError
from comlad.experiment.presets import PRESETS
from comlad.links.table import PROFILES
from comlad.plugins.registry import Registry
from comlad.problems import PROBLEMS

_Component = dict[str, Any]  # the JSON object that `describe_component` returns

_MIN_SUMMARY_WIDTH = 40
_CITATION = re.compile(r" \([^()]*\b(19|20)\d\d\b[^()]*\)")  # parentheses that contain a year

# Maps the name of each family of components, such as "aggregators", to its registry.
REGISTRIES: dict[str, Registry[Any]] = {
    registry.family: registry
    for registry in (
        PROBLEMS,
        CODINGS,
        OPTIMIZERS,
        ESTIMATORS,
        COMPRESSORS,
        ATTACKS,
        PREAGGREGATORS,
        AGGREGATORS,
        STEPS,
        PRESETS,
    )
}


def list_components(name: str | None, kind: str | None = None, *, as_json: bool) -> None:
    """Print one line for each component, or the details of one kind.

    Args:
        name: A family such as "aggregators", a kind such as "krum", or None for all families.
        kind: A kind of the family `name`.
        as_json: Print JSON, which always includes the parameters.

    Raises:
        ConfigError: The family or the kind is unknown.
    """
    selected = [*REGISTRIES, "profiles"]
    if name in selected:
        selected = [name]
    elif kind is not None:
        raise unknown_name_error("family", str(name), selected)
    else:
        kind = name

    families = {family: _components_of(family) for family in selected}
    if kind is not None:
        families = _select_kind(families, kind)

    if as_json:
        print(json.dumps(families, indent=2))
    elif kind is None:
        sections = [_format_family(family, components) for family, components in families.items()]
        print(*sections, "For details and parameters, run: comlad list KIND", sep="\n\n")
    else:
        sections = [_format_details(family, found[0]) for family, found in families.items()]
        print(*sections, sep="\n\n")


def _components_of(family: str) -> list[_Component]:
    if family == "profiles":
        return [_describe_profile(profile) for profile in PROFILES]
    return list(_describe_family(REGISTRIES[family]))


def _select_kind(families: dict[str, list[_Component]], kind: str) -> dict[str, list[_Component]]:
    """Keep only the components of this kind, which several families may have."""
    selected = {}
    known: set[str] = set()
    for family, components in families.items():
        known.update(component["kind"] for component in components)
        matches = [component for component in components if component["kind"] == kind]
        if matches:
            selected[family] = matches
    if selected:
        return selected

    for family, components in families.items():
        kinds = [component["kind"] for component in components]
        error = unknown_name_error(family.removesuffix("s"), kind, kinds)
        if len(families) == 1 or error.code == "renamed":
            raise error
    # Listing all kinds would bury the families, so the error offers only those with a similar name.
    similar = get_close_matches(kind, known)
    raise unknown_name_error("family", kind, [*families, *similar])


def _format_family(family: str, components: list[_Component]) -> str:
    """A heading, and one line per component that fits the terminal."""
    kind_width = max(len(component["kind"]) for component in components)
    summary_width = max(shutil.get_terminal_size().columns - kind_width - 4, _MIN_SUMMARY_WIDTH)

    lines = [family]
    for component in components:
        summary = _CITATION.sub("", component["summary"])
        if component["package"] != "comlad":
            summary = f"[{component['package']}] {summary}"
        summary = textwrap.shorten(
            summary, summary_width, placeholder=" ...", break_on_hyphens=False
        )
        lines.append(f"  {component['kind']:{kind_width}}  {summary}")
    return "\n".join(lines)


def _format_details(family: str, component: _Component) -> str:
    """A component's docstring, followed by the default of each parameter."""
    kind = component["kind"]
    description = component["summary"]
    if family in REGISTRIES and component["package"] != "broken":
        description = inspect.getdoc(REGISTRIES[family].lookup(kind)) or ""

    lines = [f"{kind} ({family}, from {component['package']})", "", description]
    if component["parameters"]:
        lines += ["", "Defaults:"]
    for name, parameter in component["parameters"].items():
        if parameter["required"]:
            lines.append(f"    {name} is required")
        elif parameter["default"] is None:
            lines.append(f"    {name} is unset")
        else:
            lines.append(f"    {name} = {json.dumps(parameter['default'])}")
    return "\n".join(lines)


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
    rates = f"{settings['downlink']} down, {settings['uplink']} up"
    summary = f"{rates}, {settings['rtt_ms']:g} ms round trip. Source: {source}."
    parameters = {key: _describe_parameter(type(value), value) for key, value in settings.items()}
    return {"kind": name, "summary": summary, "package": "comlad", "parameters": parameters}


def _describe_parameter(hint: Any, default: Any) -> dict[str, Any]:
    value = None if default is MISSING else default
    return {"type": _type_name(hint), "required": default is MISSING, "default": value}


def _type_name(hint: Any) -> str:
    if isinstance(hint, UnionType):
        return " | ".join(_type_name(member) for member in get_args(hint))
    if hint is NoneType:
        return "None"
    return hint.__name__ if isinstance(hint, type) else str(hint).replace("typing.", "")
