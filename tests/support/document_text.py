"""Find code blocks and files in the pages of the documentation."""

import re
from pathlib import Path

from support.paths import ROOT

__all__ = ["code_blocks", "files_in", "read_page"]


def read_page(path: str | Path) -> str:
    """The text of a page; `path` starts at the repository."""
    return (ROOT / path).read_text("utf-8")


def code_blocks(page: str, language: str) -> list[str]:
    """The text of the code blocks in a language, except those that are files."""
    blocks = re.findall(rf"^```{language}\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
    files = files_in(page).values()
    return [block for block in blocks if block not in files]


def files_in(page: str) -> dict[str, str]:
    """The files in a page: a name in backquotes on a line of its own, then a code block."""
    pattern = r"^`([\w.-]+)`:\n\n```\w+\n(.*?)^```"
    return dict(re.findall(pattern, page, re.MULTILINE | re.DOTALL))
