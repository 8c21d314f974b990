"""Collect the pages of the site in a directory, where Zensical builds them.

The README is the start page, and the site contains every page in docs/ that is reachable from it.
A linked file elsewhere in the repository gets a page that shows its contents, except that pictures
and CSV files are copied. The pages of the plugin interfaces exist only on the site.

python docs/site/pages.py DIRECTORY
"""

import posixpath
import re
import shutil
import sys
from pathlib import Path, PurePosixPath

ROOT = Path(__file__).parents[2]
SITE = ROOT / "docs/site"

# The files that the page of a directory lists: no keys and no compiled code.
SHOWN = (".env", ".json", ".proto", ".py", ".service", ".sh", ".toml", ".yaml", ".yml")
# It also lists the report and the committed results of a study, but no cached runs or other output.
RESULTS = ("README.md", "results.csv", "tuning.csv", "table.md", "tables.md")
OUTPUT = {"out", "runs", "results.json"}
# The files that are copied instead of shown in a page, because they are large or binary.
COPIED = (".csv", ".png", ".svg")

_CODE_BLOCK = r"^ *(?P<fence>`{3,}).*?^ *(?P=fence)$"
# The path in a link, an image or an <img> tag, unless it is a URL or only an anchor.
_TARGET = r'(?:(?<=\]\()|(?<= src="))(?!\w+:|#)(?P<target>[^)#"\s]+)'
# Code blocks are matched too, so that the links inside them are left alone.
_LINK = re.compile(f"{_CODE_BLOCK}|{_TARGET}", re.MULTILINE | re.DOTALL)


def main(directory: Path) -> None:
    """Write the pages and Zensical's configuration to a directory, which is emptied first."""
    shutil.rmtree(directory, ignore_errors=True)
    pages = directory / "pages"
    shutil.copytree(SITE / "assets", pages / "assets")
    shutil.copy(SITE / "zensical.toml", directory)

    waiting = [PurePosixPath("README.md")]
    seen = set(waiting)
    while waiting:
        source = waiting.pop()
        target = pages / address(source)
        target.parent.mkdir(parents=True, exist_ok=True)
        if is_copied(source):
            shutil.copy(ROOT / source, target)
            continue

        text, links = with_site_links(page_of(source), source)
        target.write_text(text, "utf-8")
        waiting += links - seen
        seen |= links

    write_interface_pages(pages / "reference")


def is_copied(source: PurePosixPath) -> bool:
    """Return True if the file is copied to the site, instead of being shown on a page."""
    if source.parts[0] == "docs":
        return source.suffix != ".md"
    return source.suffix in COPIED


def address(source: PurePosixPath) -> PurePosixPath:
    """The path in the site for a file or directory of the repository."""
    if source == PurePosixPath("README.md"):
        return PurePosixPath("index.md")
    if source == PurePosixPath("docs/README.md"):  # it would replace the start page
        return PurePosixPath("contents.md")
    if source.name == "README.md":
        source = source.with_name("index.md")

    if source.parts[0] == "docs":
        return source.relative_to("docs")
    if is_copied(source) or source.suffix == ".md":
        return "files" / source
    return PurePosixPath("files", f"{source}.md".replace("/.", "/"))  # Zensical skips .env


def page_of(source: PurePosixPath) -> str:
    """The Markdown page for a file or directory."""
    path = ROOT / source
    if source.suffix == ".md":
        return path.read_text("utf-8")

    head = f"---\nsearch:\n  exclude: true\n---\n# {source}\n\n"
    if path.is_file():
        language = source.suffix.removeprefix(".")
        contents = path.read_text("utf-8").rstrip()
        return f"{head}````{language}\n{contents}\n````\n"

    inside = [PurePosixPath(*file.relative_to(path).parts) for file in sorted(path.rglob("*"))]
    sources = [file for file in inside if OUTPUT.isdisjoint(file.parts)]
    listed = [file for file in sources if file.name.endswith(SHOWN) or file.name in RESULTS]
    return head + "".join(f"- [{file}]({source.name}/{file})\n" for file in listed)


def with_site_links(text: str, source: PurePosixPath) -> tuple[str, set[PurePosixPath]]:
    """Rewrite a page's links for the site; also return the linked files. Exits on a broken link."""
    links = set()

    def replace(match: re.Match[str]) -> str:
        target = match["target"]
        if target is None:  # a code block
            return match[0]

        linked = PurePosixPath(posixpath.normpath(source.parent / target))
        if not (ROOT / linked).exists():
            sys.exit(f"{source}: links to {target}, which does not exist")
        links.add(linked)
        return posixpath.relpath(address(linked), address(source).parent)

    return _LINK.sub(replace, text), links


def write_interface_pages(directory: Path) -> None:
    """Write a stub for each package in the navigation; mkdocstrings fills them in."""
    directory.mkdir(exist_ok=True)
    navigation = (SITE / "zensical.toml").read_text("utf-8")
    for package in re.findall(r"reference/(comlad[\w.]*)\.md", navigation):
        (directory / f"{package}.md").write_text(f"# {package}\n\n::: {package}\n", "utf-8")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
