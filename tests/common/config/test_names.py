"""Other libraries' names get an error with comlad's name, and following the suggestion works."""

import re
from collections.abc import Iterator
from dataclasses import fields
from pathlib import Path
from typing import Any

import pytest
from support.command_lines import PROGRAMS
from support.expected_errors import raises
from support.overrides import with_assignments

import comlad.config
from comlad.config.names import unknown_name_error
from comlad.config.overrides import parse_overrides
from comlad.config.toml import read_toml
from comlad.experiment.files import read_experiment_file
from comlad.experiment.toml_tables import read_experiment
from comlad.links.table import Network, _ServerKeys
from comlad.rounds.audit_settings import Audit
from comlad.rounds.device_settings import Devices
from comlad.rounds.evaluation import Evaluation
from comlad.rounds.stages.downlink import Downlink
from comlad.rounds.stages.local_steps import Local
from comlad.rounds.stages.task_batch import Sampling
from comlad_cli.output.listing import REGISTRIES

ALIASES = read_toml(Path(comlad.config.__file__).with_name("aliases.toml"))
BASE = {
    "rounds": 2,
    "devices": {"count": 9},
    "problem": {"kind": "softmax-regression"},
    "local": {"optimizer": {"kind": "sgd", "learning_rate": 0.1}},
    "step": {"learning_rate": 0.1},
}


def read(*assignments: str) -> None:
    read_experiment(with_assignments(BASE, assignments))


def all_keys() -> Iterator[str]:
    yield from ("rounds", "seed", "preset", "kind", "aggregator.before")
    tables: list[tuple[str, Any]] = [
        (each.__name__.lower(), each)
        for each in (Audit, Devices, Downlink, Evaluation, Local, Network, Sampling)
    ]
    tables.append(("network.server", _ServerKeys))
    for registry in REGISTRIES.values():
        yield f"{registry.table}.kind"
        tables += [(registry.table, each) for each in registry.builtin.values()]
    yield from (f"{name}.{field.name}" for name, cls in tables for field in fields(cls))


def test_suggests_only_keys_that_exist() -> None:
    assert {key for row in ALIASES["key"] for key in row["new"]} <= set(all_keys())


def test_notes_mention_only_keys_that_exist() -> None:
    texts = [row.get("note", "") for rows in ALIASES.values() for row in rows]

    dotted_names = set(re.findall(r"(?<![\w/-])[a-z]+(?:\.[a-z_]+)+", " ".join(texts)))

    assert dotted_names - set(all_keys()) == set()


@pytest.mark.parametrize(
    ("wrong", "expected"),
    [
        # With only `tolerate`, the run would have no attackers.
        ("devices.f=3", "set devices.byzantine"),
        ("devices.nb_honest_clients=3", "also counts the Byzantine devices"),
        # The attack foe has a key tau, but with a different meaning.
        ('attack={kind="ipm",tau=2}', "use 'epsilon'"),
        ('attack={kind="alie",tau=2}', 'direction = "plus"'),
        ('aggregator={kind="centered-clipping",tau=2}', "use 'radius'"),
        ('aggregator={kind="trimmed-mean",beta=0.2}', "use 'trim'"),
        ("step.learning_rate_decay=0.5", "use 'factor'"),
    ],
)
def test_does_not_suggest_a_key_with_a_different_meaning(wrong: str, expected: str) -> None:
    with raises("renamed") as caught:
        read(wrong)

    assert expected in str(caught.value)


@pytest.mark.parametrize("family", REGISTRIES)
def test_suggests_only_kinds_and_settings_that_work(family: str) -> None:
    registry = REGISTRIES[family]
    for row in ALIASES.get(family[:-1], ()):
        if "set" in row:
            read("aggregator.kind=mean", *row["set"].split(" and "))
        else:
            registry.lookup(*row["new"])
        for old in row["old"]:
            with raises("renamed", "kind") as caught:
                registry.lookup(old)
            assert (row.get("set") or repr(*row["new"])) in str(caught.value)


@pytest.mark.parametrize(
    ("wrong", "suggestion", "right"),
    [
        ("lr=1", "step.learning_rate", "step.learning_rate=1"),
        ("step.lr=1", "'learning_rate'", "step.learning_rate=1"),
        ("local.optimizer.lr=1", "'learning_rate'", "local.optimizer.learning_rate=1"),
        ("num_clients=3", "devices.count", "devices.count=3"),
        ("devices.nb_workers=3", "'count'", "devices.count=3"),
        ("num-server-rounds=3", "'rounds'", "rounds=3"),
        ("NumRounds=3", "'rounds'", "rounds=3"),
        ("step.num_rounds=3", "experiment key rounds", "rounds=3"),
        ("local.epochs=3", "'steps'", "local.steps=3"),
        ("optimizer.kind=sgd", "local.optimizer", "local.optimizer.kind=sgd"),
        ("strategy=krum", "aggregator.kind", "aggregator.kind=krum"),
        ("model=cnn", "problem.model", 'problem={kind="torch",model="cnn"}'),
        ("local.batch=2", "sampling.batch_size", "sampling.batch_size=2"),
        ("sampling.batch=2", "'batch_size'", "sampling.batch_size=2"),
        ('estimator={kind="byz-dm21",momentum=1}', "'eta'", 'estimator={kind="byz-dm21",eta=1}'),
        (
            'estimator={kind="momentum",beta=0.5}',
            "'momentum'",
            'estimator={kind="momentum",momentum=0.5}',
        ),
        ('attack={kind="lone",beta=0.5}', "'momentum'", 'attack={kind="lone",momentum=0.5}'),
        ("problem.standardise=true", "'standardize'", "problem.standardize=true"),
        ("step.warm_up=1", "'warmup'", "step.warmup=1"),
        ("step.Weight-Decay=0.1", "'weight_decay'", "step.weight_decay=0.1"),
        ("compressor.type=terngrad", "'kind'", "compressor.kind=terngrad"),
        ("aggregator.kind=FedAvg", "'mean'", "aggregator.kind=mean"),
        ("aggregator.kind=TrimmedMean", "'trimmed-mean'", "aggregator.kind=trimmed-mean"),
        ("aggregator.kind=centred_clipping", '"centered-clipping"', "rounds=2"),
        ("compressor.kind=topk", "'top-k'", 'compressor={kind="top-k",keep=3}'),
        ("compressor.kind=RandK", "'random-sparsification'", "rounds=2"),
        ('step={kind="adam",learning_rate=1,eps=1}', "'epsilon'", "rounds=2"),
        ('local.optimizer={kind="adamw",learning_rate=1,eps=1}', "'epsilon'", "rounds=2"),
        ("preset=SparseLoCo", "'sparseloco'", "preset=sparseloco"),
    ],
)
def test_gives_our_name(wrong: str, suggestion: str, right: str) -> None:
    with raises("renamed") as caught:
        read(wrong)

    assert suggestion in str(caught.value)
    read(right)


@pytest.mark.parametrize(
    ("wrong", "place"),
    [
        ("patience=3", "evaluation.patience"),
        ("steps=3", "local.steps"),
        ("local.batch_size=2", "sampling.batch_size"),
        ("nesterov=false", "step.nesterov"),
        ("aggregator.redraw=true", "devices.redraw"),
        ("devices.start_from=x", "the top-level key"),
        ("keep=3", "compressor.keep"),
    ],
)
def test_names_the_place_of_a_misplaced_key(wrong: str, place: str) -> None:
    with raises("unknown-name") as caught:
        read(wrong)

    _, _, places = str(caught.value).partition("did you mean ")
    assert place in places


def test_names_the_kind_that_lacks_a_key() -> None:
    with raises("unknown-name", "problem.model") as caught:
        read("problem.model=cnn")

    assert "(kind 'softmax-regression') unknown key 'model'" in str(caught.value)
    assert str(caught.value).endswith("did you mean problem.kind = 'torch'?")


@pytest.mark.parametrize("kind", ["script", "softmax-regression"])
def test_offers_the_script_table_only_to_a_script(kind: str) -> None:
    problem = {"kind": kind, "learning_rate": 0.1}

    with raises("unknown-name", "problem.learning_rate") as caught:
        read_experiment({"rounds": 1, "devices": {"count": 2}, "problem": problem})

    assert ("did you mean a key in [script] or" in str(caught.value)) == (kind == "script")


def test_suggests_only_a_similar_name() -> None:
    near, far = (unknown_name_error("fruit", name, ["apple", "pear"]) for name in ("aple", "melon"))

    assert near.code == far.code == "unknown-name"
    assert "'apple'" in str(near)
    assert "'apple'" not in str(far)


@pytest.mark.parametrize(
    ("command", "suggestion"),
    [
        ("comlad list rules", "'aggregators'"),
        ("comlad run x.toml --lr 0.1", "experiment key step.learning_rate"),
        ("comlad run x.toml --num-clients=3", "experiment key devices.count"),
        ("comlad run x.toml --rounds 3", "experiment key rounds"),
        ("comlad run x.toml --per_process 3", "'--per-process'"),
        ("comlad demo --lr 1", "experiment key step.learning_rate"),
        ("comlad study x.toml --lr 1", "experiment key step.learning_rate"),
        ("comlad --log-level info dashbord", "'dashboard'"),
        ("comlad run x.toml --dashboard", "'--open'"),
        ("comlad-server --config x.toml", "'--experiment'"),
        ("comlad-server --address x:1", "'--listen'"),
        ("comlad-device --address x:1", "'--server'"),
        ("comlad-device --timeout 3", "'--connect-timeout'"),
        ("comlad-device --batch-size 3", "sampling.batch_size"),
        ("comlad-byzantine --timeout 3", "'--connect-timeout'"),
    ],
)
def test_gives_our_option(
    command: str, suggestion: str, capsys: pytest.CaptureFixture[str]
) -> None:
    program, *arguments = command.split()

    with pytest.raises(SystemExit) as caught:
        PROGRAMS[program](arguments)

    assert caught.value.code == 2
    assert suggestion in capsys.readouterr().err.splitlines()[-1]


EXPERIMENT_FILE = """
rounds = 2
devices.count = 9
problem.kind = "softmax-regression"
estimator.kind = "ef14"
step.learning_rate = 0.1
"""


def renamed_error(directory: Path, key: str, value: str, source: str) -> str:
    """The message for an alias that is set in the experiment file or with --set."""
    file = directory / "experiment.toml"
    assignment = f"{key}={value}"
    if source == "file":
        file.write_text(EXPERIMENT_FILE + assignment, "utf-8")
        options = []
    else:
        file.write_text(EXPERIMENT_FILE, "utf-8")
        options = [assignment]

    with raises("renamed", key) as caught:
        read_experiment_file(file, parse_overrides(options))
    return str(caught.value).removeprefix(f"{file}:")


@pytest.mark.parametrize("source", ["file", "--set"])
def test_gives_our_name_for_the_decay_of_the_learning_rate(tmp_path: Path, source: str) -> None:
    message = renamed_error(tmp_path, "step.decay", "0.1", source)

    assert "use 'inverse_time'" in message
    assert "estimator" not in message
    read("step.inverse_time=0.1")


@pytest.mark.parametrize("source", ["file", "--set"])
def test_sends_the_devices_of_a_network_to_a_group(tmp_path: Path, source: str) -> None:
    message = renamed_error(tmp_path, "network.devices", "[2]", source)

    assert "[network.groups.NAME] devices" in message
    assert "devices.count" not in message
    read("network.groups.slow.devices=[2]")
