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
    r"(?P<opening>^<!-- example: (?P<file>\S+) -->\n```\w*\n).*?^```$",
    re.MULTILINE | re.DOTALL,
)


def with_current_examples(text: str) -> str:
    """Replace the contents of each marked code block with the file that it names."""

    def replace(block: re.Match[str]) -> str:
        contents = (ROOT / block["file"]).read_text("utf-8")
        return f"{block['opening']}{contents}```"

    return _EXAMPLE.sub(replace, text)


def all_pages() -> list[Path]:
    """The README, the documentation and the study reports."""
    documentation = sorted(ROOT.glob("docs/**/*.md"))
    reports = sorted(ROOT.glob("lab/studies/*/README.md"))
    return [ROOT / "README.md", *documentation, *reports]


def main(pages: list[Path]) -> None:
    for page in pages:
        text = page.read_text("utf-8")
        current = with_current_examples(text)
        if current != text:
            page.write_text(current, "utf-8")


if __name__ == "__main__":
    main([Path(name) for name in sys.argv[1:]] or all_pages())
