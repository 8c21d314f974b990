"""The generated pages of docs/reference are current and complete."""

import inspect
import re

import pytest
from docs.site import configuration, python_api, reference
from docs.site.schema import FAMILIES
from support.command_lines import PROGRAMS, help_of

import comlad
from comlad_cli.subcommands import COMMANDS


def section(file: str, heading: str) -> str:
    """The text from a heading to the next one."""
    page = (reference.DIRECTORY / file).read_text("utf-8")
    _, found, rest = page.partition(f"# {heading}\n")
    assert found, f"{file} has no section {heading}"
    return rest.partition("\n##")[0]


def test_files_are_current() -> None:
    committed = {path.name: path.read_text("utf-8") for path in reference.DIRECTORY.glob("[!.]*")}
    marked = {name for name, text in committed.items() if text.startswith(reference.GENERATED)}

    expected = reference.files()

    outdated = [name for name, text in expected.items() if committed.get(name) != text]
    assert not outdated, "run make reference"
    assert marked <= expected.keys()


@pytest.mark.parametrize("family", FAMILIES)
def test_section_of_each_kind_names_all_its_keys(family: str) -> None:
    kinds, _ = FAMILIES[family]

    for kind, component in kinds.items():
        text = section(configuration.FILE_OF_TABLE[family], kind)
        keys = inspect.signature(component).parameters
        assert not [key for key in keys if f"`{key}`" not in text], kind


@pytest.mark.parametrize("command", [*PROGRAMS, *(f"comlad {each.name}" for each in COMMANDS)])
def test_lists_the_same_options_as_help(command: str) -> None:
    printed = re.findall(r"(?m)^  (--[\w-]+)", help_of(*command.split()))

    listed = re.findall(r"(?m)^\| `(--[\w-]+)", section("commands.md", command))

    assert listed == printed


def test_describes_every_top_level_name() -> None:
    for name in comlad.__all__:
        assert section("python.md", f"comlad.{name}").strip()


def test_begins_with_join_and_describes_all_its_parameters() -> None:
    described = re.findall(r"(?m)^\| `(\w+)` \| \w", section("python.md", "comlad.join"))

    assert next(iter(python_api.ENTRIES)) == "comlad.join"
    assert described == list(inspect.signature(comlad.join).parameters)
