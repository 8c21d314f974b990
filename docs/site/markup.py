"""Write Markdown that GitHub and the site render alike."""

import re
import textwrap
from collections.abc import Iterable, Sequence


def document(blocks: Iterable[str]) -> str:
    """Join paragraphs, headings and tables. Empty blocks are left out."""
    return "\n\n".join(block.strip("\n") for block in blocks if block) + "\n"


def table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """A table, or an empty string if there are no rows."""
    lines = [_table_line(row) for row in rows]
    if not lines:
        return ""

    rule = "|---" * len(headings) + "|"
    return "\n".join([_table_line(headings), rule, *lines])


def _table_line(cells: Sequence[str]) -> str:
    return f"| {' | '.join(cells)} |"


def code_block(code: str, language: str) -> str:
    lines = textwrap.dedent(code).strip("\n")
    return f"```{language}\n{lines}\n```"


def prose(text: str, language: str) -> str:
    """Convert a docstring's text. Indented paragraphs become code blocks in a language."""
    return document(
        code_block(paragraph, language) if paragraph.startswith("    ") else escaped(paragraph)
        for paragraph in text.split("\n\n")
    )


def escaped(text: str) -> str:
    """Format table names and options as code, and escape the Markdown syntax outside code spans."""

    def as_code(match: re.Match[str]) -> str:
        return f"`{match['name']}`" if match["name"] else match[0]

    # Existing code spans are matched too, so that the names inside them are left alone.
    text = re.sub(r"`[^`]*`|(?<!\w)(?P<name>\[[a-z.]{2,}\]|--[a-z][a-z-]*)", as_code, text)

    parts = text.split("`")
    for index in range(0, len(parts), 2):  # the parts outside code spans
        parts[index] = re.sub(r"[|<*\[]", r"\\\g<0>", parts[index])
    return "`".join(parts)


def anchor(heading: str) -> str:
    """The anchor that GitHub gives a heading."""
    without_punctuation = re.sub(r"[^\w\- ]", "", heading)
    return without_punctuation.lower().replace(" ", "-")
