"""One error lists the independent problems of the tables, and none that follows from another."""

import tomllib

import pytest

from comlad.errors import ConfigError
from comlad.experiment.toml_tables import read_experiment

VALID = """
rounds = 3
preset = "com-lad"
devices = { count = 10, byzantine = 3 }
problem = { kind = "softmax-regression", alpha = 1, held_out = 0.5 }
compressor = { keep = 0.2 }
aggregator = { trim = 3 }
attack = { kind = "alie" }
step = { momentum = 0.1 }
"""
# Each mistake replaces the first text with the second.
MISTAKES = [
    ("rounds", "round"),
    ('"com-lad"', '"comlad"'),
    ("count", "cuont"),
    ("byzantine = 3", "byzantine = '3'"),
    ("alpha = 1", "alpha = -1"),
    ("held_out = 0.5", "held_out = 3"),
    ('"alie"', '"./absent.py:Attack"'),
    ("momentum = 0.1", "lr = 0.1"),
]


def problems_in(text: str) -> list[str]:
    with pytest.raises(ConfigError) as caught:
        read_experiment(tomllib.loads(text))
    heading, *problems = str(caught.value).split("\n  - ")
    return problems or [heading]


@pytest.mark.parametrize("mistake", MISTAKES)
def test_reports_one_problem_for_one_mistake(mistake: tuple[str, str]) -> None:
    assert len(problems_in(VALID.replace(*mistake))) == 1


def test_reports_the_same_problems_of_values_together_as_one_by_one() -> None:
    text = VALID
    expected = []
    for mistake in [("trim = 3", "trim = true"), ("keep = 0.2", "kep = 0.2"), ("alie", "ali")]:
        text = text.replace(*mistake)
        expected += problems_in(VALID.replace(*mistake))

    assert sorted(problems_in(text)) == sorted(expected)


def test_names_the_first_required_key_of_an_empty_file() -> None:
    assert problems_in("") == ["rounds is missing; set it to an integer, before the first table"]


def test_reports_the_conflicts_of_different_settings_together() -> None:
    text = """
    rounds = 3
    devices = { count = 5, byzantine = 1 }
    problem = { kind = "script" }
    sampling = { batch_size = 8 }
    evaluation = { gradients = true }
    step = { learning_rate = 1.0 }
    """

    tables = [problem.split()[0] for problem in problems_in(text)]

    assert tables == ["[devices]", "[sampling]", "[evaluation]"]


def test_suggests_the_table_devices_although_device_is_a_key_elsewhere() -> None:
    first, *_ = problems_in(VALID.replace("devices", "device"))

    assert "'devices'" in first
