"""Copy the example files into the pages, so that each page is complete as plain Markdown.

A comment directly above a code block names the file that the block shows:

    <!-- example: examples/digits/digits.toml -->

python -m docs.site.examples [PAGE...]
"""

import re
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]

_EXAMPLE = re.compile(
    r"(?P<opening>^<!-- example: (?P<file>\S+) -->\n```\w*\n)"
    r"(?:(?!```).*\n)*"  # stops at any fence, so that an unclosed block cannot swallow the next one
    r"```$",
    re.MULTILINE,
)
# Anything that is meant to show a file: a marker, even a misspelled one, or a MkDocs include line.
_ATTEMPT = re.compile(r"(?<!`)(?:<!-+\s*(?:example|\w+:\s*\S+/)|-+8<-+).*", re.IGNORECASE)


def with_current_examples(text: str) -> str:
    """Replace the contents of each marked code block with the file that it names.

    Raises:
        ValueError: A marker is malformed, or does not name a file.
    """
    if attempt := _ATTEMPT.search(_EXAMPLE.sub("", text)):
        fix = "put <!-- example: FILE --> directly above a code block, without indentation"
        raise ValueError(f"{attempt[0]} has no effect; {fix}")
    return _EXAMPLE.sub(_current_block, text)


def _current_block(block: re.Match[str]) -> str:
    file = ROOT / block["file"]
    if not file.is_file():
        raise ValueError(f"the example {block['file']} does not exist")

    contents = file.read_text("utf-8").removesuffix("\n")
    return f"{block['opening']}{contents}\n```"


def all_pages() -> list[Path]:
    """The README, the documentation and the study reports."""
    documentation = sorted(ROOT.glob("docs/**/*.md"))
    reports = sorted(ROOT.glob("studies/*/README.md"))
    return [ROOT / "README.md", *documentation, ROOT / "studies/README.md", *reports]


def main(pages: list[Path]) -> None:
    for page in pages:
        text = page.read_text("utf-8")
        try:
            current = with_current_examples(text)
        except ValueError as error:
            sys.exit(f"{page}: {error}")
        if current != text:
            page.write_text(current, "utf-8")


if __name__ == "__main__":
    main([Path(name) for name in sys.argv[1:]] or all_pages())
