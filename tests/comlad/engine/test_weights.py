"""Rounds whose vectors are weighted by numbers of samples."""

import re
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from rule_samples import RULES, WEIGHTED
from samples import close_with, dense_payload, first_plan, fresh_rng, sparse_payload

from comlad.engine import Outcome, ServerState, initial_state, plan_round
from comlad.errors import ConfigError
from comlad.experiment import (
    Prepared,
    experiment_warnings,
    prepare,
    read_experiment,
    with_kept_tolerance,
)
from comlad.session import Snapshot, simulate

SIZE = 40
SAMPLES = (50, 20, 15, 10, 5)
OWN = {"kind": "softmax-regression", "data": "devices", "shape": [19], "classes": 2}
WEIGHTS = OWN | {"standardize": False, "weights": "samples"}


def weighted(rule: Any = "trimmed-mean", devices: Any = None, **changes: Any) -> Prepared:
    tables = {
        "rounds": 3,
        "devices": {"count": 5, "tolerate": 0.2} | (devices or {}),
        "problem": WEIGHTS,
        "aggregator": {"kind": rule} if isinstance(rule, str) else rule,
        "step": {"learning_rate": 1.0},
    }
    return prepare(read_experiment(tables | changes))


def close(
    prepared: Prepared,
    values: list[Any],
    samples: tuple[int, ...] = SAMPLES,
    state: ServerState | None = None,
    rejected: int = 0,
) -> tuple[ServerState, Outcome]:
    """Close a round in which each device sends minus its value, unless that is None."""
    sent = {
        i: dense_payload(np.full(SIZE, -1.0 * v)) for i, v in enumerate(values) if v is not None
    }
    state = state or initial_state(prepared)
    plan = plan_round(prepared, state, (*sent,) if prepared.experiment.devices.per_round else None)
    return close_with(prepared, plan, state, sent, rejected, samples=dict(enumerate(samples)))


@pytest.mark.parametrize("weights", ["equal", "samples"])
def test_if_all_agree_that_is_the_result(weights: str) -> None:
    for rule in WEIGHTED if weights == "samples" else RULES + WEIGHTED:
        prepared = weighted(rule, {"count": 11}, problem=WEIGHTS | {"weights": weights})

        state, _ = close(prepared, [0.96] * 11, (20,) * 7 + (80,) * 4)

        assert state.model == pytest.approx(np.full(SIZE, 0.96), rel=1e-14), rule


@pytest.mark.parametrize(
    ("missing", "rejected", "mean"),
    [("late", 0, (30 + 2 * 20) / 50), ("fault", 0, 110 / 70), ("late", 1, 110 / 70)],
)
def test_only_a_faulty_device_lowers_f(missing: str, rejected: int, mean: float) -> None:
    prepared = weighted(devices={"missing": missing})

    state, _ = close(prepared, [1, 2, 3, None, 1e9], rejected=rejected)

    assert state.model[0] == pytest.approx(mean)


def test_skips_a_round_in_which_half_of_the_samples_may_be_byzantine() -> None:
    state, outcome = close(weighted(), [None, 1e9, 1, None, 1])

    assert not state.model.any()
    assert str(outcome.skipped).startswith("20 of the 40 samples of these vectors may be Byzantine")


def test_with_drawn_devices_f_is_the_largest_of_them() -> None:
    prepared = weighted(devices={"tolerate": 1, "per_round": 3})

    state, _ = close(prepared, [None, 1e9, 2, 1, None], (40, 20, 15, 10, 5))

    assert state.model[0] == 2


@pytest.mark.parametrize("bound", [{"samples": SAMPLES}, {"cap": 0.3, "tolerate": 0.3}, {}])
def test_an_overstated_number_wins_unless_it_is_bounded(bound: dict[str, Any]) -> None:
    state, _ = close(weighted(devices=bound), [1, 1, 1, 1, 1e9], (*SAMPLES[:4], 10**6))

    assert state.model[0] == pytest.approx(1 if bound else 1e9)


def test_the_first_number_stays_also_in_a_resumed_run() -> None:
    prepared = weighted()
    state = Snapshot.of(close(prepared, [1] * 5)[0], {}, {}).server_state(prepared)

    state, _ = close(prepared, [1, 1, 1, 1, 1e9], (*SAMPLES[:4], 10**6), state)

    assert state.model[0] == pytest.approx(2)


@pytest.mark.parametrize("rule", ["mean", "trimmed-mean", "median"])
def test_sparse_vectors_give_the_aggregate_of_their_matrix(rule: str) -> None:
    prepared = weighted(rule, compressor={"kind": "random-sparsification", "keep": 4})
    as_matrix, rng = replace(prepared), fresh_rng()
    vars(as_matrix).update(sparse_rule=None)
    assert prepared.sparse_rule is not None

    for _ in range(20):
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
    problem = {"kind": "softmax-regression", "data": "iris", "weights": "samples"}
    sites = weighted("mean", problem=problem | {"sizes": SAMPLES}, estimator=estimator)
    pooled = weighted("mean", {"count": 1}, problem=problem | {"sizes": [sum(SAMPLES)]})

    (*_, (together, _)), (*_, (alone, _)) = simulate(sites), simulate(pooled)

    assert together.model == pytest.approx(alone.model, abs=1e-12)


def test_warns_of_an_attack_that_is_tuned_to_the_rule_without_weights() -> None:
    experiment = weighted(devices={"byzantine": 1}, attack={"kind": "opt-ipm"}).experiment

    assert "against the rule without weights" in experiment_warnings(experiment)[0]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"rule": "bulyan"}, "[aggregator] Bulyan() cannot weight by samples"),
        ({"devices": {"tolerate": 1.0}}, "tolerate = 1.0: must be a whole number from 0 up, or a"),
        ({"devices": {"tolerate": 1, "samples": SAMPLES}}, "tolerate = 1: device 0 has 50 %"),
        ({"devices": {"samples": [5, 5]}}, "samples = [5, 5]: must have for each of 5 devices"),
        ({"devices": {"cap": 0.1}}, "cap = 0.1: must be a share from 1/5 to 1"),
        ({"devices": {"per_round": 3}}, "tolerate = 0.2: must be a whole number with per_round"),
        ({"devices": {"cap": 0.3}, "problem": OWN}, "cap = 0.3: must be left out unless"),
        ({"devices": {"tolerate": 0.1}, "problem": OWN}, "0.1: is less than one of 5 devices"),
    ],
)
def test_refuses(arguments: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(message)):
        weighted(**arguments)


def test_a_share_stays_if_the_attack_is_switched_off() -> None:
    before, after = ({"devices": {"count": 8, "tolerate": 0.18, "byzantine": n}} for n in (1, 0))

    assert with_kept_tolerance(before, after) == after
