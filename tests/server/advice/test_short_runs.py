"""The warnings about runs that end before a sparsifier has sent every parameter."""

import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.notices import codes, only_notice
from support.overrides import with_assignments
from support.simulated_rounds import simulate

import comlad
from comlad.experiment import read_experiment
from comlad_server.advice import before_run
from comlad_server.setup import PreparedRun, prepare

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


def share_and_rounds(run: PreparedRun, code: str = CODE) -> tuple[float, int]:
    """The two numbers that the warning states."""
    text = only_notice(before_run(run), code).text
    (percent,) = re.findall(r"([\d.]+)% of the parameters", text)
    (rounds,) = re.findall(r"(\d+) rounds, so", text)
    return float(percent) / 100, int(rounds)


def unchanged_share(run: PreparedRun) -> float:
    *_, (state, _) = simulate(run)
    return float(np.mean(state.model == run.initial_model()))


@pytest.mark.parametrize(
    ("settings", "rounds"),
    [
        (f"{ROUND_ROBIN} devices.overlap=true", 13),
        ("preset=streaming-diloco", 3),
    ],
)
def test_states_the_exact_share_and_cycle_of_round_robin(settings: str, rounds: int) -> None:
    run = prepared(settings, rounds)
    share, needed_rounds = share_and_rounds(run)
    long_enough = prepared(settings, needed_rounds)

    assert share == pytest.approx(unchanged_share(run), abs=0.006)
    assert CODE in codes(before_run(prepared(settings, needed_rounds - 1)))
    assert not before_run(long_enough)
    assert unchanged_share(long_enough) == 0


@pytest.mark.parametrize("index", ["common", "seeded"])
def test_estimates_the_share_that_random_masks_miss(index: str) -> None:
    settings = f"{RANDOM} compressor.index={index}"
    run = prepared(settings, rounds=3)
    share, needed_rounds = share_and_rounds(run)
    long_enough = prepared(settings, needed_rounds)

    assert share == pytest.approx(unchanged_share(run), abs=0.03)
    assert not before_run(long_enough)
    assert unchanged_share(long_enough) < 0.02


def test_bounds_the_share_that_top_k_misses() -> None:
    run = prepared("preset=sparseloco", rounds=5)
    share, needed_rounds = share_and_rounds(run)

    assert 0.5 < share <= unchanged_share(run)
    assert not before_run(prepared("preset=sparseloco", needed_rounds))


def test_bounds_the_share_that_a_sparse_downlink_misses() -> None:
    settings = "preset=fedavg downlink.bits=4 downlink.keep=0.05"
    run = prepared(settings, rounds=5)

    assert share_and_rounds(run, "parameters-never-downloaded") == (0.75, 20)
    assert not before_run(prepared(settings, rounds=20))


@pytest.mark.parametrize(
    "estimator", ["estimator.kind=byz-vr-marina", "estimator.kind=ef21 estimator.start=warm"]
)
def test_does_not_warn_if_the_first_update_is_dense(estimator: str) -> None:
    run = prepared(f"{RANDOM} local={{}} compressor.keep=0.6 {estimator}", rounds=1)

    assert CODE not in codes(before_run(run))
    assert unchanged_share(run) == 0


def test_does_not_warn_if_the_run_only_evaluates() -> None:
    assert CODE not in codes(before_run(prepared(ROUND_ROBIN, rounds=0)))


def test_the_summary_warns_until_a_resumed_run_completes_the_cycle(tmp_path: Path) -> None:
    short = comlad.run(tables(ROUND_ROBIN, rounds=10), out=tmp_path)
    extended = comlad.run(tables(ROUND_ROBIN, rounds=14), out=tmp_path, resume=True)

    assert only_notice(short.summary, CODE) == only_notice(short.notices, CODE)
    assert CODE not in codes(extended.notices)
    assert np.all(extended.model != prepared(ROUND_ROBIN, rounds=14).initial_model())


def test_the_summary_warns_if_an_early_stop_cuts_the_cycle_short() -> None:
    # The loss falls, so a run that maximizes it stops at once.
    settings = f"{ROUND_ROBIN} evaluation.maximize=loss evaluation.patience=2 evaluation.every=1"

    finished = comlad.run(tables(settings, rounds=100))

    assert f"in {finished.summary['rounds']} rounds" in only_notice(finished.summary, CODE).text
