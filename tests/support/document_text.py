"""Find code blocks and files in the pages of the documentation."""

import re
from pathlib import Path

__all__ = ["code_blocks", "files_in", "read_page"]

_ROOT = Path(__file__).parents[2]


def read_page(path: str | Path) -> str:
    """The text of a page, with the files that it includes; `path` starts at the repository."""
    text = (_ROOT / path).read_text("utf-8")
    return re.sub(r'(?m)^--8<-- "(.+)"\n', lambda x: (_ROOT / x[1]).read_text("utf-8"), text)


def code_blocks(page: str, language: str) -> list[str]:
    """The text of the code blocks in a language, except those that are files."""
    blocks = re.findall(rf"^```{language}\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
    files = files_in(page).values()
    return [block for block in blocks if block not in files]


def files_in(page: str) -> dict[str, str]:
    """The files in a page: a name in backquotes on a line of its own, then a code block."""
    pattern = r"^`([\w.-]+)`:\n\n```\w+\n(.*?)^```"
    return dict(re.findall(pattern, page, re.MULTILINE | re.DOTALL))
