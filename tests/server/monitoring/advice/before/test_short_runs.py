"""The warning about runs that end before a sparsifier has sent every parameter."""

import re
from typing import Any

import numpy as np
import pytest
from support.notices import codes, only_notice
from support.overrides import with_assignments
from support.simulated_rounds import simulate

from comlad.experiment.toml_tables import read_experiment
from comlad_server.monitoring.advice.before import before_run
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun

CODE = "parameters-never-updated"
# A cycle takes 14 rounds. Values are not quantized, so that no aggregate is zero by chance.
ROUND_ROBIN = (
    "preset=robust-fine-tuning preset.bits=32 preset.bits_per_parameter=2.35 devices.tolerate=1"
)
RANDOM = "step.learning_rate=0.1 compressor.kind=random-sparsification compressor.keep=0.1"


def tables(settings: str, rounds: int) -> dict[str, Any]:
    base = {
        "rounds": rounds,
        "devices": {"count": 4},
        "problem": {"kind": "quadratic", "dimension": 2000},
        "local": {"optimizer": {"kind": "sgd", "learning_rate": 0.1}},
    }
    return with_assignments(base, settings.split())


def prepared(settings: str, rounds: int) -> PreparedRun:
    return prepare(read_experiment(tables(settings, rounds)))


def stated_share(run: PreparedRun) -> float:
    (percent,) = re.findall(r"(\d+)% of the parameters", only_notice(before_run(run), CODE).text)
    return int(percent) / 100


def unchanged_share(run: PreparedRun) -> float:
    *_, (state, _) = simulate(run)
    return float(np.mean(state.model == run.initial_model()))


@pytest.mark.parametrize(
    ("settings", "cycle"),
    [(f"{ROUND_ROBIN} devices.overlap=true", 14), ("preset=streaming-diloco", 4)],
)
def test_states_the_exact_share_until_round_robin_completes_its_cycle(
    settings: str, cycle: int
) -> None:
    short = prepared(settings, cycle - 1)
    long_enough = prepared(settings, cycle)

    assert stated_share(short) == pytest.approx(unchanged_share(short), abs=0.006)
    assert not before_run(long_enough)
    assert unchanged_share(long_enough) == 0


@pytest.mark.parametrize(("index", "share"), [("common", 0.8), ("seeded", 0.2)])
def test_bounds_the_share_that_random_masks_miss(index: str, share: float) -> None:
    # Each mask has 10% of the parameters. A round has one common mask, or four different ones.
    run = prepared(f"{RANDOM} compressor.index={index}", rounds=2)

    assert stated_share(run) == share
    assert unchanged_share(run) >= share


@pytest.mark.parametrize(
    "estimator", ["estimator.kind=byz-vr-marina", "estimator.kind=ef21 estimator.start=warm"]
)
def test_does_not_warn_if_the_first_update_is_dense(estimator: str) -> None:
    run = prepared(f"{RANDOM} local={{}} compressor.keep=0.6 {estimator}", rounds=1)

    assert CODE not in codes(before_run(run))
    assert unchanged_share(run) == 0


def test_does_not_warn_if_the_run_only_evaluates() -> None:
    assert CODE not in codes(before_run(prepared(ROUND_ROBIN, rounds=0)))
