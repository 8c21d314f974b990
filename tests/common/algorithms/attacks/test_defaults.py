"""Parameters of attacks whose default is in the experiment."""

import tomllib
from typing import Any

import pytest
import tomli_w
from support.expected_errors import raises
from support.samples import small, tables

from comlad.algorithms.aggregation import Aggregation, Mean, NearestNeighborMixing, TrimmedMean
from comlad.algorithms.attacks import ATTACKS
from comlad.algorithms.attacks._hiding import ALittleIsEnough
from comlad.algorithms.attacks._optimal import (
    OptimalALittleIsEnough,
    OptimalInnerProductManipulation,
)
from comlad.algorithms.attacks._reversed import NormHiding
from comlad.experiment.toml_tables import read_experiment, write_experiment

RULE = Aggregation(TrimmedMean(1), (NearestNeighborMixing(),))


def attack_in(attack: dict[str, Any], **devices: Any) -> object:
    changes: dict[str, Any] = {
        "devices": {"count": 9, "byzantine": 2} | devices,
        "aggregator": RULE.to_table(),
        "attack": attack,
    }
    return read_experiment(tables(**changes)).attack


def test_f_is_the_number_of_byzantine_devices() -> None:
    assert attack_in({"kind": "alie"}) == ALittleIsEnough(f=2)
    assert attack_in({"kind": "alie"}, byzantine=[0, 3, 5]) == ALittleIsEnough(f=3)
    assert attack_in({"kind": "norm-hiding"}) == NormHiding(f=2)


def test_aggregator_and_tolerate_are_those_of_the_experiment() -> None:
    assert attack_in({"kind": "opt-alie"}) == OptimalALittleIsEnough(RULE, 2, 2)
    assert attack_in({"kind": "opt-ipm"}, tolerate=3) == OptimalInnerProductManipulation(RULE, 2, 3)


def test_given_parameters_stay() -> None:
    given = {"kind": "opt-alie", "aggregator": {"kind": "mean"}, "f": 1, "tolerate": 0}

    assert attack_in(given) == OptimalALittleIsEnough(Aggregation(Mean()), 1, 0)


@pytest.mark.parametrize("kind", ["alie", "norm-hiding", "opt-alie", "opt-ipm", "sign-flip"])
def test_the_defaults_are_written_with_the_experiment(kind: str) -> None:
    experiment = small(attack={"kind": kind}, aggregator=RULE.to_table()).experiment

    text = tomli_w.dumps(write_experiment(experiment))

    assert read_experiment(tomllib.loads(text)) == experiment


@pytest.mark.parametrize(
    ("table", "key"),
    [({"kind": "opt-alie"}, "aggregator"), ({"kind": "opt-ipm", "aggregator": {}}, "f")],
)
def test_without_an_experiment_they_must_be_given(table: dict[str, Any], key: str) -> None:
    with raises("missing", key):
        ATTACKS.read(table)


@pytest.mark.parametrize(
    ("keys", "code", "key"),
    [
        ({"aggregator": {"kind": "meen"}}, "unknown-name", "aggregator.kind"),
        (
            {"aggregator": {"before": [{"kind": "nnm", "x": 1}]}},
            "unknown-name",
            "aggregator.before.x",
        ),
        ({"aggregator": "mean"}, "wrong-type", "aggregator"),
        ({"f": 1.5}, "wrong-type", "f"),
    ],
)
def test_errors_name_the_key(keys: dict[str, Any], code: Any, key: str) -> None:
    with raises(code, f"attack.{key}"):
        read_experiment(tables(attack={"kind": "opt-alie", **keys}))
