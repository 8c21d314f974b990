"""CONTRIBUTING.md names code that exists, and maps every step of the papers to it."""

import ast
import re
from pathlib import Path

import pytest
from support.document_text import read_page
from support.paths import ROOT

PAGE = read_page("CONTRIBUTING.md")
[ROUND] = (section for section in PAGE.split("\n## ") if section.startswith("A round in the code"))
# A name and the path of its file, from "[`Class.method`](path)".
DEFINITIONS = re.findall(r"\[`([\w.]+)`\]\(([^)]+)\)", ROUND)


def defined_names(path: Path) -> set[str]:
    """The functions and classes of a file, and its methods as "Class.method"."""
    definition = ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef
    names = set()
    for node in ast.parse(path.read_text("utf-8")).body:
        if isinstance(node, definition):
            names.add(node.name)
        if isinstance(node, ast.ClassDef):
            methods = [member.name for member in node.body if isinstance(member, definition)]
            names.update(f"{node.name}.{method}" for method in methods)
    return names


@pytest.mark.parametrize(("name", "path"), sorted(set(DEFINITIONS)))
def test_names_code_that_is_in_the_linked_file(name: str, path: str) -> None:
    assert name in defined_names(ROOT / path)


def test_links_every_name_to_a_file() -> None:
    assert re.findall(r"`([^`]+)`", ROUND) == [name for name, _ in DEFINITIONS]


def test_labels_each_link_with_the_name_of_its_file() -> None:
    links = re.findall(r"\[`?([\w/]+\.py)`?\]\(([^)]+)\)", PAGE)

    assert links
    assert [label for label, path in links if not path.endswith(f"/{label}")] == []


@pytest.mark.parametrize(("column", "module"), [(2, "com_lad"), (3, "byz_dm21")])
def test_maps_every_step_of_a_reference_implementation(column: int, module: str) -> None:
    source = (ROOT / f"common/comlad/algorithms/{module}.py").read_text("utf-8")
    table, _, _ = ROUND.partition("\n### ")
    rows = [line.split("|") for line in table.splitlines() if "| [`" in line]
    cells = " ".join(row[column] for row in rows)

    steps = re.findall(r"# Step (\d+):", source)
    assert steps
    assert re.findall(r"\d+", cells) == steps
