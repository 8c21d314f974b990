"""Generate the JSON Schema of the experiment file, and the configuration reference from it.

pydantic converts each dataclass to the schema of a table, with the descriptions in its docstring.
This module adds what the dataclasses do not state: a table's keys depend on its `kind`.

python docs/site/configuration.py  (or make reference)
"""

import inspect
import json
import operator
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import MISSING, fields, is_dataclass
from functools import cache, reduce
from pathlib import Path
from types import UnionType
from typing import Any, Union, get_args, get_origin, get_type_hints

from pydantic import BaseModel, ConfigDict, Field, create_model
from pydantic.json_schema import GenerateJsonSchema

from comlad.algorithms.aggregation import PREAGGREGATORS, Aggregation
from comlad.algorithms.attacks import Schedule
from comlad.algorithms.optimizers import OPTIMIZERS, Optimizer
from comlad.config import key_fields
from comlad.experiment import ExternalAttack
from comlad.experiment._defense import robust_aggregator
from comlad.experiment._toml_tables import _COMPONENTS, _SETTINGS, _TopLevelKeys
from comlad.experiment.network import PROFILES, Network, Outage
from comlad.experiment.network._table import _Group, _ServerKeys, _TraceFile
from comlad.problems import Trigger
from comlad.problems._pretrained import Lora
from comlad.rounds import AttackOptions

Schema = dict[str, Any]
ARGS_HEADING = "\n\nArgs:\n"

DIRECTORY = Path(__file__).parents[1] / "reference"

# The tables with a `kind`: their built-in kinds, and the default kind (None if it is required).
FAMILIES: dict[str, tuple[Mapping[str, type], str | None]] = {
    **{name: (registry.builtin, default) for name, (registry, default) in _COMPONENTS.items()},
    "aggregator.before": (PREAGGREGATORS.builtin, None),
    "local.optimizer": (OPTIMIZERS.builtin, "adamw"),
}
# The tables with fixed keys.
PLAIN: dict[str, type] = {
    **_SETTINGS,
    "problem.lora": Lora,
    "attack.schedule": Schedule,
    "evaluation.trigger": Trigger,
    "network": Network,
    "network.server": _ServerKeys,
    "network.groups.NAME": _Group,
    "outage": Outage,
    "trace": _TraceFile,
}
# In the order of the page. A table that is missing here comes last, with its class's summary.
PURPOSES = {
    "devices": "The participants, the number of attackers, and the conditions that close a round.",
    "problem": "The model, its loss, the data, and how the data is split among the devices.",
    "problem.lora": "Low-rank adapters for a pretrained model.",
    "preset": 'Defaults for several tables at once. `preset = "fedavg"` is short for a table with '
    "only a `kind`. Keys in the file override the preset.",
    "coding": "The assignment of data subsets to devices, with optional redundancy.",
    "sampling": "The minibatch of each gradient.",
    "local": "The training steps that a device takes in each round.",
    "local.optimizer": "The optimizer of the local steps.",
    "estimator": "The rule, such as momentum or error feedback, that turns gradients into updates.",
    "compressor": "The compression of the uplink. Two `[[compressor]]` tables form a chain: the "
    "second compresses the values that the first one keeps.",
    "aggregator": "The rule with which the server combines the updates.",
    "aggregator.before": "A pre-aggregator, which transforms the updates before aggregation.",
    "attack": "The behavior of the Byzantine devices; required if `devices.byzantine` is set.",
    "evaluation.trigger": "A backdoor trigger and its target. `attack.trigger` has the same keys.",
    "attack.schedule": "The rounds of the attack. A device attacks only if all conditions hold.",
    "step": "The server optimizer, which applies the aggregate to the model.",
    "downlink": "The encoding of the model and the tasks that the server sends.",
    "evaluation": "The frequency and the scope of measurements.",
    "audit": "Turns on audits: the server recomputes random replies, and bans devices that cheat.",
    "network": "Turns on emulated or simulated links and computation times for all devices.",
    "network.server": "The server's own link, which all devices share.",
    "network.groups.NAME": "Devices with different settings. A group accepts the link and "
    "computation keys of `[network]`, and inherits their values. Groups must not overlap.",
    "outage": "A period in `outages` or `absences`, such as `{ from_s = 20, for_s = 5 }`.",
    "trace": 'A bandwidth trace for `uplink` or `downlink`, such as `{ trace = "lte.up" }`.',
}
_SCRIPT_PURPOSE = (
    "Settings that a training script reads from `run.config`. You choose the keys. The values are "
    "strings, finite numbers, booleans, arrays and tables, of at most 64 KiB and 8 levels in total."
)
_NESTED = {cls: name for name, cls in PLAIN.items()} | {
    Aggregation: "aggregator",
    Optimizer: "local.optimizer",
}
# These tables only occur as values of other keys, so they have no header such as [outage].
_INLINE_TABLES = ("outage", "trace")
_DEFAULT_AGGREGATOR = (
    'If f > 0 (see `devices.tolerate`), the default kind is `"trimmed-mean"`, with '
    '`before = [{ kind = "nnm" }]`. If f = 0, or with audits or DRACO, it is `"mean"`. See '
    "[The default defense](../concepts/choosing-a-defense.md#the-default-defense)."
)
# The rest of the experiment provides these parameters of an attack.
_DERIVED = "f", "tolerate", "aggregator"
_CUSTOM = {"pattern": r"\.py:\w+$", "description": "A custom class, as FILE.py:CLASS."}

_HEAD = """# Configuration reference

This page lists every key of an experiment file. `make reference` generates it from the code.

- A dash under Default means that the key is unset by default; the description explains the effect.
- Paths are relative to the experiment file.
- `--set table.key=value` overrides a key on the command line.
- `kind` selects a component, and determines the table's other keys. It can also name a custom
  class, such as `"./my_attack.py:Mirror"`.
- The keys of one kind may be spread over several "Keys of" tables, with the shared keys first.
- [Algorithms](algorithms.md) gives the formulas of each kind, and defines their symbols.

## Editor support

Editors complete and check experiment files with the [JSON Schema](experiment.schema.json). For
Taplo and the Even Better TOML extension of VS Code, put the schema's path in the first line:

```toml
#:schema ./docs/reference/experiment.schema.json
```

The schema checks names, types and required keys. It lets you omit `devices.count` and `[step]`,
because Docker Compose or a study often sets them. When a run starts, comlad also checks for missing
keys, values out of range and [incompatible features](compatibility.md). The schema does not cover
study files, and it flags kinds from installed plug-in packages as unknown.
"""


@cache
def schema() -> Schema:
    """The JSON Schema (draft 7) of an experiment file."""
    return {
        "$schema": "http://json-schema.org/draft-07/schema#",
        "title": "comlad experiment",
        **_root(),
        "definitions": _definitions(),
    }


def _root() -> Schema:
    """The schema of the top level of an experiment file."""
    root = _table(_TopLevelKeys)
    properties = root["properties"]
    for name in (*_SETTINGS, *_COMPONENTS, "network"):
        properties[name] = _ref(name)
    properties["script"] = {"type": "object", "description": _SCRIPT_PURPOSE}
    properties["compressor"] = {  # a table, or a chain of tables
        "anyOf": [_ref("compressor"), {}],  # only for completion, as in `_family`
        "items": _ref("compressor"),
        "if": {"type": "array"},
        "then": {"items": {"required": ["kind"]}},
        "else": _ref("compressor"),
    }
    properties["preset"] = {"anyOf": [*_kinds("preset"), _ref("preset")]}
    root["required"].append("problem")  # but not [step], which Compose and studies often provide

    # Unless a preset or [audit] provides defaults, a table without a `kind` has its default kind.
    lacks_kind = {"type": "object", "not": {"required": ["kind"]}}
    default_kinds = {
        name: {"if": lacks_kind, "then": _strict(name, kind)}
        for name, (_, kind) in _COMPONENTS.items()
        if kind
    }
    # The default aggregator is not the mean if [devices] can set f > 0.
    default_mean = default_kinds.pop("aggregator")
    default_defense = {"if": lacks_kind, "then": _strict("aggregator", robust_aggregator()["kind"])}
    sets_f = {"anyOf": [{"required": ["tolerate"]}, {"required": ["byzantine"]}]}
    without_other_defaults = {
        "properties": default_kinds,
        "if": {"properties": {"devices": sets_f}},
        "then": {"properties": {"aggregator": default_defense}},
        "else": {"properties": {"aggregator": default_mean}},
    }
    root["if"] = {"required": ["preset"]}
    root["else"] = {
        "properties": {"step": {"required": ["learning_rate"]}},
        "if": {"required": ["audit"]},
        "else": without_other_defaults,
    }
    return root


def _definitions() -> dict[str, Schema]:
    """The schema of each table and of each kind, by name."""
    definitions = {name: _table(cls) for name, cls in PLAIN.items()}
    for name in FAMILIES:
        definitions.update(_family(name))
    for name, purpose in _purposes().items():
        definitions[name]["description"] = purpose

    definitions["network"]["properties"]["groups"] = {
        "type": "object",
        "additionalProperties": _ref("network.groups.NAME"),
        "description": "Named groups.",
    }
    for name in ("network", "network.groups.NAME"):
        definitions[name]["properties"]["profile"]["enum"] = list(PROFILES)
    definitions["devices"]["required"].remove("count")  # Compose and studies often provide it
    return definitions


def _family(name: str) -> dict[str, Schema]:
    """The definitions of a table with a `kind`, and of each of its kinds."""
    kinds, default = FAMILIES[name]
    shared = _shared_keys(name)
    tables = {}
    for kind, cls in kinds.items():
        table = _table(cls)
        table.pop("required", None)  # see `_strict`
        table["properties"] = {"kind": {"const": kind}, **table["properties"], **shared}
        tables[f"{name}.{kind}"] = table

    selector: Schema = {"type": "string", "anyOf": [*_kinds(name), _CUSTOM]}
    if default:
        selector["default"] = default

    family: Schema = {
        "type": "object",
        "properties": {"kind": selector, **shared},
        # Editors find completions in anyOf, whereas conditions give precise errors.
        "anyOf": [*map(_ref, tables), {"required": ["kind"]}],
        "allOf": [
            {
                "if": {"properties": {"kind": {"const": kind}}, "required": ["kind"]},
                "then": _strict(name, kind),
            }
            for kind in kinds
        ],
    }
    if name == "attack":
        tables["attack.command"] = _table(ExternalAttack)
        family["anyOf"].append(_ref("attack.command"))
        family["allOf"].append({"if": {"required": ["command"]}, "else": {"required": ["kind"]}})
    elif default is None:
        family["required"] = ["kind"]
    return {name: family, **tables}


def _shared_keys(family: str) -> Schema:
    """The keys that all kinds of a table accept, including custom kinds."""
    if family == "aggregator":
        text = "The pre-aggregators, which are applied in order."
        items = _ref("aggregator.before")
        return {"before": {"type": "array", "items": items, "default": [], "description": text}}
    if family == "attack":
        return dict(_table(AttackOptions)["properties"])
    return {}


def _kinds(family: str) -> list[Schema]:
    kinds, _ = FAMILIES[family]
    return [{"const": kind, "description": _summary(cls)} for kind, cls in kinds.items()]


def _strict(family: str, kind: str) -> Schema:
    """The schema of a kind with its required keys, except those that a preset may provide."""
    reference = _ref(f"{family}.{kind}")
    required = _required(family, kind)
    if family == "step" or not required:
        return reference
    return {"allOf": [reference, {"required": required}]}


def _required(family: str, kind: str) -> list[str]:
    """The keys of a kind that have no default."""
    kinds, _ = FAMILIES[family]
    required: list[str] = _table(kinds[kind]).get("required", [])
    if family == "attack":
        return [key for key in required if key not in _DERIVED]
    return required


def _table(cls: type) -> Schema:
    """The schema of a dataclass, as a new object."""
    return dict(json.loads(_table_json(cls)))


@cache
def _table_json(cls: type) -> str:
    """The schema of a dataclass as JSON text, which is immutable and therefore safe to cache."""
    hints = get_type_hints(cls)
    meanings = parameter_meanings(cls)
    keys: dict[str, Any] = {}
    for number, field in enumerate(key_fields(cls)):
        default: Any = ...  # pydantic's marker for a required field
        if field.default_factory is not MISSING:
            default = field.default_factory()
        elif field.default is not MISSING:
            default = field.default
        info = Field(default, alias=field.name, description=meanings.get(field.name))
        # Numbered names cannot collide with the attributes of a pydantic model.
        keys[f"key{number}"] = (_with_placeholders(hints[field.name]), info)

    model = create_model(cls.__name__, __config__=ConfigDict(extra="forbid"), **keys)
    table = model.model_json_schema(ref_template="#/definitions/{model}", schema_generator=_ForToml)
    table.pop("$defs", None)
    del table["title"]

    # Restore the dots that `_placeholder` replaced in the names of nested tables.
    text = json.dumps(table)
    return re.sub(r'(?<=definitions/)[^"]+', lambda name: name[0].replace("__", "."), text)


def _with_placeholders(hint: Any) -> Any:
    """Replace nested tables with empty models, for which pydantic writes references."""
    origin = get_origin(hint)
    arguments = get_args(hint)
    if origin in (Union, UnionType):
        return reduce(operator.or_, map(_with_placeholders, arguments))
    if origin is tuple:
        return origin[_with_placeholders(arguments[0]), ...]
    if is_dataclass(hint) and hint not in _NESTED:
        raise TypeError(f"add the nested table {hint} to PLAIN in {__file__}")
    return _placeholder(_NESTED[hint]) if hint in _NESTED else hint


@cache
def _placeholder(name: str) -> type[BaseModel]:
    return create_model(name.replace(".", "__"))


class _ForToml(GenerateJsonSchema):
    """Omits null, which TOML lacks, and keeps the order of the keys."""

    def nullable_schema(self, schema: Any) -> Schema:
        return self.generate_inner(schema["schema"])

    def default_schema(self, schema: Any) -> Schema:
        if schema.get("default") is None:
            return self.generate_inner(schema["schema"])
        return super().default_schema(schema)

    def field_title_should_be_set(self, schema: Any) -> bool:
        return False

    def sort(self, value: Schema, parent_key: str | None = None) -> Schema:
        return value


def _ref(name: str) -> Schema:
    return {"$ref": f"#/definitions/{name}"}


def _summary(cls: type) -> str:
    """The first paragraph of a class's docstring, on one line."""
    paragraph, _, _ = (inspect.getdoc(cls) or "").partition("\n\n")
    return " ".join(paragraph.split())


def _purposes() -> dict[str, str]:
    return PURPOSES | {name: _summary(PLAIN[name]) for name in PLAIN if name not in PURPOSES}


def page() -> str:
    """The text of docs/reference/configuration.md."""
    definitions = schema()["definitions"]
    parts = [_HEAD, "## Top-level keys\n", _markdown(_rows(_table(_TopLevelKeys)))]
    for name, purpose in _purposes().items():
        parts += [f"## {_title(name)}\n", f"{purpose}\n"]
        if name in FAMILIES:
            parts += _kind_sections(name, definitions)
            continue

        # The page shows the keys that comlad requires; the schema is more lenient.
        required = _table(PLAIN[name]).get("required", [])
        rows = _rows(definitions[name] | {"required": required})
        if name == "network.groups.NAME":
            inherited = _rows(definitions["network"])
            rows = [row for row in rows if row not in inherited]
        parts.append(_markdown(rows))
    parts += ["## `[script]`\n", f"{_SCRIPT_PURPOSE}\n"]
    return "\n".join(parts)


def _title(name: str) -> str:
    if name in _INLINE_TABLES:
        return name.capitalize()
    if name == "aggregator.before":
        return f"`[[{name}]]`"
    return f"`[{name}]`"


def _kind_sections(name: str, definitions: Schema) -> Iterator[str]:
    """A table of the kinds, then their keys. Keys that several kinds share are listed once."""
    kinds, default = FAMILIES[name]
    if name == "attack":
        yield "Set `kind`, or only `command` for an external attacker.\n"
    elif name == "aggregator":
        yield f"{_DEFAULT_AGGREGATOR}\n"
    elif default:
        yield f'The default kind is `"{default}"`.\n'
    else:
        yield "`kind` is required.\n"

    lines = [f"| `{kind}` | {_escaped(_summary(cls))} |" for kind, cls in kinds.items()]
    yield "\n".join(["| Kind | Description |", "|---|---|", *lines, ""])

    kinds_by_row: dict[str, list[str]] = defaultdict(list)
    for kind in kinds:
        for row in _rows(definitions[f"{name}.{kind}"] | {"required": _required(name, kind)}):
            kinds_by_row[row].append(kind)
    rows_by_group: dict[tuple[str, ...], list[str]] = defaultdict(list)
    for row, row_kinds in kinds_by_row.items():
        rows_by_group[tuple(row_kinds)].append(row)

    for group in sorted(rows_by_group, key=len, reverse=True):
        names = ", ".join(f"`{kind}`" for kind in group)
        heading = "all kinds" if len(group) == len(kinds) else names
        yield f"**Keys of {heading}**\n"
        yield _markdown(rows_by_group[group])

    if name == "attack":
        yield "**An external program**\n"
        yield _markdown(_rows(definitions["attack.command"]))


def _rows(table: Schema) -> list[str]:
    """One Markdown row for each key of a table, except `kind`."""
    rows = []
    for key, value in table["properties"].items():
        if key == "kind":
            continue
        if key in table.get("required", ()):
            default = "required"
        elif "default" in value:
            default = f"`{json.dumps(value['default'])}`"
        else:
            default = "–"
        description = _escaped(value.get("description", ""))
        rows.append(f"| `{key}` | {_type_name(value)} | {default} | {description} |")
    return rows


def _type_name(value: Schema) -> str:
    """The type of a key in words, with links to nested tables."""
    entries = value.get("additionalProperties")
    if isinstance(entries, dict):
        return f"named {_type_name(entries)}s"
    if "$ref" in value:
        name = value["$ref"].removeprefix("#/definitions/")
        text = name if name in _INLINE_TABLES else "table"
        anchor = name.replace(".", "").lower()
        return f"[{text}](#{anchor})"
    if "anyOf" in value:
        return " or ".join(_type_name(option) for option in value["anyOf"])
    if "enum" in value or "const" in value:
        choices = value.get("enum") or [value["const"]]
        return ", ".join(f"`{json.dumps(choice)}`" for choice in choices)
    if value["type"] == "array":
        item_types = _type_name(value["items"]).split(" or ")
        return "list of " + " or ".join(f"{item_type}s" for item_type in item_types)
    return str(value["type"])


def _markdown(rows: list[str]) -> str:
    return "\n".join(["| Key | Type | Default | Description |", "|---|---|---|---|", *rows, ""])


def _escaped(text: str) -> str:
    """Format table names as code, and escape the Markdown syntax outside code spans."""

    def as_code(match: re.Match[str]) -> str:
        return f"`{match['table']}`" if match["table"] else match[0]

    # Existing code spans are matched too, so that the table names inside them are left alone.
    text = re.sub(r"`[^`]*`|(?P<table>\[[a-z.]+\])", as_code, text)

    parts = text.split("`")
    for index in range(0, len(parts), 2):  # the parts outside code spans
        parts[index] = re.sub(r"[|<*\[]", r"\\\g<0>", parts[index])
    return "`".join(parts)


def files() -> dict[str, str]:
    """The contents of the generated files in docs/reference, by name."""
    text = json.dumps(schema(), indent=1, ensure_ascii=False) + "\n"
    return {"configuration.md": page(), "experiment.schema.json": text}


def parameter_meanings(component: type[Any]) -> dict[str, str]:
    """The description of each parameter, from the Args sections of a class and its bases."""
    docs = [inspect.getdoc(base) or "" for base in reversed(component.__mro__)]
    arguments = "\n".join(doc.partition(ARGS_HEADING)[2] for doc in docs)
    # An entry is "name: text", indented by four spaces; continuation lines have eight.
    entries = re.findall(r"^    (\w+): (.*(?:\n        .*)*)", arguments, re.MULTILINE)

    texts = {name: " ".join(text.split()) for name, text in entries}
    return {field.name: texts[field.name] for field in fields(component) if field.name in texts}


if __name__ == "__main__":
    for name, contents in files().items():
        (DIRECTORY / name).write_text(contents, "utf-8", newline="\n")
