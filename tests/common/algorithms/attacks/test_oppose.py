"""The attack that votes against the true gradient."""

from typing import Any

import numpy as np
import pytest
from support.attack_samples import TRIMMED_MEAN, attack_of, view_of
from support.samples import fresh_rng, small
from support.simulated_rounds import simulate

from comlad.algorithms.aggregation import aggregate

pytestmark = pytest.mark.central

OPPOSE: Any = attack_of({"kind": "oppose", "aggregator": TRIMMED_MEAN, "f": 2})
ROWS = fresh_rng().normal(size=(7, 5))

TWO_BITS = [{"kind": "round-robin", "keep": 0.25}, {"kind": "chunk-quantization", "bits": 2}]
LOCAL_STEPS = {"steps": 3, "optimizer": {"kind": "sgd", "learning_rate": 0.2}}
METHODS: dict[str, dict[str, Any]] = {
    "dense": {"compressor": None},
    "two bits": {"compressor": TWO_BITS},
    "local steps": {"compressor": None, "local": {"steps": 3}},
    "robust-fine-tuning": dict.fromkeys(["estimator", "compressor", "step"])
    | {"preset": "robust-fine-tuning", "local": LOCAL_STEPS},
}


def test_shifts_every_coordinate_against_the_gradient_of_all_subsets() -> None:
    view = view_of(ROWS, byzantine=(0, 1))

    shift = OPPOSE(view) - view.honest_vectors.mean

    np.testing.assert_array_equal(np.sign(shift), -np.sign(ROWS.mean(axis=0)))


def test_stays_close_enough_for_krum_to_select_it() -> None:
    rows = fresh_rng().normal(size=(11, 50))
    view = view_of(rows, byzantine=(0, 1, 2))
    attack: Any = attack_of({"kind": "oppose", "aggregator": {"kind": "krum"}, "f": 3})

    vector = attack(view)

    sent = np.vstack([rows[3:], vector, vector, vector])
    np.testing.assert_array_equal(aggregate(sent, "krum", f=3), vector)


def loss_decrease(attack: dict[str, Any], changes: dict[str, Any]) -> float:
    tables = {
        "rounds": 4,
        "devices": {"count": 10, "byzantine": 3},
        "problem": {"kind": "softmax-regression", "data": "digits", "split": "label"},
        "coding": {"load": 3},
        "aggregator": {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]},
        "step": {"learning_rate": 0.5},
        "attack": attack,
    }
    prepared = small(**tables | changes)
    *_, (state, _) = simulate(prepared)
    return float(np.log(10) - prepared.objective.loss(state.model))


@pytest.mark.long
@pytest.mark.parametrize("method", METHODS)
def test_reaches_the_aggregate(method: str) -> None:
    harmless = loss_decrease({"kind": "ipm", "epsilon": -1.0}, METHODS[method])  # the honest mean

    opposed = loss_decrease({"kind": "oppose"}, METHODS[method])

    assert harmless > 0
    assert opposed < 0.6 * harmless


@pytest.mark.parametrize("kind", ["oppose", "class-swap"])
def test_reads_only_a_sample_of_a_large_dataset(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    problem = {"kind": "softmax-regression", "data": "digits", "split": "label"}
    prepared = small(problem=problem, attack={"kind": kind}, sampling={"batch_size": 4}, rounds=1)

    def refuse(*_: object) -> None:
        raise AssertionError("the attack has passed over all data")

    monkeypatch.setattr(type(prepared.objective), "gradients", refuse)

    assert len(list(simulate(prepared))) == 1
