"""The accuracy and cost of audits, on seeds not used for tuning."""

from typing import Any

import numpy as np
import pytest
from support.attack_samples import DEFAULT_ATTACKS

import comlad

pytestmark = pytest.mark.long

SILENT_ATTACKS = ("crash", "selective-omission")
SETTING: dict[str, Any] = {
    "rounds": 100,
    "devices": {"count": 10, "byzantine": [0, 1, 2, 3]},
    "problem": {"kind": "softmax-regression", "data": "digits"},
    "coding": {"tasks": "redrawn"},
    "compressor": {"kind": "random-sparsification", "keep": 0.3},
    "aggregator": {"kind": "mean", "before": [{"kind": "arc"}]},
    "step": {"learning_rate": 0.5},
    "evaluation": {"every": 1000},
    "audit": {},
}
LOAD_3 = 100 * 10 * 3  # subset gradients, even without audits
ADAPTIVE: dict[str, dict[str, Any]] = {
    "model negation": {"kind": "model-negation"},
    "selective silence": {"kind": "selective-omission"},
    "silence on all classes but one": {"kind": "selective-omission", "classes": [*range(1, 10)]},
    "silence": {"kind": "crash"},
    "sleeper": {"kind": "class-swap", "schedule": {"first": 80}},
    "last rounds": {"kind": "class-swap", "schedule": {"first": 97}},
    "all but the last round": {"kind": "model-negation", "schedule": {"rounds": [97, 98]}},
    "first rounds": {"kind": "model-negation", "schedule": {"last": 5}},
    "burst": {"kind": "model-negation", "schedule": {"first": 40, "last": 45}},
    "intermittent": {"kind": "model-negation", "schedule": {"probability": 0.1}},
}
OTHER_ATTACKS = [kind for kind in DEFAULT_ATTACKS if {"kind": kind} not in ADAPTIVE.values()]


@pytest.mark.parametrize("attack", [*ADAPTIVE, *OTHER_ATTACKS])
def test_keeps_the_accuracy_for_a_fraction_of_the_cost_of_load_3(attack: str) -> None:
    tables = SETTING | {"attack": ADAPTIVE.get(attack, {"kind": attack})}
    if tables["attack"]["kind"] in SILENT_ATTACKS:
        # Six replies are too few for f = 4, so by default the run would pause.
        tables["devices"] = tables["devices"] | {"missing": "fault"}
    # An adaptive attack depends most on the draws of the audits, so it gets a second seed.
    seeds = (2000, 2001) if attack in ADAPTIVE else (0,)

    runs = [comlad.run(tables | {"seed": seed}, progress=False).summary for seed in seeds]

    accuracies = [run["accuracy"] for run in runs]
    assert np.mean(accuracies) >= 0.86
    assert min(accuracies) >= 0.80
    assert np.mean([sum(run["audit"]["subset_gradients"].values()) for run in runs]) <= 0.6 * LOAD_3


@pytest.mark.parametrize("kind", ["backdoor", "model-replacement", "opt-backdoor"])
def test_removes_the_backdoor_of_caught_attackers(kind: str) -> None:
    tables = SETTING | {"attack": {"kind": kind}, "compressor": {"kind": "identity"}}
    unaudited = {key: table for key, table in tables.items() if key != "audit"}

    audited, plain = (comlad.run(each, progress=False).summary for each in (tables, unaudited))

    assert {each["device"] for each in audited["audit"]["caught"]} == {0, 1, 2, 3}
    assert audited["metrics"]["attack_success_rate"] <= 0.05
    assert plain["metrics"]["attack_success_rate"] > 0.5


def test_does_not_change_the_model_without_an_attack() -> None:
    tables = SETTING | {"attack": {"kind": "sign-flip", "schedule": {"probability": 0.0}}}
    unaudited = {key: table for key, table in tables.items() if key != "audit"}

    one, other = (comlad.run(each, progress=False).summary for each in (tables, unaudited))

    assert one["model_sha256"] == other["model_sha256"]
    assert one["accuracy"] > 0.89
