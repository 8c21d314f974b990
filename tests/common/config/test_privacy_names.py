"""Names that ask for differential privacy get an error that names the alternative."""

import pytest
from support.command_lines import PROGRAMS
from support.expected_errors import raises

from comlad.config.overrides import parse_overrides, with_overrides
from comlad.errors import ConfigError
from comlad.experiment.experiment import Experiment
from comlad.experiment.toml_tables import read_experiment

BASE = {
    "rounds": 2,
    "devices": {"count": 9},
    "problem": {"kind": "softmax-regression"},
    "step": {"learning_rate": 0.1},
}
SCRIPTS = 'problem={kind="script"}'


def read(assignments: str) -> Experiment:
    return read_experiment(with_overrides(BASE, parse_overrides(assignments.split())))


@pytest.mark.parametrize(
    ("assignments", "key"),
    [
        ("privacy.epsilon=2", "privacy"),
        ("privacy={}", "privacy"),
        ("devices.privacy.epsilon=2", "devices.privacy"),
        ("dp=true", "dp"),
        ("eps=2", "eps"),
        # Moving this key to [step], which has an epsilon for Adam, would provide no privacy.
        ("epsilon=2", "epsilon"),
        # Moving this table to [script] would provide no privacy either.
        (f"{SCRIPTS} privacy.epsilon=2", "privacy"),
    ],
)
def test_a_privacy_setting_names_its_alternative(assignments: str, key: str) -> None:
    with raises("removed", key) as caught:
        read(assignments)

    assert "Opacus" in str(caught.value)
    assert "[script]" not in str(caught.value)


@pytest.mark.parametrize(
    "assignments", ["step.epsilon=1", 'local.optimizer={kind="sgd",learning_rate=1,epsilon=1}']
)
def test_the_epsilon_of_an_optimizer_is_not_taken_for_a_privacy_budget(assignments: str) -> None:
    with pytest.raises(ConfigError) as caught:
        read(assignments)

    assert "privacy" not in str(caught.value)


@pytest.mark.parametrize(
    "command",
    [
        "comlad-device --delta 1e-5",
        "comlad run x.toml --epsilon 3",
    ],
)
def test_a_privacy_option_names_its_alternative(
    command: str, capsys: pytest.CaptureFixture[str]
) -> None:
    program, *arguments = command.split()

    with pytest.raises(SystemExit) as caught:
        PROGRAMS[program](arguments)

    error = capsys.readouterr().err.splitlines()[-1]
    assert caught.value.code == 2
    assert "Opacus" in error
