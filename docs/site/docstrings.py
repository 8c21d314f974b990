"""Read Google-style docstrings."""

import inspect
import re
from dataclasses import dataclass, fields
from typing import Any

# A heading such as "Args:", and the indented or empty lines below it.
_SECTION = re.compile(
    r"^(Args|Attributes|Returns|Raises|Warns|Examples):\n((?:    .*\n|\n)*)", re.MULTILINE
)
# An entry is "name: text", indented by four spaces; continuation lines have eight.
_ENTRY = re.compile(r"^    \**([\w-]+): (.*(?:\n        .*)*)", re.MULTILINE)


@dataclass(frozen=True)
class Docstring:
    """A docstring's free text, and its sections by heading."""

    description: str
    sections: dict[str, str]

    def entries(self, heading: str) -> dict[str, str]:
        """The text of each name in a section such as "Args", on one line."""
        found = _ENTRY.findall(self.sections.get(heading, ""))
        return {name: one_line(text) for name, text in found}


def docstring_of(documented: object) -> Docstring:
    return parse_docstring(inspect.getdoc(documented) or "")


def parse_docstring(text: str) -> Docstring:
    """Split a docstring whose common indentation has been removed."""
    text += "\n"
    description = _SECTION.sub("", text).strip()
    return Docstring(description, sections=dict(_SECTION.findall(text)))


def summary_of(documented: object) -> str:
    """The first paragraph of a docstring, on one line."""
    paragraph, _, _ = docstring_of(documented).description.partition("\n\n")
    return one_line(paragraph)


def parameter_meanings(component: type[Any]) -> dict[str, str]:
    """The description of each field, from the Args sections of a dataclass and its bases."""
    texts: dict[str, str] = {}
    for base in reversed(component.__mro__):
        texts |= docstring_of(base).entries("Args")
    return {field.name: texts[field.name] for field in fields(component) if field.name in texts}


def one_line(text: str) -> str:
    return " ".join(text.split())
