"""Collect the pages of the site in a directory, where Zensical builds them.

The README is the start page. Pages in docs/ are taken as they are if links lead to them from there.
A file elsewhere in the repository to which a page links gets a page that shows it. The options of
all commands and the reference of the library come from the code.

python docs/site/pages.py DIRECTORY
"""

import io
import os
import re
import shutil
import sys
from collections.abc import Callable, Iterator
from contextlib import redirect_stdout, suppress
from pathlib import Path, PurePosixPath

import comlad_device.byzantine
import comlad_device.cli
import comlad_lab.cli
import comlad_server.cli

ROOT = Path(__file__).parents[2]
SITE = ROOT / "docs/site"

PROGRAMS: dict[str, Callable[[list[str]], None]] = {
    "comlad": comlad_lab.cli.main,
    "comlad-server": comlad_server.cli.main,
    "comlad-device": comlad_device.cli.main,
    "comlad-byzantine": comlad_device.byzantine.main,
}
# The files that the page of a directory lists: no keys and no compiled code.
SHOWN = (".env", ".json", ".proto", ".py", ".service", ".sh", ".toml", ".yaml", ".yml")

# A code block, which is left alone, or the target of a link or picture.
_LINK = re.compile(r"^ *(`{3,}).*?^ *\1$|(?<=\]\()(?!\w+:|#)([^)#\s]+)", re.MULTILINE | re.DOTALL)

# A line that stands for the contents of a file of the repository.
_INCLUDE = re.compile(r'^--8<-- "(.+)"\n', re.MULTILINE)


def main(directory: Path) -> None:
    """Write the pages and Zensical's configuration to a directory, which is emptied first."""
    shutil.rmtree(directory, ignore_errors=True)
    pages = directory / "pages"
    shutil.copytree(SITE / "assets", pages / "assets")
    shutil.copy(SITE / "zensical.toml", directory)
    waiting = [PurePosixPath("README.md")]
    found = set(waiting)
    while waiting:
        source = waiting.pop()
        target = pages / address(source)
        target.parent.mkdir(parents=True, exist_ok=True)
        if source.suffix != ".md" and source.parts[0] == "docs":  # a picture, for instance
            shutil.copy(ROOT / source, target)
            continue
        text, links = with_site_links(page_of(source), source)
        target.write_text(text, "utf-8")
        waiting += links - found
        found |= links
    with (pages / "reference/commands.md").open("a", encoding="utf-8") as page:
        page.writelines(option_sections())
    write_reference(pages / "reference")


def address(source: PurePosixPath) -> PurePosixPath:
    """The place in the site of a file or directory of the repository."""
    if source == PurePosixPath("README.md"):
        return PurePosixPath("index.md")
    if source.parts[0] == "docs":
        return source.relative_to("docs")
    return PurePosixPath("files", f"{source}.md".replace("/.", "/"))  # Zensical skips .env


def page_of(source: PurePosixPath) -> str:
    """The Markdown page for a file or directory."""
    path = ROOT / source
    if source.suffix == ".md":
        return _INCLUDE.sub(lambda x: (ROOT / x[1]).read_text("utf-8"), path.read_text("utf-8"))
    head = f"---\nsearch:\n  exclude: true\n---\n# {source}\n\n"
    if path.is_file():
        return f"{head}````{source.suffix[1:]}\n{path.read_text('utf-8').rstrip()}\n````\n"
    inside = [file.relative_to(path) for file in sorted(path.rglob("*"))]
    listed = [file for file in inside if file.name.endswith(SHOWN) and "out" not in file.parts]
    return head + "".join(f"- [{file}]({source.name}/{file})\n" for file in listed)


def with_site_links(text: str, source: PurePosixPath) -> tuple[str, set[PurePosixPath]]:
    """The text with its links as they are in the site, and the files to which they lead."""
    links = set()

    def replace(match: re.Match[str]) -> str:
        if match[2] is None:
            return match[0]
        linked = PurePosixPath(os.path.normpath(source.parent / match[2]))
        if not (ROOT / linked).exists():
            sys.exit(f"{source}: links to {match[2]}, which does not exist")
        links.add(linked)
        return os.path.relpath(address(linked), address(source).parent)

    return _LINK.sub(replace, text), links


def write_reference(directory: Path) -> None:
    """Write the pages of the library that the navigation has, which mkdocstrings fills."""
    directory.mkdir(exist_ok=True)
    navigation = (SITE / "zensical.toml").read_text("utf-8")
    for package in re.findall(r"reference/(comlad[\w.]*)\.md", navigation):
        source = "comlad_lab.api" if package == "comlad" else package
        (directory / f"{package}.md").write_text(f"# {package}\n\n::: {source}\n", "utf-8")


def option_sections() -> Iterator[str]:
    """A section for each command with its --help."""
    os.environ["COLUMNS"] = "100"
    for program in PROGRAMS:
        text = help_of(program)
        yield f"\n## {program}\n\n```text\n{text}```\n"
        for command in re.findall(r"^    ([a-z]+) ", text, re.MULTILINE):
            yield f"\n## {program} {command}\n\n```text\n{help_of(program, command)}```\n"


def help_of(program: str, *command: str) -> str:
    """The output of --help."""
    output = io.StringIO()
    with redirect_stdout(output), suppress(SystemExit):
        PROGRAMS[program]([*command, "--help"])
    return output.getvalue()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
