"""An error never prints a whole value, wherever the value comes from."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import numpy as np
import pandas as pd
import pytest
from docs.site.schema import FAMILIES, PLAIN, table_schema
from support.example_copies import EXAMPLES

import comlad
from comlad.config.checks import parts_of
from comlad.config.names import OptionParser
from comlad.config.overrides import Override
from comlad.errors import ComladError, ConfigError, brief, describe_exception
from comlad.experiment.toml_tables import read_experiment
from comlad_cli.main import main
from comlad_cli.study.file import read_study

pytestmark = pytest.mark.central

BASE: dict[str, Any] = {
    "rounds": 1,
    "devices": {"count": 5},
    "problem": {"kind": "quadratic"},
    "step": {"learning_rate": 0.1},
}
TEXT = "x y" * 1000
TOML_VALUES = {
    "long number": 10**3000,
    "list": [0.5] * 1000,
    "text": TEXT,
    "table": {"key": {"inner": TEXT}},
}
PYTHON_VALUES = TOML_VALUES | {
    "array": np.arange(30_000),
    "frame": pd.DataFrame(np.ones((300, 300))),
    "bytes": TEXT.encode(),
    "integer": -(10**5000),
}
# Each of the values above has at least 3,000 characters.
MAX_LENGTH = 1000


def experiments_with(value: object) -> Iterator[dict[str, Any]]:
    """Yield an experiment for each key of each table and kind, in which it has this value."""
    for key in ("rounds", "name", "seed", "preset", "start_from", TEXT, *PLAIN, *FAMILIES):
        yield BASE | {key: value}
    for name, cls in PLAIN.items():
        for key in table_schema(cls)["properties"]:
            yield BASE | {name: BASE.get(name, {}) | {key: value}}
    for name, (kinds, _) in FAMILIES.items():
        for kind, cls in kinds.items():
            for key in table_schema(cls)["properties"]:
                yield BASE | {name: {"kind": kind, key: value}}


@pytest.mark.long
@pytest.mark.parametrize("name", TOML_VALUES)
def test_no_key_of_an_experiment_echoes_its_value(name: str) -> None:
    errors: list[ConfigError] = []
    for tables in experiments_with(TOML_VALUES[name]):
        try:
            read_experiment(tables)
        except ConfigError as error:
            errors += parts_of(error)

    assert max(len(str(error)) for error in errors) <= MAX_LENGTH


@pytest.mark.parametrize("name", PYTHON_VALUES)
def test_the_api_names_the_key_and_the_requirement_but_not_the_whole_value(name: str) -> None:
    with pytest.raises(ConfigError, match="rounds") as caught:
        comlad.run(BASE | {"rounds": PYTHON_VALUES[name]})

    assert len(str(caught.value)) < 400


@pytest.mark.parametrize("name", TOML_VALUES)
def test_a_study_does_not_echo_a_value(name: str) -> None:
    with pytest.raises(ConfigError) as caught:
        read_study({"experiment": BASE, "axis": {"a": {"b": {}}}, "engine": TOML_VALUES[name]})

    assert len(str(caught.value)) < 400


@pytest.mark.parametrize("argument", [TEXT, f"rounds=[{TEXT}]"], ids=["no value", "no array"])
def test_a_malformed_override_is_not_echoed(argument: str) -> None:
    with pytest.raises(ConfigError) as caught:
        Override.parse(argument)

    assert len(str(caught.value)) < 400


def test_a_malformed_option_is_not_echoed(capsys: pytest.CaptureFixture[str]) -> None:
    parser = OptionParser(usage="")
    parser.add_argument("--jobs", type=int)

    with suppress(SystemExit):
        parser.parse_args(["--jobs", TEXT])

    assert 0 < len(capsys.readouterr().err) < MAX_LENGTH + 100  # the program's name comes first


@pytest.mark.parametrize("quoted", [TEXT, "x\n" * 3000], ids=["one line", "many lines"])
def test_any_error_keeps_its_problem_and_its_fix(quoted: str) -> None:
    message = str(ComladError(f"the problem is {quoted}; do this"))

    assert message.startswith("the problem is x")
    assert message.endswith("; do this")
    assert len(message) <= MAX_LENGTH


def test_the_command_shortens_a_path_that_the_system_refuses(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with suppress(SystemExit):
        main(["run", str(EXAMPLES / "digits/digits.toml"), "--set", f"problem.data={TEXT}"])

    assert 0 < len(capsys.readouterr().err) < MAX_LENGTH + 100


def test_a_plugins_exception_is_shortened() -> None:
    assert len(describe_exception(ValueError(TEXT))) <= MAX_LENGTH


@pytest.mark.parametrize("value", [-1, 0.5, "krum", [7, 8, 9], None, np.float32(2)])
def test_an_ordinary_value_is_shown_whole(value: object) -> None:
    assert brief(value) == repr(value)
