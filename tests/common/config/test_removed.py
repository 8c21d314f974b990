"""The names of removed features get an error that names the alternative."""

import pytest
from support.command_lines import PROGRAMS
from support.expected_errors import raises
from support.overrides import with_assignments

from comlad.errors import ConfigError
from comlad.experiment import Experiment, read_experiment

BASE = {
    "rounds": 2,
    "devices": {"count": 9},
    "problem": {"kind": "softmax-regression"},
    "step": {"learning_rate": 0.1},
}
SCRIPTS = 'problem={kind="script"}'


def read(assignments: str) -> Experiment:
    return read_experiment(with_assignments(BASE, assignments.split()))


@pytest.mark.parametrize(
    ("assignments", "key", "alternative"),
    [
        ("devices.max_staleness=3", "devices.max_staleness", "devices.grace"),
        ("devices.max_staleness=0", "devices.max_staleness", "Remove this setting"),
        ("max_staleness=3", "max_staleness", "devices.grace"),
        ("devices.async=true", "devices.async", "devices.grace"),
        ("devices.staleness=3", "devices.staleness", "devices.grace"),
        ("preset=fedbuff", "preset.kind", "devices.grace"),
        ("aggregator.kind=FedBuff", "aggregator.kind", "devices.grace"),
        ("simulator.kind=fedbuff.py:FedBuff", "simulator", "devices.grace"),
        ("devices.byzantine=1 attack.kind=oldest", "attack.kind", '"mimic"'),
        ("privacy.epsilon=2", "privacy", "Opacus"),
        ("privacy={}", "privacy", "Opacus"),
        ("devices.privacy.epsilon=2", "devices.privacy", "Opacus"),
        ("dp=true", "dp", "Opacus"),
        ("eps=2", "eps", "Opacus"),
        # Moving this key to [step], which has an epsilon for Adam, would provide no privacy.
        ("epsilon=2", "epsilon", "Opacus"),
        # Moving this table to [script] would provide no privacy either.
        (f"{SCRIPTS} privacy.epsilon=2", "privacy", "Opacus"),
    ],
)
def test_a_removed_setting_names_its_alternative(
    assignments: str, key: str, alternative: str
) -> None:
    with raises("removed", key) as caught:
        read(assignments)

    assert alternative in str(caught.value)
    assert "[script]" not in str(caught.value)


@pytest.mark.parametrize(
    "assignments",
    [
        "devices.grace=1.5",
        "devices.deadline_s=10",
        "local.steps=5 local.learning_rate=0.1 local.budget_s=1",
        "devices.byzantine=1 attack.kind=mimic",
    ],
)
def test_the_alternatives_are_valid(assignments: str) -> None:
    assert read(assignments) != read("")


def test_recognizes_a_misspelled_removed_name() -> None:
    with raises("unknown-name", "privcy") as caught:
        read("privcy.epsilon=2")

    assert "Opacus" in str(caught.value)


@pytest.mark.parametrize(
    "assignments", ["step.epsilon=1", 'local.optimizer={kind="sgd",learning_rate=1,epsilon=1}']
)
def test_the_epsilon_of_an_optimizer_is_not_taken_for_a_privacy_budget(assignments: str) -> None:
    with pytest.raises(ConfigError) as caught:
        read(assignments)

    assert "privacy" not in str(caught.value)


@pytest.mark.parametrize(
    ("command", "alternative"),
    [
        ("comlad-device --server x:1 --ledger budget.jsonl", "Opacus"),
        ("comlad-device --max-epsilon=3", "Opacus"),
        ("comlad-device --delta 1e-5", "Opacus"),
        ("comlad-device --simulate-privacy", "Opacus"),
        ("comlad-server --simulate-privacy", "Opacus"),
        ("comlad run x.toml --epsilon 3", "Opacus"),
        ("comlad run x.toml --async", "devices.grace"),
    ],
)
def test_a_removed_option_names_its_alternative(
    command: str, alternative: str, capsys: pytest.CaptureFixture[str]
) -> None:
    program, *arguments = command.split()

    with pytest.raises(SystemExit) as caught:
        PROGRAMS[program](arguments)

    error = capsys.readouterr().err.splitlines()[-1]
    assert caught.value.code == 2
    assert "was removed" in error or "were removed" in error
    assert alternative in error
