"""The generated JSON Schema and configuration reference."""

import json
import re
import tomllib
from functools import cache
from typing import Any

import pytest
from docs.site import configuration, reference
from docs.site.pages import ROOT
from jsonschema import Draft7Validator
from support.document_text import code_blocks

from comlad.errors import ConfigError
from comlad.experiment.toml_tables import read_experiment, write_experiment

MINIMAL = """
rounds = 3
devices.count = 10
problem.kind = "quadratic"
step.learning_rate = 0.1
"""
FILES = [
    path.relative_to(ROOT).as_posix()
    for directory in ("deploy", "docs", "examples", "studies")
    for path in sorted((ROOT / directory).rglob("*.toml"))
    if not {"out", "runs"} & set(path.relative_to(ROOT).parts)
    and re.search(r"^\[problem\]|^problem[ .]", path.read_text("utf-8"), re.MULTILINE)
    and "rounds" in tomllib.loads(path.read_text("utf-8"))
]


@cache
def published() -> Any:
    return json.loads((reference.DIRECTORY / "experiment.schema.json").read_text("utf-8"))


def errors(tables: dict[str, Any]) -> list[str]:
    found = Draft7Validator(published()).iter_errors(tables)
    return [f"{error.json_path}: {error.message}" for error in found]


def changed(change: str) -> dict[str, Any]:
    """MINIMAL, in which `change` replaces whole tables; a table that it sets to 0 is removed."""
    tables = tomllib.loads(MINIMAL) | tomllib.loads(change)
    return {key: value for key, value in tables.items() if value != 0}


def page_of(definition: str) -> str:
    """The page that lists a table, or a kind such as "attack.alie"."""
    files = configuration.FILE_OF_TABLE
    family, _, _ = definition.rpartition(".")
    file = files.get(definition) or files[family]
    return (reference.DIRECTORY / file).read_text("utf-8")


@pytest.mark.parametrize("file", configuration.PAGES)
def test_example_of_each_page_is_valid(file: str) -> None:
    (example,) = code_blocks(configuration.PAGES[file].introduction, "toml")

    read_experiment(changed(example))

    assert not errors(changed(example))


def test_every_key_has_a_description_and_a_row_on_its_page() -> None:
    keys = [
        (name, key, value)
        for name, table in published()["definitions"].items()
        for key, value in table["properties"].items()
        if key != "kind"
    ]

    assert len(keys) > 300
    assert not [(name, key) for name, key, value in keys if not value.get("description")]
    assert not [(name, key) for name, key, _ in keys if f"\n| `{key}` |" not in page_of(name)]


def test_accepts_the_shipped_experiments() -> None:
    found = {file: errors(tomllib.loads((ROOT / file).read_text("utf-8"))) for file in FILES}

    assert "deploy/compose/experiment.toml" in found
    assert not {file: messages for file, messages in found.items() if messages}


def test_accepts_the_experiments_in_the_documentation() -> None:
    blocks = [
        tomllib.loads(block)
        for page in (ROOT / "docs").rglob("*.md")
        for block in re.findall(r"^```toml\n(.*?)^```", page.read_text("utf-8"), re.M | re.S)
        if re.search(r"^\[devices\]", block, re.M) and re.search(r"^rounds =", block, re.M)
    ]

    assert blocks
    assert not [messages for messages in map(errors, blocks) if messages]


@pytest.mark.parametrize(
    "change",
    [
        "",
        "coding.load = 3",
        'aggregator = { kind = "krum", before = [{ kind = "nnm" }] }',
        'compressor = [{ kind = "random-sparsification", keep = 0.5 }, { kind = "natural" }]',
        'attack = { kind = "opt-alie", replaces = "message" }\ndevices = { count = 9, byzantine = 2 }',  # noqa: E501
        'attack.command = ["./attacker"]',
        'preset = "fedavg"\nstep = 0\nlocal = { steps = 2, learning_rate = 1 }',
        'preset.kind = "sparseloco"\nstep = 0\ncompressor.chunk = 64\n'
        'local.optimizer = { kind = "sgd", learning_rate = 1 }',
        "aggregator.trim = 2\ndevices = { count = 9, tolerate = 3 }",
        "[audit]",
        '[network.groups.ships]\ndevices = "0-2"\noutages = [{ from_s = 1, for_s = 2 }]',
    ],
)
def test_accepts_what_comlad_reads_and_writes(change: str) -> None:
    written = write_experiment(read_experiment(changed(change)))

    assert not errors(changed(change))
    assert not errors(written)


def test_accepts_any_keys_of_a_custom_class() -> None:
    assert not errors(changed('attack = { kind = "./mine.py:Mirror", strength = 2 }'))


@pytest.mark.parametrize(
    "mistake",
    [
        "round = 3",
        "rounds = 0",  # missing
        'rounds = "3"',
        "rounds = 2.5",
        "problem = 0",
        "step.momentum = 0.9",
        "step.lr = 0.1",
        "devices = { count = 3, redraw = 1 }",
        'attack = { kind = "zero", schedule = { start = 3 } }',
        "devices = { count = 3, clients = 3 }",
        'devices = { count = 3, too_few = "linger" }',
        'aggregator = "krum"',
        'aggregator.kind = "trimed-mean"',
        "aggregator.trim = 0.1",  # not a key of the default kind
        'aggregator = { kind = "median", trim = 0.1 }',
        'aggregator.before = ["nnm"]',
        'aggregator.before = [{ kind = "krum" }]',
        'compressor.kind = "top-k"',
        "compressor = [{ keep = 3 }]",
        "attack.scale = 2",
        'attack = { kind = "sign-flip", replaces = "all" }',
        'preset = "fed-avg"',
        'preset = "fedavg"\ncompressor.kep = 3',
        "local.optimizer = { lr = 0.1 }",
        'local.optimizer = { kind = "adamw" }',
        "network.uplink = 10",
        'network.profile = "5g"',
        "network.groups.ships.loss = 0.1",
        "optimizer.learning_rate = 0.1",
    ],
)
def test_rejects_what_comlad_rejects(mistake: str) -> None:
    with pytest.raises(ConfigError):
        read_experiment(changed(mistake))

    assert errors(changed(mistake))
