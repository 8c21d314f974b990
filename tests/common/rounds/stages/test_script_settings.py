"""[script] is plain data, in the experiment file and on the wire."""

import datetime
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises

import comlad
from comlad.config.overrides import parse_overrides
from comlad.errors import ConfigError, MessageError
from comlad.experiment.toml_tables import (
    changed_tables,
    fixed_settings,
    python_files,
    read_experiment,
    write_experiment,
)
from comlad.v1 import training_pb2 as pb
from comlad.wire.arrays import encode_dataset
from comlad.wire.control import parse_response
from comlad.wire.welcome import decode_welcome
from comlad_server.network.connections.welcome import encode_welcome
from comlad_server.setup.prepare import prepare

TABLES: dict[str, Any] = {
    "rounds": 2,
    "preset": "fedavg",
    "devices": {"count": 1},
    "problem": {"kind": "script", "initial": "initial.safetensors"},
}
# Elsewhere in an experiment, these values would select a component or load a file.
SETTINGS = {"kind": "cnn", "step": {"kind": "adam", "beta1": 0.9}, "net": "absent.py:Net"}


@pytest.fixture
def welcome(tmp_path: Path) -> pb.Welcome:
    comlad.save_initial({"w": np.zeros(1)}, tmp_path / "initial.safetensors")
    prepared = prepare(read_experiment(TABLES | {"script": SETTINGS}, tmp_path))
    return parse_response(encode_welcome(prepared, [0], encode_dataset({}).digest())).welcome


def test_the_values_are_never_interpreted(welcome: pb.Welcome) -> None:
    tables = changed_tables(
        TABLES | {"script": SETTINGS}, parse_overrides(["script.step.kind=sgd"]), Path()
    )
    experiment = read_experiment(tables)

    expected = SETTINGS | {"step": {"kind": "sgd", "beta1": 0.9}}
    assert write_experiment(experiment)["script"] == expected
    assert python_files(experiment) == {}
    assert fixed_settings(experiment) == fixed_settings(read_experiment(TABLES))
    assert decode_welcome(welcome).script_settings.to_table() == SETTINGS


@pytest.mark.parametrize("value", [float("inf"), [float("nan")], datetime.date(2020, 1, 1)])
def test_refuses_values_that_json_lacks(value: object) -> None:
    with raises("wrong-type", "script.x"):
        read_experiment(TABLES | {"script": {"x": value}})


def test_requires_a_training_script() -> None:
    tables = TABLES | {"problem": {"kind": "linear-regression"}, "step": {"learning_rate": 0.1}}
    del tables["preset"]

    with raises("conflict", "script"):
        read_experiment(tables | {"script": {"epochs": 2}})


@pytest.mark.parametrize("assignment", ["problem.lr=1", "epochs=2", "local.epochs=2"])
def test_a_misplaced_setting_points_to_the_script_table(assignment: str) -> None:
    with pytest.raises(ConfigError, match=r"in \[script\]"):
        read_experiment(changed_tables(TABLES, parse_overrides([assignment]), Path()))


def test_a_batch_size_points_to_the_script_table() -> None:
    with pytest.raises(ConfigError, match=r"in \[script\]"):
        read_experiment(TABLES | {"sampling": {"batch_size": 8}})


@pytest.mark.parametrize(
    "text",
    ["[1]", "{", '{"a":null}', '{"a":1e999}', '{"a":' + "[" * 8 + "]" * 8 + "}", "[" * 60_000],
    ids=["array", "malformed", "null", "infinite", "deep", "very deep"],
)
def test_a_device_refuses_invalid_settings(welcome: pb.Welcome, text: str) -> None:
    welcome.script_settings = text

    with pytest.raises(MessageError, match="script settings"):
        decode_welcome(welcome)


def test_a_device_refuses_oversized_settings(welcome: pb.Welcome) -> None:
    welcome.script_settings = '{"a":"' + "x" * 2**16 + '"}'

    with pytest.raises(MessageError, match="at most 65,536 bytes"):
        decode_welcome(welcome)
