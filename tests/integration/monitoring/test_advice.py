"""The verdict notices each kind of bad model, and the troubleshooting guide's fix helps."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.notices import codes, only_notice

import comlad
from comlad.errors import RoundError

pytestmark = pytest.mark.integration

Tables = dict[str, Any]

DIGITS: Tables = {
    "rounds": 24,
    "devices": {"count": 10},
    "problem": {"kind": "softmax-regression", "data": "digits", "split": "iid"},
    "step": {"learning_rate": 1.0},
    "evaluation": {"every": 8},
}
ATTACKED = {"devices": {"byzantine": 3}, "attack": {"kind": "sign-flip"}}
NON_IID = {"problem": {"split": "label"}}
MEAN = {"aggregator": {"kind": "mean"}}
LONG_TORCH = [pytest.mark.torch, pytest.mark.long]
RIDGE = {
    "problem": {"kind": "ridge-regression", "data": "diabetes"},
    "compressor": {"dtype": "float64"},  # so that an attack can make the loss overflow
}
LONGER: Tables = {"rounds": 60, "step": {"learning_rate": 0.5}, "evaluation": {"every": 20}}
MLP = LONGER | {"problem": {"kind": "torch", "model": "mlp", "device": "cpu"}}


def merged(*parts: Tables) -> Tables:
    tables: Tables = {}
    for part in parts:
        for name, value in part.items():
            tables[name] = tables.get(name, {}) | value if isinstance(value, dict) else value
    return tables


def rate(value: float) -> Tables:
    return {"step": {"learning_rate": value}}


def run(*parts: Tables, **options: Any) -> Tables:
    """The summary of the digits experiment with these changes, even if its verdict is bad."""
    try:
        return comlad.run(merged(DIGITS, *parts), progress=False, **options).summary
    except RoundError as error:
        summary: Tables = error.result.summary
        return summary


def score(summary: Tables) -> float:
    metrics = summary["metrics"]
    return float(metrics.get("balanced_accuracy", metrics.get("r2")))


def is_good(summary: Tables) -> bool:
    verdict = summary["verdict"]
    return verdict["kind"] == "trained" and "but" not in verdict["reason"]


def test_gradient_coding_recovers_the_classes_of_non_iid_subsets() -> None:
    bad = run(ATTACKED, NON_IID)
    fixed = run(ATTACKED, NON_IID, {"coding": {"load": 3}})

    assert codes(bad) == ["classes-missed"]
    assert "misses classes" in bad["verdict"]["reason"]
    assert is_good(fixed)
    assert score(fixed) > max(0.85, score(bad) + 0.05)


@pytest.mark.parametrize(
    ("changes", "kind"),
    [
        ({"rounds": 20}, "not-improved"),
        ({"attack": {"factor": -1000.0, "schedule": {"first": 23}}}, "worse"),
        (RIDGE | {"attack": {"factor": -1e15}} | rate(0.1), "diverged"),
        # The honest updates overflow before an evaluation notices it.
        pytest.param(MLP | {"attack": {"factor": -1e30}}, "diverged", marks=LONG_TORCH),
    ],
)
def test_the_default_defense_stops_an_attack_on_the_mean(changes: Tables, kind: str) -> None:
    assert run(ATTACKED, MEAN, changes)["verdict"]["kind"] == kind
    assert is_good(run(ATTACKED, changes))


@pytest.mark.parametrize(
    ("changes", "too_large", "good", "kind"),
    [
        (RIDGE, 1, 0.1, "worse"),
        (RIDGE, 1e9, 0.1, "diverged"),
        (merged(RIDGE, NON_IID, {"devices": {"tolerate": 1}}), 3, 0.1, "worse"),
        # The network dies, and no evaluation sees its loss rise.
        pytest.param(MLP | {"evaluation": {"every": 60}}, 5, 0.5, "not-improved", marks=LONG_TORCH),
    ],
)
def test_a_smaller_learning_rate_helps_if_the_steps_are_too_large(
    changes: Tables, too_large: float, good: float, kind: str
) -> None:
    verdict = run(changes, rate(too_large))["verdict"]

    assert verdict["kind"] == kind
    assert ("lower the learning rate" in verdict["reason"]) == (kind == "diverged")
    assert is_good(run(changes, rate(good)))


def test_an_aggregator_that_only_picks_zero_updates_leaves_the_model_untrained() -> None:
    krum = {"aggregator": {"kind": "krum"}, "sampling": {"batch_size": 4}}

    verdict = run(ATTACKED, krum, {"attack": {"kind": "zero"}})["verdict"]

    assert verdict["kind"] == "untrained"
    assert "whether the aggregator keeps any honest update" in verdict["reason"]


def test_rare_audits_survive_an_overflow_because_of_the_loss_alarm() -> None:
    overflowing = merged(RIDGE, rate(0.1), {"attack": {"factor": -1e200}})

    summary = run(ATTACKED, overflowing, MEAN, {"audit": {"per_round": 0.05}})

    assert summary["verdict"]["kind"] == "trained"
    assert len(summary["audit"]["caught"]) == 3


@pytest.mark.parametrize(
    ("changes", "too_small"), [(RIDGE, 1e-5), pytest.param(MLP, 0.01, marks=LONG_TORCH)]
)
def test_more_rounds_or_a_larger_learning_rate_leave_chance_level(
    changes: Tables, too_small: float
) -> None:
    short = merged(changes, rate(too_small), {"rounds": 10})

    assert run(short)["verdict"]["kind"] == "not-improved"
    for change in (rate(30 * too_small), {"rounds": 300}):
        assert run(short, change)["verdict"]["kind"] == "trained"


def test_class_weights_find_a_rare_class_that_the_majority_has_hidden(tmp_path: Path) -> None:
    labels = (np.arange(1000) < 30).astype(int)
    features = np.random.default_rng(0).normal(1.5 * labels)[:, None]
    np.savez(tmp_path / "rare.npz", features=features, labels=labels)
    rare = {"problem": {"data": str(tmp_path / "rare.npz"), "held_out": 0.5}}

    plain = run(rare)

    assert plain["accuracy"] > 0.95  # the share of the majority class is 97%
    assert plain["verdict"]["kind"] == "not-improved"
    assert "classes-imbalanced" in codes(plain)
    assert is_good(run(rare, {"problem": {"class_weights": "balanced"}}))


def test_class_weights_recover_a_lost_class_that_is_rare(tmp_path: Path) -> None:
    # Class 9 overlaps class 8, which is five times as frequent.
    labels = np.repeat(np.arange(10), [200] * 9 + [40])
    features = np.random.default_rng(0).normal(5 * np.eye(10)[np.minimum(labels, 8)])
    features[labels == 9, 9] += 0.5
    np.savez(tmp_path / "rare.npz", features=features, labels=labels)
    rare = {"problem": {"data": str(tmp_path / "rare.npz"), "held_out": 0.5}}

    assert only_notice(run(rare), "classes-missed").text.startswith(
        "recall is at most 0% for class 9;"
    )
    assert is_good(run(rare, {"problem": {"class_weights": "balanced"}}))


def test_a_model_that_fits_only_its_training_samples_has_not_improved(tmp_path: Path) -> None:
    labels = np.arange(400) % 2
    features = labels[:, None]
    samples: Tables = {"features": features, "labels": labels, "test_features": features}
    np.savez(tmp_path / "misaligned.npz", **samples, test_labels=np.sort(labels))
    np.savez(tmp_path / "aligned.npz", **samples, test_labels=labels)

    bad = run({"problem": {"data": str(tmp_path / "misaligned.npz")}})

    assert bad["verdict"]["kind"] == "not-improved"
    assert is_good(run({"problem": {"data": str(tmp_path / "aligned.npz")}}))
