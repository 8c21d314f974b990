"""`comlad list`: list the available components as text, JSON or Markdown."""

import inspect
import json
import math
import re
from collections.abc import Iterator
from dataclasses import MISSING, fields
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

_HEAD = """# Algorithms

This page describes every built-in component: what it computes, its parameters and its source. It is
generated from the docstrings by `comlad list --markdown`. `comlad list` prints a short version that
also includes the components of other installed packages.

An experiment file selects a component with `kind`. The other keys of the table are its parameters:

```toml
[aggregator]
kind = "trimmed-mean"
trim = 0.1
before = [{ kind = "nnm" }]
```

`kind` can also name a custom class in a Python file next to the experiment file:
`kind = "./my_attack.py:Mirror"`.

Notation: there are N (or n) devices, of which H are honest. f is the number of Byzantine devices
that an aggregator expects, Q the number of model parameters, d the load, x the model, g a gradient
or coded vector, and C a compressor.
"""

_FAMILY_TEXTS = {
    "problems": "The data, its partition into N subsets, and the loss f_k of each subset.",
    "codings": "A coding assigns subsets to devices, combines their gradients on each device, and "
    "may decode them on the server.",
    "estimators": "An estimator turns a device's coded gradients into the update that is "
    "compressed. It may keep state across rounds.",
    "compressors": "A compressor defines C(·) and the payload on the wire. Two `[[compressor]]` "
    "tables form a chain: the second compresses the values that the first one keeps.",
    "attacks": "An attack replaces the honest update of a Byzantine device.",
    "preaggregators": "Pre-aggregators transform the updates before aggregation. List any number "
    "of them, in any order, in `[aggregator] before`.",
    "aggregators": "An aggregator combines the updates. An update with a non-finite value is "
    "dropped first, and the aggregator then expects one fewer Byzantine device.",
    "steps": "The server optimizer, which applies the aggregate to the model.",
    "presets": "The top-level key `preset` fills in several tables at once. See "
    "[Compression](../concepts/compression.md#presets).",
}

_ARGUMENTS = "\n\nArgs:\n"


def list_components(family: str | None, *, as_json: bool, markdown: bool) -> None:
    """Print the components of one family, or of all families."""
    if markdown and (as_json or family):
        message = "--markdown prints all families; it cannot be combined with FAMILY or --json"
        raise ConfigError(message, key="--markdown", code="conflict")
    if family is not None and family not in (known := [*REGISTRIES, "profiles"]):
        raise unknown("family", family, known)
    if markdown:
        print(algorithms_page(), end="")
        return
    families = {
        name: [*_describe_family(registry)]
        for name, registry in REGISTRIES.items()
        if family in (None, name)
    }
    if family in (None, "profiles"):
        families["profiles"] = [*map(_describe_profile, PROFILES)]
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
    sections = [_HEAD]
    for family, registry in REGISTRIES.items():
        sections.append(f"## {family.capitalize()}\n\n{_FAMILY_TEXTS[family]}\n")
        if overview := _OVERVIEWS.get(family):
            sections.append(overview(registry))
        sections += [_section(kind, registry.builtin[kind]) for kind in sorted(registry.builtin)]
    return "\n".join(sections)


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
    doc = inspect.getdoc(component) or ""
    return {
        "kind": kind,
        "summary": " ".join(doc.split("\n\n")[0].split()),
        "package": component.__module__.partition(".")[0],
        "parameters": {
            field.name: {
                "type": _type_name(get_type_hints(component)[field.name]),
                "required": field.default is MISSING,
                "default": None if field.default is MISSING else field.default,
            }
            for field in fields(component)
        },
    }


def _describe_profile(name: str) -> dict[str, Any]:
    keys = PROFILES[name]._asdict()
    summary = f"A link for [network] profile. Source: {keys.pop('source')}."
    parameters = {
        key: {"type": type(value).__name__, "required": False, "default": value}
        for key, value in keys.items()
    }
    return {"kind": name, "summary": summary, "package": "comlad", "parameters": parameters}


def _type_name(hint: Any) -> str:
    """Format a type hint in Python syntax."""
    if get_origin(hint) is Union:  # Python prints a union with a Literal as Union[…]
        return " | ".join(map(_type_name, get_args(hint)))
    if hint is NoneType:
        return "None"
    return hint.__name__ if isinstance(hint, type) else str(hint).replace("typing.", "")


def _section(kind: str, component: type[Any]) -> str:
    text, *_ = (inspect.getdoc(component) or "").partition(_ARGUMENTS)
    lines = [f"### {kind}", "", _escape(text), ""]
    if meanings := parameter_meanings(component):
        lines += ["| parameter | type | default | |", "|---|---|---|---|"]
        for field in fields(component):
            cells = (
                f"`{field.name}`",
                _plain_type_name(get_type_hints(component)[field.name]),
                "required" if field.default is MISSING else f"`{json.dumps(field.default)}`",
                meanings.get(field.name, ""),
            )
            lines.append("| " + " | ".join(_escape(cell) for cell in cells) + " |")
        lines.append("")
    return "\n".join(lines)


def _plain_type_name(hint: Any) -> str:
    name = re.sub(r"Literal\[(.*?)\]", lambda m: m[1].replace(", ", " or "), _type_name(hint))
    name = re.sub(r"tuple\[([^]]+), \.\.\.\]", r"list of \1", name)
    return name.replace(" | ", " or ").replace(" or None", "").replace("'", '"')


def _escape(text: str) -> str:
    """Escape the characters that Markdown would treat as table or HTML syntax."""
    return text.replace("|", r"\|").replace("<", r"\<")


def _kappa_table(registry: Registry[Any]) -> str:
    """The robustness coefficient κ of every aggregator for which one is proven."""
    settings, rows = [(100, 20), (100, 30), (20, 4)], []
    for kind in sorted(registry.builtin):
        if any(field.default is MISSING for field in fields(registry.builtin[kind])):
            continue
        if isinstance(aggregator := registry.read({"kind": kind}), RobustAggregator):
            kappas = [aggregator.kappa(n, f) for n, f in settings]
            if any(map(math.isfinite, kappas)):
                rows.append([kind, *(f"{x:.3g}" if math.isfinite(x) else "–" for x in kappas)])
    table = Table(["aggregator", *(f"n = {n}, f = {f}" for n, f in settings)], rows)
    return (
        "An aggregator A is (f, κ)-robust if ‖A − mean‖² ≤ κ · (mean of ‖vector − mean‖²) for "
        "every subset of n − f vectors (LAD, Definition 1). The proven values of κ are:\n\n"
        f"{table.to_markdown()}\n"
    )


def _error_table(registry: Registry[Any]) -> str:
    """The error bounds δ and α and the payload size of each compressor."""
    dimension, parameters, rows = 100, {"keep": 30, "levels": 4}, []
    for kind in sorted(registry.builtin):
        names = {field.name for field in fields(registry.builtin[kind])}
        table = {key: value for key, value in parameters.items() if key in names}
        compressor = registry.read({"kind": kind, **table})
        if isinstance(compressor, HasErrorBounds):
            bounds = compressor.delta, compressor.alpha, compressor.payload_bits
            numbers = [bound(dimension) for bound in bounds]
            rows.append([kind, *("–" if x is None else f"{x:.4g}" for x in numbers)])
    return (
        "An unbiased compressor satisfies E‖C(g) − g‖² ≤ δ‖g‖², and a contractive one satisfies "
        "E‖C(g) − g‖² ≤ (1 − α)‖g‖². The table shows δ, α and the bits per vector for "
        f"Q = {dimension}, with `keep = 30`, `levels = 4` and otherwise default parameters. "
        "Indices are counted at their entropy."
        f"\n\n{Table(['compressor', 'δ', 'α', 'bits'], rows).to_markdown()}\n"
    )


_OVERVIEWS = {"aggregators": _kappa_table, "compressors": _error_table}
