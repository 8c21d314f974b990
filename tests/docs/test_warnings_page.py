"""The warnings page agrees with the source. test_reference.py checks that it is current."""

import ast
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import fields
from pathlib import Path

import pytest
from docs.site import notices, reference, warnings_page
from docs.site.notices import Entry
from docs.site.schema import FAMILIES, PLAIN, table_schema
from support.paths import ROOT

from comlad.rounds.attacker import AttackOptions
from comlad_cli.study.options import Tuning
from comlad_cli.study.warnings import REPORT_ONLY_CODES
from comlad_deploy.waits import _WAIT_CODES
from comlad_server.records.joins import JOIN_WARNING_CODES

# Two programs detect each of these problems separately, and one of them describes it.
CREATED_TWICE = {
    "attack-without-attackers",
    "device-state-lost",
    "script-failed",
    "server-ignores-setting",
    "waiting-for-devices",
}

HOW_TO_DOCUMENT = """\
add this section to the docstring of the function that creates the notice, and run make reference:

    Warns:
        the-code: What it means.
            Fix: What to do.
"""


@pytest.fixture(scope="module")
def entries() -> list[Entry]:
    return notices.entries()


@pytest.fixture(scope="module")
def created() -> list[tuple[str, str]]:
    """The code and the source file of every call that creates a notice."""
    return [
        (code, path)
        for path, source in notices.sources().items()
        if "Notice(" in source
        for code in codes_created_in(ast.parse(source))
    ]


def codes_created_in(tree: ast.AST) -> Iterator[str]:
    """A code that is not a literal is returned as an expression, which no entry can describe."""
    for node in ast.walk(tree):
        if not isinstance(node, ast.Call) or getattr(node.func, "id", None) != "Notice":
            continue
        named = [keyword.value for keyword in node.keywords if keyword.arg == "code"]
        code = ast.unparse([*node.args, *named][0])
        is_copy = code.endswith((".code", "['code']"))
        if not is_copy:
            yield code.strip("'")


def keys_by_table() -> dict[str, set[str]]:
    """The keys that each table of an experiment or a study accepts, with any kind."""
    keys = {name: set(table_schema(cls)["properties"]) for name, cls in PLAIN.items()}
    for name, (kinds, _) in FAMILIES.items():
        keys[name] = {"kind"}
        for cls in kinds.values():
            keys[name].update(table_schema(cls)["properties"])
    keys["aggregator"].add("before")
    keys["attack"].update(field.name for field in fields(AttackOptions))
    keys["tune"] = {field.name for field in fields(Tuning)}
    return keys


def mentions(pattern: str, entries: list[Entry]) -> list[tuple[str, str]]:
    """Each match in a meaning or a fix, with the code of its entry."""
    found = [
        (match, entry.code)
        for entry in entries
        for match in re.findall(pattern, f"{entry.meaning} {entry.fix}")
    ]
    assert found
    return found


def test_every_code_is_described(created: list[tuple[str, str]], entries: list[Entry]) -> None:
    described = {entry.code for entry in entries if entry.meaning and entry.fix}

    missing = [f"{code} in {path}" for code, path in created if code not in described]

    assert not missing, f"{', '.join(missing)}: {HOW_TO_DOCUMENT}"


def test_a_docstring_describes_only_the_codes_that_it_creates(entries: list[Entry]) -> None:
    stale = [
        f"{entry.code} in {entry.path}"
        for entry in entries
        if entry.code not in codes_created_in(entry.definition)
    ]

    assert not stale, "remove the entry, or move it to the function that creates the notice"


def test_a_code_is_created_in_one_place(created: list[tuple[str, str]]) -> None:
    counts = Counter(code for code, _ in created)

    repeated = {code: count for code, count in counts.items() if count > 1}

    assert repeated == dict.fromkeys(CREATED_TWICE, 2), "choose a new code, or share one function"


def test_a_code_is_described_once(entries: list[Entry]) -> None:
    counts = Counter(entry.code for entry in entries)

    assert [code for code, count in counts.items() if count > 1] == []


def test_names_only_keys_that_exist(entries: list[Entry]) -> None:
    tables = keys_by_table()
    known = {f"{table}.{key}" for table, keys in tables.items() for key in keys}

    named = mentions(rf"(?<![\w./-])(?:{'|'.join(tables)})(?:\.\w+)+", entries)

    assert [(key, code) for key, code in named if key not in known] == []


def test_names_only_options_that_exist(entries: list[Entry]) -> None:
    commands = (reference.DIRECTORY / "commands.md").read_text("utf-8")
    known = re.findall(r"(?m)^\| `(--[\w-]+)", commands)

    named = mentions(r"--[a-z][a-z-]*", entries)

    assert [(option, code) for option, code in named if option not in known] == []


def test_programs_look_only_for_codes_that_exist(entries: list[Entry]) -> None:
    wanted = {*REPORT_ONLY_CODES, *JOIN_WARNING_CODES, *_WAIT_CODES}
    for source in notices.sources().values():
        wanted.update(re.findall(r'\b(?:notice|warning|each)\.code [!=]= "([\w-]+)"', source))

    assert wanted - {entry.code for entry in entries} == set()


def test_topics_name_only_modules_with_warnings(entries: list[Entry]) -> None:
    """The codes of a renamed module would otherwise move to a different heading unnoticed."""
    for prefixes in warnings_page.TOPICS.values():
        for prefix in prefixes:
            is_used = any(f"/{prefix}" in entry.path for entry in entries)
            assert is_used, f"update or remove {prefix} in docs/site/warnings_page.py"


def test_no_published_code_disappears_unannounced(created: list[tuple[str, str]]) -> None:
    """Users match codes in their alerts. A new code need not be listed before it is released."""
    published = Path(__file__).with_name("published_codes.txt").read_text("utf-8").split()
    changelog = (ROOT / "CHANGELOG.md").read_text("utf-8")

    gone = set(published).difference(code for code, _ in created)

    assert [code for code in sorted(gone) if f"`{code}`" not in changelog] == []
