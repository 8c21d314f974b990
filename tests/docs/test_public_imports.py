"""The README, the documentation and the examples use only the public imports of the API guide."""

import ast
import json
import re
from collections import defaultdict
from collections.abc import Iterator
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import pytest
from support.document_text import read_page
from support.paths import ROOT

import comlad
from comlad_cli.output.listing import REGISTRIES

ENTRY_POINT_GROUPS = {registry.group for registry in REGISTRIES.values()}
# Dotted names that are not Python: a Grafana dashboard, and the package of the .proto files.
OTHER_NAMES = ("comlad.json", "comlad.v1")

_PACKAGE = r"comlad(?:_server|_device|_deploy|_cli)?"
# The imported names are in parentheses, or on the rest of the line.
_FROM_IMPORT = re.compile(rf"from ({_PACKAGE}[\w.]*) import (\([^)]*\)|[\w, *]+)")
_IMPORT = re.compile(rf"\bimport ({_PACKAGE})\b")
_DOTTED_NAME = re.compile(rf"(?<![\w./-]){_PACKAGE}(?:\.\w+)+")


def public_names() -> dict[str, set[str]]:
    """The names of each module in the guide's table."""
    _, _, section = read_page("docs/guides/python-api.md").partition("## Public imports")
    names = defaultdict(set)
    for module, cell in re.findall(r"(?m)^\| `([\w.]+)` \| ([^|]+) \|", section):
        if cell == "All exports":
            names[module].update(import_module(module).__all__)
        else:
            names[module].update(re.findall(r"`(\w+)`", cell))
    return dict(names)


PUBLIC = public_names()


def used_names(text: str) -> Iterator[str]:
    """The dotted names of comlad's packages that a text imports or mentions."""
    for module, imported in _FROM_IMPORT.findall(text):
        for clause in imported.strip("()").split(","):
            if clause.strip():
                name, *_ = clause.split()  # without "as ALIAS"
                yield f"{module}.{name}"
    yield from _IMPORT.findall(text)
    yield from _DOTTED_NAME.findall(text)


def is_public(name: str) -> bool:
    """Return True for a public module, its parents, and a public name or its attributes."""
    for module, members in PUBLIC.items():
        if f"{module}.".startswith(f"{name}."):
            return True
        if any(f"{name}.".startswith(f"{module}.{member}.") for member in members):
            return True
    return False


def internal_names(text: str) -> set[str]:
    names = set(used_names(text)) - ENTRY_POINT_GROUPS
    return {name for name in names if not is_public(name) and not name.startswith(OTHER_NAMES)}


def text_of(path: Path) -> str:
    text = path.read_text("utf-8")
    if path.suffix != ".ipynb":
        return text
    return "\n".join("".join(cell["source"]) for cell in json.loads(text)["cells"])


def test_documentation_and_examples_use_only_public_names() -> None:
    paths = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("docs/**/*.ipynb")]
    for suffix in ("md", "py", "toml"):
        paths += ROOT.glob(f"examples/**/*.{suffix}")

    found = {str(path.relative_to(ROOT)): internal_names(text_of(path)) for path in paths}

    assert {path: names for path, names in found.items() if names} == {}


@pytest.mark.parametrize(
    "text",
    [
        "from comlad.rounds.device import run_devices",
        "from comlad import run, wire",
        "from comlad.config import (\n    loaded_function,\n    Registry,\n)",
        "from comlad.algorithms.aggregation._krum import Krum",
        "import comlad_server",
        "import comlad_cli.api",
        "See `comlad.results`.",
        "Subclass `comlad.algorithms.estimators.Missing`.",
    ],
)
def test_notices_an_internal_name(text: str) -> None:
    assert internal_names(text)


@pytest.mark.parametrize("module", PUBLIC)
def test_public_names_exist(module: str) -> None:
    if module.startswith("comlad.adapters."):  # an import would require Flower or NVFlare
        spec = find_spec(module)
        assert spec is not None
        tree = ast.parse(Path(str(spec.origin)).read_text("utf-8"))
        available = {node.name for node in tree.body if isinstance(node, ast.ClassDef)}
    else:
        available = set(dir(import_module(module)))

    assert PUBLIC[module] <= available


def test_lists_every_top_level_name() -> None:
    assert PUBLIC["comlad"] | {"errors"} == set(comlad.__all__)


def test_site_has_a_reference_page_only_for_public_modules() -> None:
    navigation = (ROOT / "docs/site/zensical.toml").read_text("utf-8")

    assert set(re.findall(r"reference/(comlad[\w.]*)\.md", navigation)) <= PUBLIC.keys()


def test_plugin_guide_names_the_entry_point_groups_that_are_read() -> None:
    _, _, rest = read_page("docs/guides/plugins.md").partition("| Entry point group |")
    table, _, _ = rest.partition("\n\n")

    groups = set(re.findall(r"(?m)^\|[^|]+\| `([\w.]+)` \|", table))
    assert groups
    assert groups <= ENTRY_POINT_GROUPS
