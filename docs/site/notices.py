"""Read the descriptions of the warning codes from the source.

The function or class that creates a `Notice` describes its code in the Warns section of its
docstring. An entry has the form "some-code: The meaning. Fix: The fix."

The files are parsed instead of imported, because some of them need optional packages.
"""

import ast
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from docs.site.docstrings import parse_docstring

ROOT = Path(__file__).parents[2]

_Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef


@dataclass(frozen=True)
class Entry:
    """An entry of a Warns section.

    Attributes:
        path: The source file, relative to the repository.
        definition: The function or class whose docstring has the entry.
    """

    code: str
    meaning: str
    fix: str
    path: str
    definition: _Definition


@cache
def entries() -> list[Entry]:
    """The entries of all Warns sections, sorted by code."""
    found: list[Entry] = []
    for path, source in sources().items():
        if "Warns:" in source:
            found += _entries_in(path, source)
    return sorted(found, key=lambda entry: entry.code)


@cache
def sources() -> dict[str, str]:
    """The text of every module of the product, by its path in the repository."""
    files = sorted(ROOT.glob("*/comlad*/**/*.py"))
    return {file.relative_to(ROOT).as_posix(): file.read_text("utf-8") for file in files}


def _entries_in(path: str, source: str) -> Iterator[Entry]:
    for node in ast.walk(ast.parse(source)):
        if not isinstance(node, _Definition):
            continue
        docstring = parse_docstring(ast.get_docstring(node) or "")
        for code, text in docstring.entries("Warns").items():
            meaning, _, fix = text.partition(" Fix: ")
            yield Entry(code=code, meaning=meaning, fix=fix, path=path, definition=node)
