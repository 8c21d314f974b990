"""Generate the pages that list the keys of an experiment file.

configuration.toml assigns the tables to pages. The keys come from the JSON Schema, and the
description of each kind comes from its docstring.
"""

import json
import tomllib
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from string import Template
from typing import NamedTuple

from docs.site.bounds import error_table, kappa_table
from docs.site.docstrings import docstring_of, summary_of
from docs.site.markup import anchor, document, escaped, prose, table
from docs.site.schema import (
    FAMILIES,
    PLAIN,
    SCRIPT_PURPOSE,
    Schema,
    required_keys,
    schema,
    table_schema,
)

from comlad.experiment.toml_tables import _TopLevelKeys

# These tables only occur as values of other keys, so they have no header such as [outage].
_INLINE_TABLES = ("outage", "trace")
# Keys get their own section if at least this many kinds share at least this many of them.
_MIN_SHARED = 3
_DEFAULT_AGGREGATOR = (
    'If f > 0 (see `devices.tolerate`), the default kind is `"history-filter"`, with '
    '`before = [{ kind = "arc" }]`. If f = 0, or with audits or DRACO, the kind is `"mean"`. '
    "[The default defense](../concepts/choosing-a-defense.md#the-default-defense) lists the runs "
    "that get the trimmed mean instead, and those that also get worker momentum."
)


@dataclass(frozen=True)
class Page:
    """An entry of configuration.toml."""

    title: str
    tables: list[str]
    introduction: str
    appendix: str = ""


class _Row(NamedTuple):
    key: str
    type: str
    default: str
    description: str


@dataclass(frozen=True)
class _SharedKeys:
    """Keys that are the same in several kinds, and are therefore listed only once."""

    heading: str
    kinds: tuple[str, ...]
    rows: list[_Row]


_ENTRIES = tomllib.loads(Path(__file__).with_suffix(".toml").read_text("utf-8"))
PAGES = {file: Page(**entry) for file, entry in _ENTRIES.items()}
FILE_OF_TABLE = {name: file for file, page in PAGES.items() for name in page.tables}


def pages() -> dict[str, str]:
    """The text of each page, by its file name."""
    inserts = {
        "top_level_keys": _key_table(_rows(table_schema(_TopLevelKeys))),
        "kappa_table": kappa_table(),
        "error_table": error_table(),
    }

    texts = {}
    for file, page in PAGES.items():
        blocks = [f"# {page.title}", Template(page.introduction).substitute(inserts)]
        for name in page.tables:
            blocks += _table_section(name)
        blocks.append(Template(page.appendix).substitute(inserts))
        texts[file] = document(blocks)
    return texts


def overview() -> str:
    """A table with a link to each page, and to the tables on it."""
    rows = []
    for file, page in PAGES.items():
        names = [name for name in page.tables if name not in _INLINE_TABLES]
        links = [f"[{_title(name)}]({_address(name)})" for name in names]
        rows.append([f"[{page.title}]({file})", ", ".join(links)])
    return table(["Page", "Tables"], rows)


def _title(name: str) -> str:
    if name in _INLINE_TABLES:
        return name.capitalize()
    if name == "aggregator.before":
        return f"`[[{name}]]`"
    return f"`[{name}]`"


def _address(name: str) -> str:
    return f"{FILE_OF_TABLE[name]}#{anchor(_title(name))}"


def _table_section(name: str) -> Iterator[str]:
    yield f"## {_title(name)}"
    if name == "script":
        yield SCRIPT_PURPOSE
        return

    definitions = schema()["definitions"]
    yield definitions[name]["description"]
    if name in FAMILIES:
        yield from _kind_sections(name)
        return

    # The page shows the keys that comlad requires; the schema is more lenient.
    required = table_schema(PLAIN[name]).get("required", [])
    rows = _rows(definitions[name] | {"required": required})
    if name == "network.groups.NAME":
        inherited = _rows(definitions["network"])
        rows = [row for row in rows if row not in inherited]
    yield _key_table(rows)


def _kind_sections(family: str) -> Iterator[str]:
    """A list of the kinds, then the description and the keys of each, then the shared keys."""
    kinds, _ = FAMILIES[family]
    names = sorted(kinds)
    summaries = [(f"[`{kind}`](#{kind})", escaped(summary_of(kinds[kind]))) for kind in names]
    yield _default_kind_sentence(family)
    yield table(["Kind", "Description"], summaries)

    groups = _shared_keys(family)
    for kind in names:
        own_groups = [group for group in groups if kind in group.kinds]
        shared_rows = {row for group in own_groups for row in group.rows}
        yield f"### {kind}"
        yield prose(docstring_of(kinds[kind]).description, language="text")
        yield _key_table(row for row in _kind_rows(family, kind) if row not in shared_rows)
        if own_groups:
            yield f"Shared keys: {', '.join(_link_to(group) for group in own_groups)}."

    if family == "attack":
        yield "### An external program"
        yield _key_table(_rows(schema()["definitions"]["attack.command"]))

    if groups:
        yield "### Shared keys"
    for group in groups:
        yield f"#### {group.heading}"
        yield _key_table(group.rows)


def _default_kind_sentence(family: str) -> str:
    _, default = FAMILIES[family]
    if family == "attack":
        return "Set `kind`, or only `command` for [an external program](#an-external-program)."
    if family == "aggregator":
        return _DEFAULT_AGGREGATOR
    if default:
        return f'The default kind is `"{default}"`.'
    return "`kind` is required."


def _shared_keys(family: str) -> list[_SharedKeys]:
    """The groups of keys that get their own section, starting with the most widely shared."""
    all_kinds, _ = FAMILIES[family]
    kinds_by_row: dict[_Row, list[str]] = defaultdict(list)
    for kind in sorted(all_kinds):
        for row in _kind_rows(family, kind):
            kinds_by_row[row].append(kind)

    rows_by_kinds: dict[tuple[str, ...], list[_Row]] = defaultdict(list)
    for row, row_kinds in kinds_by_row.items():
        rows_by_kinds[tuple(row_kinds)].append(row)

    groups = []
    for kinds in sorted(rows_by_kinds, key=len, reverse=True):
        rows = rows_by_kinds[kinds]
        if len(kinds) == len(all_kinds):
            groups.append(_SharedKeys("Keys of all kinds", kinds, rows))
        elif min(len(kinds), len(rows)) >= _MIN_SHARED:
            groups.append(_SharedKeys(f"Keys of {', '.join(kinds)}", kinds, rows))
    return groups


def _link_to(group: _SharedKeys) -> str:
    keys = ", ".join(row.key for row in group.rows)
    return f"[{keys}](#{anchor(group.heading)})"


def _kind_rows(family: str, kind: str) -> list[_Row]:
    definition = schema()["definitions"][f"{family}.{kind}"]
    return _rows(definition | {"required": required_keys(family, kind)})


def _rows(definition: Schema) -> list[_Row]:
    """One row for each key of a table, except `kind`."""
    rows = []
    for key, value in definition["properties"].items():
        if key == "kind":
            continue
        if key in definition.get("required", ()):
            default = "required"
        elif "default" in value:
            default = f"`{json.dumps(value['default'])}`"
        else:
            default = "unset"
        description = escaped(value.get("description", ""))
        rows.append(_Row(f"`{key}`", _type_name(value), default, description))
    return rows


def _type_name(value: Schema) -> str:
    """The type of a key in words, with links to nested tables."""
    entries = value.get("additionalProperties")
    if isinstance(entries, dict):
        return f"named {_type_name(entries)}s"
    if "$ref" in value:
        name = value["$ref"].removeprefix("#/definitions/")
        text = name if name in _INLINE_TABLES else "table"
        return f"[{text}]({_address(name)})"
    if "anyOf" in value:
        return " or ".join(_type_name(option) for option in value["anyOf"])
    if "enum" in value or "const" in value:
        choices = value.get("enum") or [value["const"]]
        return ", ".join(f"`{json.dumps(choice)}`" for choice in choices)
    if value["type"] == "array":
        item_types = value["items"].get("anyOf", [value["items"]])
        return "list of " + " or ".join(f"{_type_name(item_type)}s" for item_type in item_types)
    return str(value["type"])


def _key_table(rows: Iterable[_Row]) -> str:
    return table(["Key", "Type", "Default", "Description"], rows)
