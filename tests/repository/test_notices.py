"""Every warning goes through `log_notice`, and has a stable code."""

import ast
import re
from collections import defaultdict
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[2]
PACKAGES = (
    "common/comlad",
    "server/comlad_server",
    "device/comlad_device",
    "deploy/comlad_deploy",
    "lab/comlad_lab",
)
MAY_WARN = re.compile(r"Notice\(|\.(warn|warning|log)\b")
KEBAB_CASE = re.compile(r"[a-z][a-z0-9]*(-[a-z0-9]+)*")


@cache
def nodes() -> list[tuple[str, ast.Call | ast.Attribute]]:
    """The calls and attributes of the modules that may warn, each with its file."""
    found = []
    for package in PACKAGES:
        for file in sorted((ROOT / package).rglob("*.py")):
            source = file.read_text("utf-8")
            if not MAY_WARN.search(source):
                continue
            name = file.relative_to(ROOT).as_posix()
            for node in ast.walk(ast.parse(source)):
                if isinstance(node, ast.Call | ast.Attribute):
                    found.append((name, node))
    return found


def places_by_code() -> dict[str, list[str]]:
    """Map the source text of each notice's first argument to the places that create it."""
    places = defaultdict(list)
    for file, node in nodes():
        if isinstance(node, ast.Call) and getattr(node.func, "id", None) == "Notice":
            code = ast.unparse(node.args[0]) if node.args else "no positional code"
            places[code].append(f"{file}:{node.lineno}")
    return places


def test_only_the_sink_logs_warnings() -> None:
    files = [
        file
        for file, node in nodes()
        if isinstance(node, ast.Attribute)
        and node.attr in ("warning", "warn", "log")
        and re.search("logger|logging", ast.unparse(node.value), re.IGNORECASE)
    ]

    assert files == ["common/comlad/errors.py"]


def test_every_code_is_a_literal_in_kebab_case() -> None:
    malformed = {
        code: places
        for code, places in places_by_code().items()
        if not re.fullmatch(f"'{KEBAB_CASE.pattern}'", code)
    }

    assert malformed == {}


def test_every_code_is_created_in_one_place() -> None:
    shared = {code: places for code, places in places_by_code().items() if len(places) > 1}

    assert shared == {}


def test_no_published_code_disappears() -> None:
    """Users' alerts depend on the codes. A new code need not be listed."""
    published = Path(__file__).with_name("notice_codes.txt").read_text("utf-8").split()
    current = {code.strip("'") for code in places_by_code()}

    assert [code for code in published if code not in current] == []
