"""`comlad list`: list the available components as text, JSON or Markdown."""

import inspect
import json
import math
import re
from collections.abc import Iterator
from dataclasses import MISSING, fields
from pathlib import Path
from string import Template
from types import NoneType
from typing import Any, Union, get_args, get_origin, get_type_hints

from comlad.aggregation import AGGREGATORS, PREAGGREGATORS, RobustAggregator
from comlad.attacks import ATTACKS
from comlad.coding import CODINGS
from comlad.compression import COMPRESSORS, HasErrorBounds
from comlad.config import Registry, unknown
from comlad.errors import ConfigError
from comlad.estimators import ESTIMATORS
from comlad.experiment import PRESETS
from comlad.network import PROFILES
from comlad.problems import PROBLEMS
from comlad.steps import STEPS
from comlad_lab.tables import Table

_ON_DEVICES = PROBLEMS, CODINGS, ESTIMATORS, COMPRESSORS, ATTACKS
_ON_SERVER = PREAGGREGATORS, AGGREGATORS, STEPS
REGISTRIES: dict[str, Registry[Any]] = {x.family: x for x in (*_ON_DEVICES, *_ON_SERVER, PRESETS)}

_ARGUMENTS = "\n\nArgs:\n"


def list_components(family: str | None, *, as_json: bool, markdown: bool) -> None:
    if markdown and (as_json or family):
        message = "--markdown prints all families; it cannot be combined with FAMILY or --json"
        raise ConfigError(message, key="--markdown", code="conflict")
    if family is not None and family not in (known := [*REGISTRIES, "profiles"]):
        raise unknown("family", family, known)
    if markdown:
        print(algorithms_page(), end="")
        return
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


def algorithms_page() -> str:
    """The text of docs/reference/algorithms.md, which covers the built-in components."""
    sections = {
        family: "\n\n".join(_section(registry, kind) for kind in sorted(registry.builtin))
        for family, registry in REGISTRIES.items()
    }
    page = Template(Path(__file__).with_name("algorithms.md.in").read_text("utf-8"))
    return page.substitute(sections, kappa_table=_kappa_table(), error_table=_error_table())


def parameter_meanings(component: type[Any]) -> dict[str, str]:
    """The description of each parameter, from the Args sections of a class and its bases."""
    docs = [inspect.getdoc(base) or "" for base in reversed(component.__mro__)]
    arguments = "\n".join(doc.partition(_ARGUMENTS)[2] for doc in docs)
    entries = re.findall(r"^    (\w+): (.*(?:\n        .*)*)", arguments, re.MULTILINE)
    texts = {name: " ".join(text.split()) for name, text in entries}
    return {field.name: texts[field.name] for field in fields(component) if field.name in texts}


def _describe_family(registry: Registry[Any]) -> Iterator[dict[str, Any]]:
    yield from (_describe(registry, kind) for kind in registry.kinds())
    for kind, package in registry.shadowed().items():
        summary = f"Ignored: comlad has a built-in {kind!r}. Rename this one to use it."
        yield {"kind": kind, "summary": summary, "package": package, "parameters": {}}


def _describe(registry: Registry[Any], kind: str) -> dict[str, Any]:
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


def _section(registry: Registry[Any], kind: str) -> str:
    component = registry.builtin[kind]
    text, *_ = (inspect.getdoc(component) or "").partition(_ARGUMENTS)
    lines = [f"### {kind}", "", _escape(text)]
    if meanings := parameter_meanings(component):
        lines += ["", "| parameter | type | default | |", "|---|---|---|---|"]
        for name, each in _describe(registry, kind)["parameters"].items():
            default = "required" if each["required"] else f"`{json.dumps(each['default'])}`"
            cells = f"`{name}`", _in_words(each["type"]), default, meanings.get(name, "")
            lines.append(f"| {' | '.join(map(_escape, cells))} |")
    return "\n".join(lines)


def _in_words(type_name: str) -> str:
    name = re.sub(r"Literal\[(.*?)\]", lambda m: m[1].replace(", ", " or "), type_name)
    name = re.sub(r"tuple\[([^]]+), \.\.\.\]", r"list of \1", name)
    return name.replace(" | ", " or ").replace(" or None", "").replace("'", '"')


def _escape(text: str) -> str:
    """Escape the characters that Markdown would treat as table or HTML syntax."""
    return text.replace("|", r"\|").replace("<", r"\<")


def _kappa_table() -> str:
    settings, rows = [(100, 20), (100, 30), (20, 4)], []
    for kind, component in sorted(REGISTRIES["aggregators"].builtin.items()):
        has_defaults = all(field.default is not MISSING for field in fields(component))
        if has_defaults and isinstance(aggregator := component(), RobustAggregator):
            kappas = [aggregator.kappa(n, f) for n, f in settings]
            if any(map(math.isfinite, kappas)):
                rows.append([kind, *(f"{x:.3g}" if math.isfinite(x) else "–" for x in kappas)])
    return Table(["aggregator", *(f"n = {n}, f = {f}" for n, f in settings)], rows).to_markdown()


def _error_table() -> str:
    dimension, parameters, rows = 100, {"keep": 30, "levels": 4}, []  # as the page states
    for kind, component in sorted(REGISTRIES["compressors"].builtin.items()):
        table = {x.name: parameters[x.name] for x in fields(component) if x.name in parameters}
        compressor = COMPRESSORS.read({"kind": kind, **table})
        if isinstance(compressor, HasErrorBounds):
            bounds = compressor.delta, compressor.alpha, compressor.payload_bits
            numbers = [bound(dimension) for bound in bounds]
            rows.append([kind, *("–" if x is None else f"{x:.4g}" for x in numbers)])
    return Table(["compressor", "δ", "α", "bits"], rows).to_markdown()
