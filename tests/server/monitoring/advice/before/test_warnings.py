"""An experiment with an attack or a key that has no effect runs, but with a warning."""

from dataclasses import dataclass, replace
from typing import Any

import pytest
from support.attack_samples import ATTACKS_TO_TRY
from support.example_copies import EXAMPLES
from support.notices import codes
from support.samples import name_of, tables

from comlad.config.overrides import parse_overrides
from comlad.errors import Notice
from comlad.experiment.files import read_experiment_file
from comlad.experiment.toml_tables import read_experiment
from comlad.problems import SoftmaxRegression
from comlad.problems.datasets import Data, Samples
from comlad_server.monitoring.advice.before import experiment_warnings

# Attacks whose last parameter makes them ineffective.
WITHOUT_EFFECT: list[dict[str, Any]] = [
    {"kind": "alie", "z": 0.0},
    {"kind": "ipm", "epsilon": -1.0},
    {"kind": "foe", "tau": 0.0},
    {"kind": "gaussian", "around": "own", "deviation": 0.0},
    {"kind": "sign-flip", "factor": 1.0},
    {"kind": "sign-flip", "target": "mean", "factor": 1.0},
    {"kind": "partial-corruption", "factor": 1.0},
    {"kind": "quantizer-range", "factor": 1.0},
    {"kind": "crash", "since": 3},
    {"kind": "straggler", "delay": 3},
    {"kind": "replay", "delay": 4},
    {"kind": "opt-alie", "f": 0},
    {"kind": "opt-ipm", "evaluations": 1},
]


def warnings_of(*assignments: str, **changes: Any) -> list[Notice]:
    return experiment_warnings(read_experiment(tables(*assignments, aggregator=None, **changes)))


@pytest.mark.parametrize("attack", WITHOUT_EFFECT)
def test_says_why_an_attack_has_no_effect(attack: dict[str, Any]) -> None:
    key, value = [*attack.items()][-1]

    (warning,) = warnings_of(attack=attack)

    assert warning.code == "attack-ineffective"
    assert attack["kind"] in warning.text
    assert f"{key} = {value:g}" in warning.text


def test_says_which_z_alie_derives_and_what_to_set() -> None:
    (warning,) = warnings_of(devices={"count": 12, "byzantine": 2}, attack={"kind": "alie"})

    assert "z = 0" in warning.text
    assert "z = 1.5" in warning.text


def test_says_that_an_attack_needs_byzantine_devices() -> None:
    (warning,) = warnings_of("devices.byzantine=0")

    assert warning.code == "attack-without-attackers"


def test_accepts_the_quickstarts_control_run() -> None:
    overrides = parse_overrides(["devices.byzantine=0"])

    control = read_experiment_file(EXAMPLES / "digits/digits.toml", overrides)

    assert experiment_warnings(control) == []


@pytest.mark.parametrize(
    "attack", [a for a in ATTACKS_TO_TRY if a.get("since") != 10**6], ids=name_of
)
def test_is_silent_about_attacks_with_an_effect(attack: dict[str, Any]) -> None:
    against_the_server = {key: value for key, value in attack.items() if key != "aggregator"}

    assert warnings_of(devices={"count": 11, "byzantine": 2}, attack=against_the_server) == []


def test_is_silent_without_an_attack() -> None:
    assert warnings_of("devices.byzantine=0", attack=None) == []


def test_says_how_often_too_many_byzantine_devices_take_part() -> None:
    (warning,) = warnings_of(
        devices={"count": 100, "byzantine": 30, "per_round": 20}, attack={"kind": "sign-flip"}
    )

    assert warning.code == "undefended"
    assert "more than 9" in warning.text
    assert " 33 " in warning.text


@pytest.mark.parametrize("split", [None, "iid", "label", "dirichlet", "similarity"])
@pytest.mark.parametrize(("key", "needed"), [("alpha", "dirichlet"), ("similarity", "similarity")])
def test_says_which_split_a_key_needs(key: str, needed: str, split: str | None) -> None:
    problem = {"kind": "softmax-regression", key: 0.1} | ({"split": split} if split else {})

    warnings = warnings_of(problem=problem)

    assert codes(warnings) == ["setting-unused"] * (split != needed)
    for warning in warnings:
        assert warning.text.startswith(f"[problem] {key} ")
        assert f'problem.split is not "{needed}"' in warning.text


@dataclass(frozen=True, kw_only=True)
class OwnSplit(SoftmaxRegression):
    def split_into(self, subsets: int, seed: int, samples: Samples) -> Data:
        dirichlet = SoftmaxRegression(split="dirichlet", alpha=self.alpha)
        return dirichlet.split_into(subsets, seed, samples)


def test_does_not_judge_the_keys_of_a_custom_split() -> None:
    experiment = replace(read_experiment(tables(aggregator=None)), problem=OwnSplit(alpha=0.1))

    assert not experiment_warnings(experiment)


def defended(rule: str, **devices: Any) -> dict[str, Any]:
    return tables(aggregator={"kind": rule}, attack=None, devices=devices)


@pytest.mark.parametrize(
    ("rule", "devices", "warns"),
    [
        ("bulyan", {"count": 7, "tolerate": 1}, True),
        ("bulyan", {"count": 8, "tolerate": 1}, False),
        ("bulyan", {"count": 7, "tolerate": 1, "missing": "fault"}, False),
        ("bulyan", {"count": 20, "tolerate": 1, "per_round": 7}, True),
        ("trimmed-mean", {"count": 7, "tolerate": 1}, False),
        ("trimmed-mean", {"count": 20, "tolerate": 2, "per_round": 6}, True),
        ("trimmed-mean", {"count": 20, "tolerate": 2, "per_round": 7}, False),
    ],
)
def test_warns_if_silent_attackers_can_stall_a_run_with_more_than_3f_devices(
    rule: str, devices: dict[str, Any], warns: bool
) -> None:
    warnings = experiment_warnings(read_experiment(defended(rule, **devices)))

    assert codes(warnings) == ["silence-skips-rounds"] * warns
