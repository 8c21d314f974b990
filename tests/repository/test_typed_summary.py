"""Product code reads the fields of `Summary`, and the reference page lists exactly these fields."""

import ast
import re
from pathlib import Path

import pytest

from comlad_server.records import DeviceClaims, Summary
from comlad_server.records._device_record import Claims

ROOT = Path(__file__).parents[2]
PACKAGES = ("common/comlad", "server/comlad_server", "deploy/comlad_deploy", "lab/comlad_lab")
NAMES_A_SUMMARY = re.compile(r"(^|[._])summary(_in)?(\(.*\))?$")
MAY_USE_KEYS = re.compile(r"summary(_in)?(\(.*\))?(\[|\.get|\.update| \|| or \{)| in \S*summary")


def is_summary(node: ast.expr) -> bool:
    if isinstance(node, ast.BoolOp):  # as in `summary or {}`
        return is_summary(node.values[0])
    return bool(NAMES_A_SUMMARY.search(ast.unparse(node)))


def is_string(node: ast.expr) -> bool:
    return isinstance(node, ast.Constant) and isinstance(node.value, str)


def uses_keys(node: ast.AST) -> bool:
    match node:
        case ast.Subscript(value=value, slice=key):
            return is_string(key) and is_summary(value)
        case ast.Attribute(value=value, attr="get" | "update" | "pop" | "setdefault"):
            return is_summary(value)
        case ast.Compare(left=key, ops=[ast.In() | ast.NotIn()], comparators=[value]):
            return is_string(key) and is_summary(value)
        case ast.AugAssign(target=value, op=ast.BitOr()) | ast.BinOp(left=value, op=ast.BitOr()):
            return is_summary(value)
    return False


def lines_with_keys(source: str) -> list[int]:
    """The lines that treat a summary as a dict."""
    nodes = ast.walk(ast.parse(source))
    return [
        node.lineno for node in nodes if isinstance(node, ast.expr | ast.stmt) and uses_keys(node)
    ]


@pytest.mark.parametrize(
    "source",
    [
        'summary["rounds"]',
        'run.final_summary()["rounds"]',
        '(read_summary(out) or {}).get("rounds")',
        '"stopped" not in run.summary',
        "summary |= other",
    ],
)
def test_finds_each_form(source: str) -> None:
    assert MAY_USE_KEYS.search(source)
    assert lines_with_keys(source) == [1]


def test_product_code_never_indexes_a_summary_by_string() -> None:
    places = []
    for package in PACKAGES:
        for file in (ROOT / package).rglob("*.py"):
            name = file.relative_to(ROOT).as_posix()
            source = file.read_text("utf-8")
            if not MAY_USE_KEYS.search(source):
                continue
            lines = lines_with_keys(source)
            places += [f"{name}:{line}" for line in lines]

    assert places == []


def test_the_reference_page_lists_every_field() -> None:
    page = (ROOT / "docs/reference/result-files.md").read_text("utf-8")
    section = page.partition("\n## summary.json\n")[2].partition("\n#")[0]
    first_cells = re.findall(r"^\| (`.*?) \|", section, re.MULTILINE)

    documented = re.findall(r"`(\w+)`", " ".join(first_cells))

    assert sorted(documented) == sorted(Summary.__struct_fields__)


def test_the_summary_has_a_field_for_every_claim() -> None:
    assert set(DeviceClaims.__struct_fields__) == set(Claims.__annotations__)
