"""`comlad list`: the parts that an experiment can have, as text, as JSON and as a Markdown page."""

import inspect
import json
import math
import re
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
from comlad.problems import PROBLEMS
from comlad.steps import STEPS

__all__ = ["REGISTRIES", "describe_parts", "parameter_meanings", "parts_page", "print_parts"]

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
    )
}

_HEAD = """# Algorithms

Every part that an experiment can have: what it computes, its parameters and its source. Generated
from the docstrings by `comlad list --markdown`; `comlad list` prints a short form, which includes
the parts of other installed packages.

An experiment file names a part by its kind; the other keys of the table are its parameters:

```toml
[aggregator]
kind = "trimmed-mean"
trim = 0.1
before = [{ kind = "nnm" }]
```

The kind can also be a class of your own, in a Python file beside the experiment file:
`kind = "./my_attack.py:Mirror"`.

Notation: N (or n) devices, H of them honest; f, the number of Byzantine devices that a rule
expects; Q, the length of the model; d, the load; x, the model; g, a gradient or a coded vector;
C, a compressor.
"""

_FAMILY_TEXTS = {
    "problems": "The data, its partition into N subsets, and the loss f_k of each subset.",
    "codings": "Which subsets a device computes in a round, how it encodes their gradients, "
    "and whether the server decodes them.",
    "estimators": "What a device computes from its coded gradients before compression, with state "
    "from earlier rounds.",
    "compressors": "C(·), and the payload that is sent. A list of two tables, `[[compressor]]`, "
    "is a chain: the second compresses the values that the first one keeps.",
    "attacks": "What a Byzantine device sends instead of its honest vector.",
    "preaggregators": "What is done to the vectors before the rule, in `[aggregator] before`: any "
    "number of them in any order.",
    "aggregators": "The robust rule. A vector with a value that is not finite is dropped before "
    "the rule, which then expects one Byzantine device fewer.",
    "steps": "The update of the model.",
}

_ARGUMENTS = "\n\nArgs:\n"


def describe_parts(family: str | None) -> dict[str, list[dict[str, Any]]]:
    """Kind, summary, parameters and package of every part of one family, or of all."""
    if family is not None and family not in REGISTRIES:
        raise unknown("family", family, REGISTRIES)
    return {
        name: [_describe(registry, kind) for kind in registry.kinds()]
        + [_describe_shadowed(kind, package) for kind, package in registry.shadowed().items()]
        for name, registry in REGISTRIES.items()
        if family in (None, name)
    }


def print_parts(family: str | None) -> None:
    """Print `describe_parts` as text."""
    for name, parts in describe_parts(family).items():
        print(name)
        for part in parts:
            parameters = ", ".join(
                key if value["required"] else f"{key} = {value['default']!r}"
                for key, value in part["parameters"].items()
            )
            package = "" if part["package"] == "comlad" else f"  [{part['package']}]"
            print(f"  {part['kind']}({parameters}){package}\n      {part['summary']}")


def parts_page() -> str:
    """The text of docs/algorithms.md, with the parts that come with comlad."""
    sections = [_HEAD]
    for family, registry in REGISTRIES.items():
        sections.append(f"## {family.capitalize()}\n\n{_FAMILY_TEXTS[family]}\n")
        if overview := _OVERVIEWS.get(family):
            sections.append(overview(registry))
        sections += [
            _part_section(kind, registry.builtin[kind]) for kind in sorted(registry.builtin)
        ]
    return "\n".join(sections)


def parameter_meanings(part: type[Any]) -> dict[str, str]:
    """The text for each parameter in the Args sections of a part and its base classes."""
    docs = [inspect.getdoc(base) or "" for base in reversed(part.__mro__)]
    arguments = "\n".join(doc.partition(_ARGUMENTS)[2] for doc in docs)
    entries = re.findall(r"^    (\w+): (.*(?:\n        .*)*)", arguments, re.MULTILINE)
    texts = {name: " ".join(text.split()) for name, text in entries}
    return {field.name: texts[field.name] for field in fields(part) if field.name in texts}


def _describe(registry: Registry[Any], kind: str) -> dict[str, Any]:
    try:
        part = registry.lookup(kind)
    except ConfigError as error:
        return {"kind": kind, "summary": str(error), "package": "broken", "parameters": {}}
    doc = inspect.getdoc(part) or ""
    return {
        "kind": kind,
        "summary": " ".join(doc.split("\n\n")[0].split()),
        "package": part.__module__.partition(".")[0],
        "parameters": {
            field.name: {
                "type": _type_name(get_type_hints(part)[field.name]),
                "required": field.default is MISSING,
                "default": None if field.default is MISSING else field.default,
            }
            for field in fields(part)
        },
    }


def _describe_shadowed(kind: str, package: str) -> dict[str, Any]:
    summary = f"Not used: comlad has a {kind!r} of its own; give it another name."
    return {"kind": kind, "summary": summary, "package": package, "parameters": {}}


def _type_name(hint: Any) -> str:
    """A type as Python writes it."""
    if get_origin(hint) is Union:  # of a Literal and another type; Python writes Union[…]
        return " | ".join(map(_type_name, get_args(hint)))
    if hint is NoneType:
        return "None"
    return hint.__name__ if isinstance(hint, type) else str(hint).replace("typing.", "")


def _part_section(kind: str, part: type[Any]) -> str:
    text, *_ = (inspect.getdoc(part) or "").partition(_ARGUMENTS)
    lines = [f"### {kind}", "", _escape(text), ""]
    if meanings := parameter_meanings(part):
        lines += ["| parameter | type | default | |", "|---|---|---|---|"]
        for field in fields(part):
            cells = (
                f"`{field.name}`",
                _plain_type_name(get_type_hints(part)[field.name]),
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
    """The text with vertical bars and angle brackets that are not Markdown."""
    return text.replace("|", r"\|").replace("<", r"\<")


def _kappa_table(registry: Registry[Any]) -> str:
    """Robustness coefficient κ of every rule for which one is proven."""
    settings = [(100, 20), (100, 30), (20, 4)]
    lines = [
        "A rule is (f, κ)-robust if for any n − f of the vectors ‖A − mean‖² ≤ κ · (mean of "
        "‖vector − mean‖²) over those (LAD, Definition 1). Where that is proven, κ at",
        "",
        "| rule | " + " | ".join(f"n = {n}, f = {f}" for n, f in settings) + " |",
        "|---|" + "---|" * len(settings),
    ]
    for kind in sorted(registry.builtin):
        try:
            rule = registry.read({"kind": kind})
        except ConfigError:  # has a required parameter
            continue
        kappas = [
            rule.kappa(n, f) if isinstance(rule, RobustAggregator) else math.inf
            for n, f in settings
        ]
        if any(map(math.isfinite, kappas)):
            cells = [f"{kappa:.3g}" if math.isfinite(kappa) else "–" for kappa in kappas]
            lines.append(f"| {kind} | " + " | ".join(cells) + " |")
    return "\n".join([*lines, ""])


def _error_table(registry: Registry[Any]) -> str:
    """Error bounds δ and α, and bits, of the compressors."""
    dimension, parameters = 100, {"keep": 30, "levels": 4}
    lines = [
        f"At Q = {dimension}, with default parameters except `keep = 30`, `levels = 4`: δ of "
        "E‖C(g) − g‖² ≤ δ‖g‖² for unbiased compressors, α of E‖C(g) − g‖² ≤ (1 − α)‖g‖², and the "
        "bits of a vector, indices at their entropy.",
        "",
        "| compressor | δ | α | bits |",
        "|---|---|---|---|",
    ]
    for kind in sorted(registry.builtin):
        names = {field.name for field in fields(registry.builtin[kind])}
        table = {key: value for key, value in parameters.items() if key in names}
        compressor = registry.read({"kind": kind, **table})
        if not isinstance(compressor, HasErrorBounds):
            continue
        numbers = (
            compressor.delta(dimension),
            compressor.alpha(dimension),
            compressor.payload_bits(dimension),
        )
        cells = ["–" if number is None else f"{number:.4g}" for number in numbers]
        lines.append(f"| {kind} | " + " | ".join(cells) + " |")
    return "\n".join([*lines, ""])


_OVERVIEWS = {"aggregators": _kappa_table, "compressors": _error_table}
