"""Templates of the Compose file and the Kubernetes manifests.

A placeholder is written `@name`. If its value is a list, the line is repeated for each item, so an
empty list removes the line.
"""

from itertools import product
from pathlib import Path
from string import Template

__all__ = ["TEMPLATES", "Values", "render"]

TEMPLATES = Path(__file__).parent
Values = dict[str, str | list[str]]


class _Template(Template):
    delimiter = "@"  # Compose and the shell already use $


def render(name: str | Path, values: Values) -> str:
    """Fill in a template; the result has no trailing newline."""
    lists = {key: [value] if isinstance(value, str) else value for key, value in values.items()}
    lines = []
    for line in map(_Template, (TEMPLATES / name).read_text("utf-8").splitlines()):
        keys = line.get_identifiers()
        for items in product(*(lists[key] for key in keys)):
            lines.append(line.substitute(dict(zip(keys, items, strict=True))))
    return "\n".join(lines)
