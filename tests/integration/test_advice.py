"""Each piece of advice about a bad model is followed, and the model improves."""

import re
import tomllib
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from sklearn.datasets import load_digits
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
# A setting in a warning, such as `coding.load = 3` or `aggregator = { … }`.
SETTING = re.compile(r'[\w.]+ = (?:\{.*\}|"\w+"|\d+)')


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


def advice(summary: Tables) -> str:
    """The first warning, or the verdict of a failed run."""
    has_failed = summary["verdict"]["exit_status"] != 0
    return str(summary["verdict"]["reason"] if has_failed else summary["warnings"][0])


def settings_in(summary: Tables) -> Tables:
    return tomllib.loads("\n".join(SETTING.findall(advice(summary).replace("} and ", "}\n"))))


def score(summary: Tables) -> float:
    metrics = summary["metrics"]
    return float(metrics.get("balanced_accuracy", metrics.get("r2")))


def is_good(summary: Tables) -> bool:
    verdict = summary["verdict"]
    return verdict["kind"] == "trained" and "but" not in verdict["reason"]


@pytest.mark.parametrize(
    ("changes", "load"),
    [
        ({}, 3),
        ({"problem": {"split_among": "honest"}}, 3),
        ({"problem": {"weights": "samples"}}, 3),
        ({"aggregator": {"kind": "median"}}, 3),
        (MEAN, 3),
        ({"attack": {"kind": "ipm"}, "coding": {"load": 3}}, 6),
        ({"devices": {"count": 5, "byzantine": 2}} | LONGER, 3),
    ],
)
def test_gradient_coding_recovers_the_classes_of_non_iid_subsets(
    changes: Tables, load: int
) -> None:
    bad = run(ATTACKED, NON_IID, changes)

    fixed = run(ATTACKED, NON_IID, changes, settings_in(bad))

    assert settings_in(bad)["coding"] == {"load": load}
    # A run that already uses coding may also be too short, or have the wrong learning rate.
    assert ("learning rate" in advice(bad)) == ("coding" in changes)
    assert not is_good(bad)
    assert is_good(fixed)
    assert score(fixed) > max(0.85, score(bad) + 0.05)


def test_the_default_split_of_the_digits_counts_as_iid() -> None:
    tables = merged(DIGITS, ATTACKED, MEAN)
    del tables["problem"]["split"]
    bad = comlad.run(tables, progress=False).summary

    assert settings_in(bad).keys() == {"aggregator"}  # non-IID subsets would also need coding
    assert is_good(comlad.run(merged(tables, settings_in(bad)), progress=False).summary)


def test_krum_discards_honest_updates_even_if_it_expects_no_attacker() -> None:
    krum = {"aggregator": {"kind": "krum"}}
    bad = run(NON_IID, krum)

    better = run(NON_IID, krum, settings_in(bad))
    fixed = run(NON_IID, krum, settings_in(better))

    assert score(bad) < score(better) < score(fixed)
    assert is_good(fixed)


def test_a_trimmed_mean_that_trims_nothing_is_not_blamed() -> None:
    bad = run(RIDGE, NON_IID, {"aggregator": {"kind": "trimmed-mean"}}, rate(0.6), {"rounds": 20})
    assert advice(bad).endswith("try a smaller learning rate")


def test_a_risen_loss_does_not_hide_the_lost_classes_and_the_advice_appears_once() -> None:
    summary = run(ATTACKED, NON_IID)

    assert codes(summary)[:2] == ["worse-than-at-start", "classes-missed"]
    assert "; the model misses classes" in summary["verdict"]["reason"]
    assert sum("coding.load" in warning for warning in summary["warnings"]) == 1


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
    bad = run(ATTACKED, MEAN, changes)

    fixed = run(ATTACKED, MEAN, changes, settings_in(bad))

    assert bad["verdict"]["kind"] == kind
    assert list(settings_in(bad)) == ["aggregator"]
    assert is_good(fixed)


@pytest.mark.parametrize(
    ("changes", "too_large", "good", "kind"),
    [
        (RIDGE, 1, 0.1, "worse"),
        (RIDGE, 1e9, 0.1, "diverged"),
        # The loss grows by orders of magnitude, which no defense explains.
        (merged(RIDGE, NON_IID, {"devices": {"tolerate": 1}}), 3, 0.1, "worse"),
        # The network dies, and no evaluation sees its loss rise.
        pytest.param(MLP | {"evaluation": {"every": 60}}, 5, 0.5, "not-improved", marks=LONG_TORCH),
    ],
)
def test_a_smaller_learning_rate_helps_if_the_steps_are_too_large(
    changes: Tables, too_large: float, good: float, kind: str
) -> None:
    bad = run(changes, rate(too_large))

    assert bad["verdict"]["kind"] == kind
    assert advice(bad).endswith("; try a smaller learning rate")
    assert is_good(run(changes, rate(good)))


def test_a_large_learning_rate_is_still_named_if_the_run_has_attackers() -> None:
    bad = run(RIDGE, ATTACKED, MEAN, {"attack": {"kind": "zero"}}, rate(3))

    assert advice(bad).endswith("also bad without attackers, try a smaller learning rate")
    assert is_good(run(RIDGE, ATTACKED, MEAN, {"attack": {"kind": "zero"}}, rate(0.1)))


NOISY = {"devices": {"byzantine": 4}, "attack": {"kind": "ipm"}, "sampling": {"batch_size": 2}}
NO_MOMENTUM = {"estimator": {"kind": "plain"}}
STRONG = {"attack": {"factor": -1000.0}}
OVERFLOWING = merged(RIDGE, rate(0.1), {"attack": {"factor": -1e200}})


@pytest.mark.parametrize(
    ("changes", "tables"),
    [
        (STRONG | {"devices": {"tolerate": 1}}, {"devices"}),
        (STRONG | {"devices": {"tolerate": 0}}, {"devices", "aggregator"}),
        (STRONG | NON_IID | {"devices": {"tolerate": 1}}, {"devices", "coding"}),
        (OVERFLOWING | {"devices": {"tolerate": 1}}, {"devices"}),
        (OVERFLOWING | {"aggregator": {"kind": "trimmed-mean", "trim": 1}}, {"aggregator"}),
        (NOISY | NO_MOMENTUM, {"audit", "aggregator"}),  # the aggregator alone is too weak here
        (
            OVERFLOWING | MEAN | {"audit": {"per_round": 0.05, "rollback": False}},
            {"audit", "aggregator"},
        ),
        (STRONG | MEAN | {"audit": {"rollback": False}}, {"audit", "aggregator"}),
        # Krum always picks a zero update, so the model never changes.
        (
            {
                "attack": {"kind": "zero"},
                "aggregator": {"kind": "krum"},
                "sampling": {"batch_size": 4},
            },
            {"aggregator", "estimator"},
        ),
    ],
)
def test_every_defeated_defense_is_named_with_a_fix(changes: Tables, tables: set[str]) -> None:
    bad = run(ATTACKED, changes)
    settings = settings_in(bad)
    if "aggregator" in settings:  # this line replaces the whole table
        changes = changes | {"aggregator": {}}

    assert "defense" in advice(bad)
    assert settings.keys() == tables
    assert not is_good(bad)
    assert is_good(run(ATTACKED, changes, settings))


@pytest.mark.parametrize(
    "changes",
    [
        NON_IID | {"preset": "com-lad"},
        {"preset": "com-lad", "sampling": {"batch_size": 8}},
    ],
)
def test_momentum_stops_an_attack_that_hides_in_noise(changes: Tables) -> None:
    attack = {"attack": {"kind": "whitened-oppose"}}
    bad = run(ATTACKED, attack, changes)

    fixed = run(ATTACKED, attack, changes, settings_in(bad))

    assert settings_in(bad)["estimator"]["kind"] == "momentum"
    assert score(bad) < 0.5
    assert score(fixed) > 0.8


def test_momentum_is_suggested_for_nnm_with_small_batches() -> None:
    # This gives the default defense, whose accuracy test_default_accuracy.py checks.
    nnm = {"aggregator": {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]}}
    defeated = {"rounds": 8, "attack": {"kind": "whitened-oppose"}, "sampling": {"batch_size": 8}}

    bad = run(ATTACKED, nnm, defeated)

    assert settings_in(bad) == {"estimator": {"kind": "momentum", "start": "cold"}}


@pytest.mark.parametrize(
    "changes",
    [
        {"step": {"momentum": 0.9}},  # a second momentum can diverge
        {"coding": {"load": 2}},  # the variant was tested only with the preset's own settings
        {"preset": "byz-dm21", "sampling": {"batch_size": 8}},  # it already has momentum
    ],
)
def test_momentum_is_not_suggested_where_it_may_not_help(changes: Tables) -> None:
    defeated = {"rounds": 8, "preset": "com-lad", "attack": {"kind": "whitened-oppose"}}

    bad = run(ATTACKED, NON_IID, defeated, changes)

    assert "defeated the defense" in advice(bad)
    assert "estimator" not in settings_in(bad)


def test_rare_audits_survive_an_overflow_because_of_the_loss_alarm() -> None:
    summary = run(ATTACKED, OVERFLOWING, MEAN, {"audit": {"per_round": 0.05}})

    assert summary["verdict"]["kind"] == "trained"
    assert len(summary["audit"]["caught"]) == 3


def test_a_gradient_code_needs_a_load_that_covers_all_attackers() -> None:
    code = STRONG | {"coding": {"kind": "draco-cyclic", "load": 3}, "devices": {"tolerate": 1}}
    bad = run(ATTACKED, MEAN, code)

    assert advice(bad).endswith("a coding.load of at least 7")
    assert is_good(run(ATTACKED, MEAN, code, settings_in(bad), {"coding": {"load": 7}}))


def test_the_learning_rate_comes_first_if_a_sound_defense_diverges() -> None:
    text = advice(run(RIDGE, ATTACKED, rate(1e9)))

    assert text.index("smaller learning rate") < text.index("defense")
    assert is_good(run(RIDGE, ATTACKED, rate(0.1)))


def test_a_mean_that_expects_real_attackers_is_named() -> None:
    bad = run(RIDGE, MEAN, {"devices": {"tolerate": 3}}, rate(1e9))

    assert list(settings_in(bad)) == ["aggregator"]


def test_standardizing_helps_if_the_features_are_large() -> None:
    wine = {"problem": {"data": "wine", "standardize": False}, "rounds": 3}

    assert advice(run(wine)).endswith("or [problem] standardize = true")
    assert is_good(run(wine, {"problem": {"standardize": True}}))


@pytest.mark.parametrize(
    ("changes", "too_small"), [(RIDGE, 1e-5), pytest.param(MLP, 0.01, marks=LONG_TORCH)]
)
def test_more_rounds_or_a_larger_learning_rate_leave_chance_level(
    changes: Tables, too_small: float
) -> None:
    short = merged(changes, rate(too_small), {"rounds": 10})
    bad = run(short)

    assert bad["verdict"]["kind"] == "not-improved"
    assert advice(bad).endswith("; try more rounds or a larger learning rate")
    for change in (rate(30 * too_small), {"rounds": 300}):
        assert run(short, change)["verdict"]["kind"] == "trained"


def test_class_weights_find_a_rare_class_that_the_majority_has_hidden(tmp_path: Path) -> None:
    labels = (np.arange(1000) < 30).astype(int)
    features = np.random.default_rng(0).normal(1.5 * labels)[:, None]
    np.savez(tmp_path / "rare.npz", features=features, labels=labels)
    rare = {"problem": {"data": str(tmp_path / "rare.npz"), "held_out": 0.5}}

    plain = run(rare)
    too_light = run(rare, {"problem": {"class_weights": [1, 1.5]}})

    assert plain["accuracy"] > 0.95  # the share of the majority class is 97%
    assert plain["verdict"]["kind"] == "not-improved"
    assert plain["warnings"][0].endswith('set [problem] class_weights = "balanced"')
    assert is_good(run(rare, {"problem": {"class_weights": "balanced"}}))
    assert "raise its weight" in only_notice(too_light, "classes-imbalanced").text
    assert is_good(run(rare, {"problem": {"class_weights": [1, 30]}}))


def test_class_weights_recover_a_lost_class_that_is_rare(tmp_path: Path) -> None:
    # Class 9 overlaps class 8, which is five times as frequent.
    labels = np.repeat(np.arange(10), [200] * 9 + [40])
    features = np.random.default_rng(0).normal(5 * np.eye(10)[np.minimum(labels, 8)])
    features[labels == 9, 9] += 0.5
    np.savez(tmp_path / "rare.npz", features=features, labels=labels)
    rare = {"problem": {"data": str(tmp_path / "rare.npz"), "held_out": 0.5}}

    assert advice(run(rare)) == 'recall is 0 for class 9; set [problem] class_weights = "balanced"'
    assert is_good(run(rare, {"problem": {"class_weights": "balanced"}}))


@pytest.mark.torch
@pytest.mark.long
def test_more_rounds_recover_the_classes_that_a_short_run_has_not_learned() -> None:
    bad = run(MLP, rate(0.1), {"rounds": 15})

    assert only_notice(bad, "classes-missed").text.endswith("more rounds or a larger learning rate")
    assert is_good(run(MLP, rate(0.1), {"rounds": 80}))


def test_a_model_that_fits_only_its_training_samples_points_to_the_labels(tmp_path: Path) -> None:
    labels = np.arange(400) % 2
    features = labels[:, None]
    samples: Tables = {"features": features, "labels": labels, "test_features": features}
    np.savez(tmp_path / "misaligned.npz", **samples, test_labels=np.sort(labels))
    np.savez(tmp_path / "aligned.npz", **samples, test_labels=labels)

    bad = run({"problem": {"data": str(tmp_path / "misaligned.npz")}})

    assert bad["verdict"]["kind"] == "not-improved"
    assert advice(bad).endswith("check the labels and the test set")
    assert is_good(run({"problem": {"data": str(tmp_path / "aligned.npz")}}))


def run_on_own_data(directory: Path, *parts: Tables, is_iid: bool) -> Tables:
    features, labels = load_digits(return_X_y=True)
    features = features / 16
    np.savez(directory / "test.npz", features=features[:400], labels=labels[:400])
    rows = np.arange(400, len(labels))
    for device in range(10):
        own = rows[device::10] if is_iid else rows[labels[rows] == device]
        np.savez(directory / f"{device}.npz", features=features[own], labels=labels[own])

    problem = {"kind": "softmax-regression", "data": "devices", "test": str(directory / "test.npz")}
    tables = merged(DIGITS, *parts) | {"problem": problem | {"standardize": False}}
    return comlad.run(tables, data=f"{directory}/{{device}}.npz", progress=False).summary


def test_devices_with_their_own_data_are_advised_to_tolerate_fewer_attackers(
    tmp_path: Path,
) -> None:
    bad = run_on_own_data(tmp_path, {"devices": {"tolerate": 3}}, is_iid=False)
    better = run_on_own_data(tmp_path, {"devices": {"tolerate": 1}}, is_iid=False)

    assert "lower devices.tolerate" in advice(bad)
    assert "coding" not in advice(bad)
    assert score(better) > score(bad) + 0.05


def test_more_rounds_help_a_defense_with_momentum_that_cannot_use_audits(tmp_path: Path) -> None:
    bad = run_on_own_data(tmp_path, NOISY, is_iid=True)

    assert "slow the training, so increase rounds and use larger batches" in advice(bad)
    assert is_good(run_on_own_data(tmp_path, NOISY, {"rounds": 100}, is_iid=True))
    fix = {"rounds": 100, "sampling": {"batch_size": 64}}
    assert is_good(run_on_own_data(tmp_path, NOISY, fix, is_iid=True))


def test_larger_batches_strengthen_a_defense_that_cannot_use_audits(tmp_path: Path) -> None:
    setup = (NOISY, NO_MOMENTUM, LONGER)
    bad = run_on_own_data(tmp_path, *setup, is_iid=True)

    assert "use larger batches" in advice(bad)
    assert is_good(run_on_own_data(tmp_path, *setup, {"sampling": {"batch_size": 64}}, is_iid=True))


def test_attacked_devices_with_their_own_data_need_more_similar_data(tmp_path: Path) -> None:
    bad = run_on_own_data(tmp_path, ATTACKED, is_iid=False)

    assert "make the devices' data more alike" in advice(bad)
    assert "coding" not in advice(bad)
    assert is_good(run_on_own_data(tmp_path, ATTACKED, is_iid=True))
