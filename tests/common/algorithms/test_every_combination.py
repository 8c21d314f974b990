"""The loss stays finite for every pair of an aggregator and an attack."""

from dataclasses import replace
from itertools import product
from pathlib import Path

import numpy as np
import pytest
from support.attack_samples import DEFAULT_ATTACKS
from support.simulated_rounds import simulate

from comlad.experiment import read_experiment
from comlad_lab.study import read_study
from comlad_server.setup import PreparedRun, prepare

STUDY_FILE = Path(__file__).parents[3] / "lab/studies/robustness/robustness.toml"
ROBUSTNESS = read_study(STUDY_FILE, ["rounds=2", "coding.load=3"])
SPARSE = {"compressor": {"kind": "random-sparsification", "keep": 0.3}}
STUDY = replace(
    ROBUSTNESS,
    tables=(),
    axes={
        "compressor": {"whole": {}, "sparse": SPARSE},
        "rule": {name: x for name, x in ROBUSTNESS.axes["rule"].items() if "coding" not in x},
        "attack": {kind: {"attack": {"kind": kind}} for kind in DEFAULT_ATTACKS},
    },
)
VARIANTS = {tuple(variant.labels.values()): variant for variant in STUDY.variants()}


@pytest.fixture(scope="module")
def digits() -> PreparedRun:
    return prepare(read_experiment(next(STUDY.variants()).tables))


# Each share has a sixth of the combinations, and includes every aggregator and every attack.
@pytest.mark.long
@pytest.mark.parametrize(
    "share", [0, *(pytest.param(i, marks=pytest.mark.long) for i in range(1, 6))]
)
@pytest.mark.parametrize("rule", STUDY.axes["rule"])
def test_stays_finite_against_every_attack(digits: PreparedRun, rule: str, share: int) -> None:
    cases = [*product(STUDY.axes["compressor"], STUDY.axes["attack"])]
    first = ([*STUDY.axes["rule"]].index(rule) + share) % 6
    for compressor, attack in cases[first::6]:
        variant = VARIANTS[compressor, rule, attack]
        experiment = read_experiment(variant.tables)
        if rule == "bulyan" and attack in ("crash", "selective-omission"):
            # The nine honest replies are too few for f = 2.
            experiment = replace(experiment, devices=replace(experiment.devices, missing="fault"))
        experiment = replace(experiment, evaluation=digits.experiment.evaluation)  # with defaults

        for state, _ in simulate(replace(digits, experiment=experiment)):
            assert np.isfinite(digits.objective.loss(state.model)), str(variant)
