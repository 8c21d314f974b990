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

from comlad.algorithms.aggregation import CertifiedAggregator
from comlad.algorithms.compression import COMPRESSORS, HasErrorBounds
from comlad.config import Registry
from comlad_lab.output.listing import REGISTRIES, describe_component
from comlad_lab.output.tables import Table


def page() -> str:
    """The text of docs/reference/algorithms.md."""
    sections = {}
    for family, registry in REGISTRIES.items():
        kinds = sorted(registry.builtin)
        sections[family] = "\n\n".join(_section(registry, kind) for kind in kinds)

    template = Template(Path(__file__).with_name("algorithms.md.in").read_text("utf-8"))
    return template.substitute(sections, kappa_table=_kappa_table(), error_table=_error_table())


def _section(registry: Registry[Any], kind: str) -> str:
    """The docstring of a component, with its Args section as a table."""
    component = registry.builtin[kind]
    docstring = inspect.getdoc(component) or ""
    description, _, _ = docstring.partition(ARGS_HEADING)
    lines = [f"### {kind}", "", _escape(description)]

    meanings = parameter_meanings(component)
    if meanings:
        lines += ["", "| parameter | type | default | |", "|---|---|---|---|"]
        for name, parameter in describe_component(registry, kind)["parameters"].items():
            default = (
                "required" if parameter["required"] else f"`{json.dumps(parameter['default'])}`"
            )
            cells = [f"`{name}`", _in_words(parameter["type"]), default, meanings.get(name, "")]
            lines.append(f"| {' | '.join(_escape(cell) for cell in cells)} |")
    return "\n".join(lines)


def _in_words(type_name: str) -> str:
    """Describe a Python type for TOML users: "tuple[int, ...] | None" becomes "list of int"."""
    name = re.sub(r"Literal\[(.*?)\]", lambda match: match[1].replace(", ", " or "), type_name)
    name = re.sub(r"tuple\[([^]]+), \.\.\.\]", r"list of \1", name)
    return name.replace(" | ", " or ").replace(" or None", "").replace("'", '"')


def _escape(text: str) -> str:
    """Escape the characters that Markdown would treat as table or HTML syntax."""
    return text.replace("|", r"\|").replace("<", r"\<")


def _kappa_table() -> str:
    """The robustness coefficient κ of each aggregator that has one, with default parameters."""
    settings = [(100, 20), (100, 30), (20, 4)]  # n and f
    rows = []
    for kind, component in sorted(REGISTRIES["aggregators"].builtin.items()):
        if any(field.default is MISSING for field in fields(component)):
            continue
        aggregator = component()
        if not isinstance(aggregator, CertifiedAggregator):
            continue

        kappas = [aggregator.kappa(n, f) for n, f in settings]
        if any(math.isfinite(kappa) for kappa in kappas):
            cells = [f"{kappa:.3g}" if math.isfinite(kappa) else "–" for kappa in kappas]
            rows.append([kind, *cells])

    headings = [f"n = {n}, f = {f}" for n, f in settings]
    return Table(["aggregator", *headings], rows).to_markdown()


def _error_table() -> str:
    """The error bounds and the payload size of each compressor that states them."""
    # algorithms.md.in quotes these values.
    dimension = 100
    parameters = {"keep": 30, "levels": 4}

    rows = []
    for kind, component in sorted(REGISTRIES["compressors"].builtin.items()):
        accepted = {field.name for field in fields(component)}
        table = {name: value for name, value in parameters.items() if name in accepted}
        compressor = COMPRESSORS.read({"kind": kind, **table})
        if isinstance(compressor, HasErrorBounds):
            numbers = [
                compressor.delta(dimension),
                compressor.alpha(dimension),
                compressor.payload_bits(dimension),
            ]
            cells = ["–" if number is None else f"{number:.4g}" for number in numbers]
            rows.append([kind, *cells])
    return Table(["compressor", "δ", "α", "bits"], rows).to_markdown()


if __name__ == "__main__":
    print(page(), end="")
