"""Generate docs/reference/algorithms.md from the docstrings of the built-in components.

python -m docs.site.algorithms > docs/reference/algorithms.md
"""

import inspect
import json
import math
import re
from dataclasses import MISSING, fields
from pathlib import Path
from string import Template
from typing import Any

from docs.site.configuration import ARGS_HEADING, parameter_meanings

from comlad.aggregation import CertifiedAggregator
from comlad.compression import COMPRESSORS, HasErrorBounds
from comlad.config import Registry
from comlad_lab.listing import REGISTRIES, describe_component
from comlad_lab.tables import Table


def page() -> str:
    sections = {
        family: "\n\n".join(_section(registry, kind) for kind in sorted(registry.builtin))
        for family, registry in REGISTRIES.items()
    }
    template = Template(Path(__file__).with_name("algorithms.md.in").read_text("utf-8"))
    return template.substitute(sections, kappa_table=_kappa_table(), error_table=_error_table())


def _section(registry: Registry[Any], kind: str) -> str:
    component = registry.builtin[kind]
    text, *_ = (inspect.getdoc(component) or "").partition(ARGS_HEADING)
    lines = [f"### {kind}", "", _escape(text)]
    if meanings := parameter_meanings(component):
        lines += ["", "| parameter | type | default | |", "|---|---|---|---|"]
        for name, each in describe_component(registry, kind)["parameters"].items():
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
    settings = [(100, 20), (100, 30), (20, 4)]
    rows = []
    for kind, component in sorted(REGISTRIES["aggregators"].builtin.items()):
        has_defaults = all(field.default is not MISSING for field in fields(component))
        if has_defaults and isinstance(aggregator := component(), CertifiedAggregator):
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


if __name__ == "__main__":
    print(page(), end="")
