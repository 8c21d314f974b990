"""Rounds in which replies are weighted by sample counts."""

import re
from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises
from support.notices import codes
from support.rule_tables import RULES, WEIGHTED
from support.samples import (
    FLOAT64,
    accept,
    close_with,
    dense_payload,
    first_plan,
    fresh_rng,
    initial_state,
    script_problem,
    sparse_payload,
    with_dense_aggregator,
)
from support.simulated_rounds import simulate

from comlad.algorithms.compression import Attachments
from comlad.errors import ErrorCode
from comlad.experiment.toml_tables import as_control, read_experiment
from comlad.rounds.plan import ServerState
from comlad_server.coordinator import inputs
from comlad_server.monitoring.advice.before import experiment_warnings
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.round import RoundOutcome, plan_round
from comlad_server.training.session import Session

pytestmark = pytest.mark.central

SIZE = 40
SAMPLES = (50, 20, 15, 10, 5)
DIGITS = {"kind": "softmax-regression", "data": "digits", "weights": "samples"}
OWN = script_problem(dimension=SIZE)
WEIGHTS = script_problem("samples", SIZE)


def weighted(rule: Any = "trimmed-mean", devices: Any = None, **changes: Any) -> PreparedRun:
    """An experiment without a cap. A value of None in `devices` leaves that key unset."""
    keys = {"count": 5, "tolerate": 0.2, "cap": 1.0} | (devices or {})
    tables = {
        "rounds": 3,
        "devices": {key: value for key, value in keys.items() if value is not None},
        "problem": WEIGHTS,
        "compressor": FLOAT64,
        "aggregator": {"kind": rule} if isinstance(rule, str) else rule,
        "step": {"learning_rate": 1.0},
    }
    return prepare(read_experiment(tables | changes))


def close(
    prepared: PreparedRun,
    values: list[Any],
    samples: tuple[int, ...] = SAMPLES,
    rejected: int = 0,
) -> tuple[ServerState, RoundOutcome]:
    """Close a round in which each device sends minus its value, unless that is None."""
    sent = {
        i: dense_payload(np.full(SIZE, -1.0 * v)) for i, v in enumerate(values) if v is not None
    }
    state = initial_state(prepared)
    plan = plan_round(
        prepared.method, state, (*sent,) if prepared.experiment.devices.per_round else None
    )
    return close_with(prepared, plan, state, sent, rejected, samples=dict(enumerate(samples)))


@pytest.mark.long
@pytest.mark.parametrize("weights", ["equal", "samples"])
def test_identical_vectors_are_their_own_aggregate(weights: str) -> None:
    for rule in WEIGHTED if weights == "samples" else RULES + WEIGHTED:
        devices = {"count": 11, "cap": 1.0 if weights == "samples" else None}
        prepared = weighted(rule, devices, problem=WEIGHTS | {"weights": weights})

        state, _ = close(prepared, [0.96] * 11, (20,) * 7 + (80,) * 4)

        expected = 1.0 if rule["kind"] == "majority-vote" else 0.96  # a vote keeps only the sign
        assert state.model == pytest.approx(np.full(SIZE, expected), rel=1e-14), rule


@pytest.mark.parametrize(
    ("missing", "rejected", "mean"),
    [("slow", 0, (30 + 2 * 20) / 50), ("fault", 0, 110 / 70), ("slow", 1, 110 / 70)],
)
def test_only_a_faulty_device_lowers_f(missing: str, rejected: int, mean: float) -> None:
    prepared = weighted(devices={"missing": missing})

    state, _ = close(prepared, [1, 2, 3, None, 1e9], rejected=rejected)

    assert state.model[0] == pytest.approx(mean)


def test_skips_a_round_in_which_half_of_the_samples_may_be_byzantine() -> None:
    state, outcome = close(weighted(), [None, 1e9, 1, None, 1])

    assert not state.model.any()
    assert re.findall(r"\d+", str(outcome.skipped))[:2] == ["20", "40"]


def test_f_covers_the_largest_participant() -> None:
    prepared = weighted(devices={"tolerate": 1, "per_round": 3})

    state, _ = close(prepared, [None, 1e9, 2, 1, None], (40, 20, 15, 10, 5))

    assert state.model[0] == 2


@pytest.mark.parametrize("bound", [{"samples": SAMPLES}, {"cap": 0.3, "tolerate": 0.3}, {}])
def test_an_overstated_sample_count_wins_unless_it_is_capped(bound: dict[str, Any]) -> None:
    state, _ = close(weighted(devices=bound), [1, 1, 1, 1, 1e9], (*SAMPLES[:4], 10**6))

    assert state.model[0] == pytest.approx(1 if bound else 1e9)


def test_an_overstated_sample_count_is_capped_by_default() -> None:
    prepared = weighted(devices={"tolerate": 1, "cap": None})

    state, _ = close(prepared, [1, 1, 1, 1, 1e9], (*SAMPLES[:4], 10**6))

    assert state.model[0] == pytest.approx(1)


@pytest.mark.parametrize("fix", [{"samples": SAMPLES}, {"cap": 0.2}, {"tolerate": 1}])
def test_each_fix_for_a_fraction_of_unverified_counts_works(fix: dict[str, Any]) -> None:
    prepared = weighted(devices={"cap": None} | fix)

    state, _ = close(prepared, [1, 1, 1, 1, 1e9], (*SAMPLES[:4], 10**6))

    assert state.model[0] == pytest.approx(1)


def test_counts_that_the_server_measures_are_not_capped() -> None:
    problem = DIGITS | {"sizes": SAMPLES}
    prepared = weighted("mean", {"tolerate": 1, "cap": None}, problem=problem)

    weighting = prepared.experiment.weighting(prepared.samples)

    assert tuple(weighting.weights.values()) == SAMPLES


def test_the_latest_claim_counts_after_a_resume() -> None:
    prepared = weighted("mean", {"tolerate": 0, "cap": None})
    snapshot = None

    for samples, values in ((SAMPLES, [1] * 5), ((1, 1, 1, 1, 96), [0, 0, 0, 0, 100])):
        session = Session(prepared, snapshot)
        opened = session.open_round()
        for device, value in enumerate(values):
            update = np.full(SIZE, -1.0 * value).tobytes()
            accept(opened.replies, device, update, b"", Attachments(samples=samples[device]))
        session.progress.record(session.close_round(opened))
        snapshot = session.progress.snapshot()

    assert session.state.model[0] == pytest.approx(1 + 96)


def test_a_claim_does_not_replace_a_count_that_the_server_has_measured() -> None:
    problem = DIGITS | {"sizes": SAMPLES}
    coordinator = weighted("mean", problem=problem).coordinator()

    coordinator.handle(inputs.Claimed({4: 10**6}))

    assert tuple(coordinator.roster.samples.values()) == SAMPLES


@pytest.mark.parametrize("rule", ["mean", "trimmed-mean", "median"])
def test_sparse_vectors_give_the_aggregate_of_their_matrix(rule: str) -> None:
    prepared = weighted(rule, compressor={"kind": "random-sparsification", "keep": 4})
    as_matrix = with_dense_aggregator(prepared)
    rng = fresh_rng()

    for _ in range(3):
        kept = [np.sort(rng.permutation(6)[:4]) for _ in range(5)]
        values = rng.integers(-3, 4, (5, 4)).astype(np.float32)
        sent = {i: sparse_payload(SIZE, kept[i], values[i]) for i in range(5)}
        samples = dict(enumerate(rng.integers(1, 9, 5).tolist()))
        sparse, dense = (
            close_with(each, first_plan(each), initial_state(each), sent, samples=samples)[0].model
            for each in (prepared, as_matrix)
        )
        assert sparse == pytest.approx(dense)


@pytest.mark.parametrize("estimator", [{}, {"kind": "byz-vr-marina", "probability": 0.01}])
def test_the_mean_of_a_central_split_is_the_gradient_of_all_samples(estimator: Any) -> None:
    sites = weighted("mean", problem=DIGITS | {"sizes": SAMPLES}, estimator=estimator)
    pooled = weighted("mean", {"count": 1}, problem=DIGITS | {"sizes": [sum(SAMPLES)]})

    (*_, (together, _)) = simulate(sites)
    (*_, (alone, _)) = simulate(pooled)

    assert together.model == pytest.approx(alone.model, abs=1e-12)


def test_warns_that_a_tuned_attack_ignores_the_weights() -> None:
    experiment = weighted(devices={"byzantine": 1}, attack={"kind": "opt-ipm"}).experiment

    assert codes(experiment_warnings(experiment))[0] == "attack-ineffective"


@pytest.mark.parametrize(
    ("arguments", "code", "key"),
    [
        ({"rule": "bulyan"}, "conflict", "aggregator"),
        ({"devices": {"tolerate": 1.0}}, "invalid-value", "devices.tolerate"),
        ({"devices": {"tolerate": 1, "samples": SAMPLES}}, "invalid-value", "devices.tolerate"),
        ({"devices": {"samples": [5, 5]}}, "invalid-value", "devices.samples"),
        ({"devices": {"cap": 0.1}}, "invalid-value", "devices.cap"),
        ({"devices": {"per_round": 3}}, "conflict", "devices.tolerate"),
        ({"devices": {"cap": 0.3}, "problem": OWN}, "conflict", "devices.cap"),
        (
            {"devices": {"tolerate": 0.1, "cap": None}, "problem": OWN},
            "invalid-value",
            "devices.tolerate",
        ),
        ({"devices": {"cap": None}}, "conflict", "devices.tolerate"),
    ],
)
def test_refuses_invalid_settings(arguments: dict[str, Any], code: ErrorCode, key: str) -> None:
    with raises(code, key):
        weighted(**arguments)


def test_a_fractional_tolerance_stays_if_the_attack_is_switched_off() -> None:
    before, after = ({"devices": {"count": 8, "tolerate": 0.18, "byzantine": n}} for n in (1, 0))

    assert as_control(before, after)["devices"]["tolerate"] == 0.18
