"""Searching attacks predict the rows that the aggregator really receives."""

from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises
from support.samples import small, with_estimator
from support.simulated_rounds import simulate
from support.spies import SharedDict, SharedList

from comlad.algorithms.aggregation import Aggregation, Context
from comlad.algorithms.attacks import AttackCapabilities, View
from comlad.algorithms.attacks._optimal import aggregator_effect
from comlad.algorithms.estimators import ESTIMATORS
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun

ATTACKERS = [1, 4]
HONEST = [0, 2, 3, 5, 6]
DEVICES = {"count": 7, "byzantine": ATTACKERS}
TOP_K = {"kind": "top-k", "keep": 3}
TWO_BITS = [{"kind": "round-robin", "keep": 4}, {"kind": "chunk-quantization", "bits": 2}]
LOCAL_STEPS = {"steps": 3, "optimizer": {"kind": "sgd", "learning_rate": 0.01}}
PRESET = dict.fromkeys(["estimator", "compressor", "step"]) | {"local": LOCAL_STEPS}


def sparse(**options: Any) -> dict[str, Any]:
    return {"kind": "random-sparsification", "keep": 4, **options}


METHODS: dict[str, dict[str, Any]] = {
    "seeded masks, messages": {"compressor": sparse(index="seeded"), "replaces": "message"},
    "momentum": {"estimator": {"kind": "momentum", "biased": True}, "compressor": TWO_BITS},
    "ef14": {"estimator": {"kind": "ef14"}, "compressor": TWO_BITS},
    "ef21, own masks": {"estimator": {"kind": "ef21"}, "compressor": sparse(scaled=False)},
    "warm byz-dm21": {"estimator": {"kind": "byz-dm21", "start": "warm"}, "compressor": TOP_K},
    "rosdhb": with_estimator("rosdhb"),
    "diana": {"estimator": {"kind": "diana"}, "compressor": sparse()},
    "byz-dasha-page": {"estimator": {"kind": "byz-dasha-page"}, "compressor": sparse()},
    "robust-fine-tuning": PRESET
    | {
        "preset": {"kind": "robust-fine-tuning", "bits_per_parameter": 1.0},
        "replaces": "message",
    },
}


@dataclass(frozen=True)
class RecordingMedian:
    rows: list[Any] = field(default_factory=SharedList)

    def shortfall(self, n: int, f: int) -> None:
        return None

    def __call__(self, vectors: Any, context: Context) -> Any:
        self.rows.append(np.array(vectors))
        return np.median(vectors, axis=0)


@dataclass(frozen=True)
class Predicting:
    """Sends −3 M, and records the rows that it expects the aggregator to receive."""

    rows: dict[int, Any] = field(default_factory=SharedDict)  # by round
    effects: dict[int, Any] = field(
        default_factory=SharedDict
    )  # on the median, as a search sees them

    capabilities = AttackCapabilities(uses_honest_vectors=True, uses_uplink=True)

    def __call__(self, view: View) -> Any:
        vector = -3 * view.honest_vectors.mean
        uplink = view.uplink
        rows = np.zeros((7, uplink.honest.shape[1]))
        rows[HONEST] = uplink.honest
        rows[ATTACKERS] = uplink.deliver(vector, copies=2)
        self.rows[view.round] = rows

        effect = aggregator_effect(view, Aggregation.of("median"), f=2, tolerate=None)
        self.effects[view.round] = effect(vector)[uplink.columns]
        return vector


@dataclass(frozen=True)
class Undeclared(Predicting):
    capabilities = AttackCapabilities(uses_uplink=False)


def attacked(attack: Predicting, rule: RecordingMedian, **changes: Any) -> PreparedRun:
    table = {"kind": "zero", "replaces": changes.pop("replaces", "update")}
    prepared = small(rounds=3, devices=DEVICES, attack=table, **changes)
    return prepare(replace(prepared.experiment, attack=attack, aggregator=Aggregation(rule)))


@pytest.mark.parametrize("method", METHODS)
def test_predicts_the_rows_of_the_aggregator(method: str) -> None:
    attack = Predicting()
    rule = RecordingMedian()

    list(simulate(attacked(attack, rule, **METHODS[method])))

    assert len(rule.rows) == 3
    for round, rows in enumerate(rule.rows):
        np.testing.assert_array_equal(attack.rows[round], rows)
        effect = np.median(rows, axis=0) - rows[HONEST].mean(axis=0)
        assert attack.effects[round] == pytest.approx(effect)


def test_predicts_the_rows_of_byz_vr_marina_up_to_a_common_shift() -> None:
    attack = Predicting()
    rule = RecordingMedian()
    estimator = {"kind": "byz-vr-marina", "probability": 0.3}

    list(simulate(attacked(attack, rule, estimator=estimator, compressor=sparse())))

    for round, rows in enumerate(rule.rows):
        predicted = attack.rows[round]
        assert predicted - predicted[0] == pytest.approx(rows - rows[0])


def test_has_a_case_for_every_estimator_with_its_own_uplink() -> None:
    covered = {(method.get("estimator") or {}).get("kind") for method in METHODS.values()}

    # These differ from a covered estimator only in the vector that a device computes.
    others = {"plain", "ef21-sgdm", "byz-vr-dm21"}
    assert ESTIMATORS.builtin.keys() - covered == others | {"byz-vr-marina"}


def test_tells_an_attack_to_declare_that_it_reads_the_uplink() -> None:
    prepared = attacked(Undeclared(), RecordingMedian(), compressor=sparse())

    with raises("missing", key="attack") as error:
        list(simulate(prepared))

    assert "uses_uplink=True" in str(error.value)
