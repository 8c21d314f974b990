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

from comlad.aggregation import PREAGGREGATORS, Aggregation
from comlad.attacks import Schedule
from comlad.experiment import ExternalAttack
from comlad.experiment._toml_tables import _COMPONENTS, _SETTINGS, _TopLevelKeys
from comlad.network import PROFILES, Network, Outage
from comlad.network._table import _Group, _ServerKeys, _TraceFile
from comlad.problems import Trigger
from comlad.problems._pretrained import Lora
from comlad.rounds import AttackOptions
from comlad.steps._local_optimizers import _KINDS, Optimizer

Schema = dict[str, Any]
ARGS_HEADING = "\n\nArgs:\n"

DIRECTORY = Path(__file__).parents[1] / "reference"

# The tables with a `kind`: their built-in kinds, and the default kind (None if it is required).
FAMILIES: dict[str, tuple[Mapping[str, type], str | None]] = {
    **{name: (registry.builtin, default) for name, (registry, default) in _COMPONENTS.items()},
    "aggregator.before": (PREAGGREGATORS.builtin, None),
    "local.optimizer": (_KINDS, "adamw"),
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
    "privacy": "Turns on differential privacy: devices clip per-sample gradients and add noise.",
    "network": "Turns on emulated or simulated links and computation times for all devices.",
    "network.server": "The server's own link, which all devices share.",
    "network.groups.NAME": "Devices with different settings. A group accepts the link and "
    "computation keys of `[network]`, and inherits their values. Groups must not overlap.",
    "outage": "A period in `outages` or `absences`, such as `{ from_s = 20, for_s = 5 }`.",
    "trace": 'A bandwidth trace for `uplink` or `downlink`, such as `{ trace = "lte.up" }`.',
}
_NESTED = {cls: name for name, cls in PLAIN.items()} | {
    Aggregation: "aggregator",
    Optimizer: "local.optimizer",
}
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
    definitions = {name: _table(cls) for name, cls in PLAIN.items()}
    for name in FAMILIES:
        definitions |= _family(name)
    for name, purpose in _purposes().items():
        definitions[name]["description"] = purpose
    groups = {"type": "object", "additionalProperties": _ref("network.groups.NAME")}
    definitions["network"]["properties"]["groups"] = groups | {"description": "Named groups."}
    for name in ("network", "network.groups.NAME"):
        definitions[name]["properties"]["profile"]["enum"] = [*PROFILES]
    root = _table(_TopLevelKeys)
    root["properties"] |= {name: _ref(name) for name in (*_SETTINGS, *_COMPONENTS, "network")}
    root["properties"]["compressor"] = {  # a table, or a chain of tables
        "anyOf": [_ref("compressor"), {}],  # only for completion, as in `_family`
        "items": _ref("compressor"),
        "if": {"type": "array"},
        "then": {"items": {"required": ["kind"]}},
        "else": _ref("compressor"),
    }
    root["properties"]["preset"] = {"anyOf": [*_kinds("preset"), _ref("preset")]}
    # Compose and studies often provide devices.count and [step], so a file may omit them.
    root["required"].append("problem")
    definitions["devices"]["required"].remove("count")
    # Without a source of defaults, a table without a `kind` has the keys of its default kind.
    defaults = {
        name: {"if": {"type": "object", "not": {"required": ["kind"]}}, "then": _strict(name, kind)}
        for name, (_, kind) in _COMPONENTS.items()
        if kind
    }
    step = {"properties": {"step": {"required": ["learning_rate"]}}}
    root["if"] = {"required": ["preset"]}
    root["else"] = step | {"if": {"required": ["audit"]}, "else": {"properties": defaults}}
    head = {"$schema": "http://json-schema.org/draft-07/schema#", "title": "comlad experiment"}
    return head | root | {"definitions": definitions}


def _family(name: str) -> dict[str, Schema]:
    """The definitions of a table with a `kind`, and of each of its kinds."""
    kinds, default = FAMILIES[name]
    shared = _shared_keys(name)
    tables = {}
    for kind, cls in kinds.items():
        table = tables[f"{name}.{kind}"] = _table(cls)
        table.pop("required", None)  # see `_strict`
        table["properties"] = {"kind": {"const": kind}, **table["properties"], **shared}
    is_extensible = name != "local.optimizer"
    selector = {"type": "string", "anyOf": _kinds(name) + [_CUSTOM] * is_extensible}
    family: Schema = {
        "type": "object",
        "properties": {"kind": selector | ({"default": default} if default else {}), **shared},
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
    return dict(_table(AttackOptions)["properties"]) if family == "attack" else {}


def _kinds(family: str) -> list[Schema]:
    kinds = FAMILIES[family][0]
    return [{"const": kind, "description": _summary(cls)} for kind, cls in kinds.items()]


def _strict(family: str, kind: str) -> Schema:
    """The schema of a kind with its required keys, except those that a preset may provide."""
    required = [key for key in _required(family, kind) if family != "step"]
    reference = _ref(f"{family}.{kind}")
    return {"allOf": [reference, {"required": required}]} if required else reference


def _required(family: str, kind: str) -> list[str]:
    required = _table(FAMILIES[family][0][kind]).get("required", [])
    return [key for key in required if not (family == "attack" and key in _DERIVED)]


def _table(cls: type) -> Schema:
    """The schema of a dataclass, as a new object."""
    return dict(json.loads(_table_json(cls)))


@cache
def _table_json(cls: type) -> str:
    hints = get_type_hints(cls)
    meanings = parameter_meanings(cls)
    keys = dict[str, Any]()
    for number, field in enumerate(fields(cls)):
        default = field.default if field.default_factory is MISSING else field.default_factory()
        options = {"alias": field.name, "description": meanings.get(field.name)}
        # Numbered names cannot collide with the attributes of a pydantic model.
        info = Field(... if default is MISSING else default, **options)  # type: ignore[call-overload]
        keys[f"key{number}"] = _with_placeholders(hints[field.name]), info
    model = create_model(cls.__name__, __config__=ConfigDict(extra="forbid"), **keys)
    table = model.model_json_schema(ref_template="#/definitions/{model}", schema_generator=_ForToml)
    table.pop("$defs", None)
    del table["title"]
    return re.sub(r'(?<=definitions/)[^"]+', lambda x: x[0].replace("__", "."), json.dumps(table))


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
    return " ".join((inspect.getdoc(cls) or "").split("\n\n")[0].split())


def _purposes() -> dict[str, str]:
    return PURPOSES | {name: _summary(PLAIN[name]) for name in PLAIN if name not in PURPOSES}


def page() -> str:
    """The text of docs/reference/configuration.md."""
    definitions = schema()["definitions"]
    parts = [_HEAD, "## Top-level keys\n", _markdown(_rows(_table(_TopLevelKeys)))]
    for name, purpose in _purposes().items():
        title = name.capitalize() if name in ("outage", "trace") else f"`[{name}]`"
        title = f"`[[{name}]]`" if name == "aggregator.before" else title
        parts += [f"## {title}\n", f"{purpose}\n"]
        if name in FAMILIES:
            parts += _kind_sections(name, definitions)
            continue
        rows = _rows(definitions[name] | {"required": _table(PLAIN[name]).get("required", [])})
        if name == "network.groups.NAME":
            rows = [row for row in rows if row not in _rows(definitions["network"])]
        parts.append(_markdown(rows))
    return "\n".join(parts)


def _kind_sections(name: str, definitions: Schema) -> Iterator[str]:
    """A table of the kinds, then their keys. Keys that several kinds share are listed once."""
    kinds, default = FAMILIES[name]
    choice = f'The default kind is `"{default}"`.' if default else "`kind` is required."
    yield f"{choice}\n" if name != "attack" else "Set either `kind` or `command`.\n"
    lines = [f"| `{kind}` | {_escaped(_summary(cls))} |" for kind, cls in kinds.items()]
    yield "\n".join(["| Kind | Description |", "|---|---|", *lines, ""])
    owners = defaultdict[str, list[str]](list)
    for kind in kinds:
        for row in _rows(definitions[f"{name}.{kind}"] | {"required": _required(name, kind)}):
            owners[row].append(kind)
    groups = defaultdict[tuple[str, ...], list[str]](list)
    for row, own in owners.items():
        groups[tuple(own)].append(row)
    for group, rows in sorted(groups.items(), key=lambda item: -len(item[0])):
        names = ", ".join(f"`{kind}`" for kind in group)
        yield f"**Keys of {'all kinds' if len(group) == len(kinds) else names}**\n"
        yield _markdown(rows)
    if name == "attack":
        yield "**An external program**\n"
        yield _markdown(_rows(definitions["attack.command"]))


def _rows(table: Schema) -> list[str]:
    rows = []
    for key, value in table["properties"].items():
        if key != "kind":
            default = f"`{json.dumps(value['default'])}`" if "default" in value else "–"
            default = "required" if key in table.get("required", ()) else default
            text = _escaped(value.get("description", ""))
            rows.append(f"| `{key}` | {_type_name(value)} | {default} | {text} |")
    return rows


def _type_name(value: Schema) -> str:
    if isinstance(inner := value.get("additionalProperties"), dict):
        return f"named {_type_name(inner)}s"
    if "$ref" in value:
        name = value["$ref"].rpartition("/")[2]
        text = name if name in ("outage", "trace") else "table"
        return f"[{text}](#{name.replace('.', '').lower()})"
    if "anyOf" in value:
        return " or ".join(map(_type_name, value["anyOf"]))
    if "enum" in value or "const" in value:
        return ", ".join(f"`{json.dumps(each)}`" for each in value.get("enum") or [value["const"]])
    if value["type"] == "array":
        return f"list of {' or '.join(f'{x}s' for x in _type_name(value['items']).split(' or '))}"
    return str(value["type"])


def _markdown(rows: list[str]) -> str:
    return "\n".join(["| Key | Type | Default | Description |", "|---|---|---|---|", *rows, ""])


def _escaped(text: str) -> str:
    """Format table names as code, and escape the Markdown syntax outside code spans."""
    parts = re.sub(r"`[^`]*`|(\[[a-z.]+\])", lambda x: f"`{x[1]}`" if x[1] else x[0], text).split(
        "`"
    )
    parts[::2] = [re.sub(r"[|<*\[]", r"\\\g<0>", part) for part in parts[::2]]
    return "`".join(parts)


def files() -> dict[str, str]:
    """The contents of the generated files in docs/reference, by name."""
    text = json.dumps(schema(), indent=1, ensure_ascii=False) + "\n"
    return {"configuration.md": page(), "experiment.schema.json": text}


def parameter_meanings(component: type[Any]) -> dict[str, str]:
    """The description of each parameter, from the Args sections of a class and its bases."""
    docs = [inspect.getdoc(base) or "" for base in reversed(component.__mro__)]
    arguments = "\n".join(doc.partition(ARGS_HEADING)[2] for doc in docs)
    entries = re.findall(r"^    (\w+): (.*(?:\n        .*)*)", arguments, re.MULTILINE)
    texts = {name: " ".join(text.split()) for name, text in entries}
    return {field.name: texts[field.name] for field in fields(component) if field.name in texts}


if __name__ == "__main__":
    for name, contents in files().items():
        (DIRECTORY / name).write_text(contents, "utf-8", newline="\n")
