"""Find the links between the files of the repository, and check their targets."""

import posixpath
import re
from collections import Counter
from functools import cache
from pathlib import Path
from urllib.parse import unquote

from docs.site.markup import anchor

_CODE_BLOCK = r"(?ms:^ *(?P<fence>`{3,}).*?^ *(?P=fence)$)"
_CODE_SPAN = r"`[^`]+`"
# An inline link or image, an HTML attribute, or the definition of a reference link.
_LINK_START = r'\]\(|\b(?:src|href)="|(?m:^\[[^]^\n]+\]: )'
# Code is matched too, so that the links inside it are skipped.
LINK = re.compile(rf'{_CODE_BLOCK}|{_CODE_SPAN}|(?:{_LINK_START})(?!\w+:)(?P<target>[^)"\s]+)')
# The path of a page in a comment or a message, which starts at the repository.
MENTION = re.compile(
    r"(?<![\w/.-])(?P<target>(?:docs/[\w/-]+|studies/(?:[a-z-]+/)?README)\.md\b(?:#[\w-]+)?)"
)


def broken_links(root: Path, file: str) -> list[str]:
    """The links and mentioned pages of a text file whose target does not exist."""
    text = (root / file).read_text("utf-8")
    targets = set(MENTION.findall(text))
    if file.endswith(".md"):
        links = [match["target"] for match in LINK.finditer(text)]
        targets |= {resolved(link, file) for link in links if link}
    return sorted(target for target in targets if not exists(root, target))


def resolved(link: str, file: str) -> str:
    """The target of a file's relative link, as PATH or PATH#ANCHOR from the repository."""
    path, separator, fragment = unquote(link).partition("#")
    linked = posixpath.join(posixpath.dirname(file), path) if path else file
    return posixpath.normpath(linked) + separator + fragment


def exists(root: Path, target: str) -> bool:
    name, _, fragment = target.partition("#")
    path = root / name
    if fragment and path.is_dir():  # GitHub shows the directory's README
        path /= "README.md"
    if not path.exists():
        return False
    return not fragment or path.suffix != ".md" or fragment in anchors_of(path)


@cache
def anchors_of(page: Path) -> set[str]:
    """The anchors of a page on GitHub, which numbers repeated headings."""
    text = re.sub(_CODE_BLOCK, "", page.read_text("utf-8"))
    without_targets = re.sub(r"\]\([^)]*\)", "]", text)
    headings = re.findall(r"^#+ (.+)", without_targets, re.MULTILINE)

    anchors = set(re.findall(r'<a id="([^"]+)"', text))
    for name, count in Counter(map(anchor, headings)).items():
        anchors.add(name)
        anchors.update(f"{name}-{number}" for number in range(1, count))
    return anchors
