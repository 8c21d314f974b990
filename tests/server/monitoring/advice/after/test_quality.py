"""The verdict on a model's quality: chance level, collapses, flaws, and false peaks."""

import itertools
import json
import math
from collections.abc import Mapping, Sequence
from typing import Any

import pytest
from msgspec.structs import replace
from support.judgments import Judged, judged
from support.tools.verdict_curves import CURVES

from comlad.rounds.device_settings import Devices
from comlad.rounds.evaluation import Evaluation, MetricReport
from comlad_server.monitoring.advice.after.grade_inputs import GradeInputs
from comlad_server.records.json_values import from_json_values, to_json_values
from comlad_server.training.progress.judgment import TrainingEvidence

Curves = Mapping[str, Sequence[float]]  # the values of each metric, from round 0 on

MOVED = TrainingEvidence(first_change=1, active=tuple(range(9)))
COLLAPSING = {"accuracy": [0.1, 0.95, 0.1], "loss": [2.31, 0.2, 2.3026]}
LEARNING: dict[str, list[float]] = {"accuracy": [0.1, 0.6, 0.9], "loss": [2.31, 1.0, 0.3]}
RUINED = {"accuracy": [0.1, 0.3, 0.35], "loss": [2.31, 4.0, 5.7]}
GUESSING = {"accuracy": [0.1, 0.11, 0.12], "loss": [2.31, 2.3, 2.28]}


def judge(rounds: int, *, f: int = 0, count: int = 9, **changes: Any) -> Judged:
    facts = GradeInputs(
        devices=Devices(count=count, tolerate=f),
        evaluation=Evaluation(),
        rounds=rounds,
        evidence=MOVED,
        initial={},
        final={},
    )
    return judged(replace(facts, **changes))


def on_server(curves: Curves, **changes: Any) -> Judged:
    return judge(
        rounds=10,
        initial={name: curve[0] for name, curve in curves.items()},
        final={name: curve[-1] for name, curve in curves.items()},
        ranges={name: (min(curve[1:]), max(curve[1:])) for name, curve in curves.items()},
        **changes,
    )


def evidence_of(devices: Sequence[Curves]) -> TrainingEvidence:
    evidence = MOVED
    for device, curves in enumerate(devices):
        for name, curve in curves.items():
            for round, value in enumerate(curve):
                report = MetricReport(round, {name: value})
                if math.isnan(value):
                    report = MetricReport(round, {}, not_finite=(name,))
                evidence = evidence.after_reports({device: report}, trained=[device])
    return evidence


def on_devices(devices: Sequence[Curves], f: int = 0) -> Judged:
    rounds = max(len(curve) for curves in devices for curve in curves.values()) - 1
    return judge(rounds, f=f, count=len(devices), evidence=evidence_of(devices))


def codes(judgment: Judged) -> list[str]:
    return [warning.code for warning in judgment.warnings]


# For each recorded run: the verdict, a part of its line, and the warnings. The comments give the
# balanced accuracy or R² at the start, at a peak and at the end.
RECORDED = {
    # 0.10 -> 0.47 with three times the initial loss, and 0.64 with 1.3 times
    "non-IID, sign-flip": ("worse", "the model misses classes 0, 6, 8, 9", "worse missed"),
    "non-IID, ipm": ("trained", "but the model misses classes 0, 6, 9", "missed unstable"),
    "non-IID, zero": ("trained", "but the model misses classes 0, 6, 9", "missed"),
    "non-IID, alie": ("trained", "", ""),
    "non-IID, backdoor": ("trained", "but the backdoor works on 100%", "backdoor"),
    "coded, sign-flip": ("trained", "", ""),
    # 0.10 -> 0.12, with a higher and with a lower loss
    "median, sign-flip": ("worse", "chance level", "worse"),
    "mean, sign-flip": ("not-improved", "chance level", "chance"),
    # The initial model predicts the target for all samples, and the final one for none.
    "IID, backdoor": ("trained", "", ""),
    "MLP, rate 0.001": ("not-improved", "chance level", "chance"),
    "MLP, rate 0.5": ("trained", "", ""),
    "MLP, rate 5": ("not-improved", "chance level", "chance unstable"),
    # 0.06 -> 0.90 -> 0.24 and 0.10
    "MLP, one update of 1": ("worse", "the model misses classes", "collapsed missed"),
    "MLP, one update of 1000": ("worse", "and ended at 10.0%, and the loss", "collapsed"),
    # -0.01 -> -0.01, 0.59 and -4e35
    "ridge, rate 1e-06": ("not-improved", "chance level", "chance"),
    "ridge, rate 0.05": ("trained", "", ""),
    "ridge, rate 1": ("worse", "r2", "worse"),
    # 0.33 -> 0.90 -> 0.82 on 30 samples
    "iris, noisy": ("trained", "", ""),
    "fine-tuning, iris": ("trained", "", ""),
    "fine-tuning, breast-cancer": ("trained", "", ""),
    "fine-tuning, digits": ("trained", "", ""),
}
CODES = {
    "missed": "classes-missed",
    "unstable": "loss-unstable",
    "backdoor": "backdoor-succeeded",
    "worse": "worse-than-at-start",
    "collapsed": "model-collapsed",
    "chance": "near-chance-level",
}
RUNS = {run["name"]: run for run in map(json.loads, CURVES.read_text().splitlines())}


@pytest.mark.parametrize("name", RECORDED)
def test_judges_recorded_runs(name: str) -> None:
    kind, flaw, warnings = RECORDED[name]
    run = RUNS[name]
    facts = {key: run[key] for key in ("starts_untrained", "class_sizes", "recall")}

    judgment = on_server(run["curves"], **facts)

    assert judgment.verdict.kind == kind
    assert flaw in judgment.verdict.reason if flaw else "but" not in judgment.verdict.reason
    assert codes(judgment) == [CODES[each] for each in warnings.split()]


@pytest.mark.parametrize("name", RECORDED)
def test_scripts_with_the_recorded_curves_are_trained_in_the_same_cases(name: str) -> None:
    curves = RUNS[name]["curves"]
    usual = {metric: curves[metric] for metric in ("loss", "accuracy", "r2") if metric in curves}

    verdict = on_devices([usual] * 3, f=1).verdict

    assert (verdict.kind == "trained") == (RECORDED[name][0] == "trained")


@pytest.mark.parametrize(
    ("curves", "kind", "warning"),
    [
        (COLLAPSING, "worse", "collapsed"),
        ({"accuracy": [12, 87, 10]}, "worse", "collapsed"),
        ({"val_acc": [0.1, 0.9, 0.5]}, "worse", "collapsed"),
        ({"accuracy": [0.001, 0.18, 0.03]}, "worse", "collapsed"),
        ({"loss": [2.31, 0.2, 2.3]}, "worse", "collapsed"),
        ({"perplexity": [50000, 20, 5000]}, "worse", "collapsed"),
        ({"r2": [-50, 0.9, 0.1]}, "worse", "collapsed"),
        ({"rmse": [10, 2, 9]}, "worse", "collapsed"),
        (GUESSING, "not-improved", "chance"),
        ({"accuracy": [10, 11, 12]}, "not-improved", "chance"),
        ({"accuracy": [10, 9, 9]}, "not-improved", "chance"),
        # An unlucky initialization, and then a uniform guess among ten or two classes.
        ({"accuracy": [0.05, 0.11], "loss": [2.6, 2.3]}, "not-improved", "chance"),
        ({"accuracy": [0.4, 0.52], "loss": [0.8, 0.693]}, "not-improved", "chance"),
        # Always the majority class, which has 95% of the samples.
        ({"accuracy": [0.5, 0.95], "balanced_accuracy": [0.4, 0.5]}, "not-improved", "chance"),
        ({"accuracy": [0.5, 0.95], "auc": [0.5, 0.5]}, "not-improved", "chance"),
        ({"accuracy": [0.5, 0.95], "f1": [0.03, 0]}, "not-improved", "chance"),
        ({"r2": [-3, -0.01], "loss": [4, 1]}, "not-improved", "chance"),
        ({"accuracy": [0.1, 0.1], "loss": [2.3, 50]}, "worse", "worse"),
        ({"accuracy": [0.95, 0.85], "loss": [0.2, 0.5]}, "worse", "worse"),
        ({"accuracy": [0.95, 0.75], "loss": [0.2, 0.1]}, "worse", "worse"),
        ({"accuracy": [0.1, 0.9], "loss": [2.3, 50]}, "trained", "unstable"),
        # Better than chance, but too poor for overconfidence to explain the loss.
        ({"accuracy": [0.1, 0.35], "loss": [2.3, 5.7]}, "worse", "worse"),
        ({"accuracy": [10, 35], "loss": [2.3, 3]}, "worse", "worse"),
        ({"accuracy": [0.5, 0.62], "loss": [0.69, 2]}, "worse", "worse"),
        ({"r2": [0, 0.2], "loss": [1, 3]}, "worse", "worse"),
        # Overconfident or overfitted, but useful.
        ({"accuracy": [0.5, 0.62], "loss": [0.69, 0.9]}, "trained", None),
        ({"accuracy": [0.9, 0.91], "loss": [0.3, 0.8]}, "trained", None),
        ({"accuracy": [0.1, 0.45], "val_loss": [2.3, 5], "train_loss": [2.3, 1]}, "trained", None),
        # Good fine-tuning.
        ({"accuracy": [0.9, 0.91]}, "trained", None),
        ({"accuracy": [90, 93, 91]}, "trained", None),
        ({"accuracy": [0.9, 0.9], "loss": [0.3, 0.29]}, "trained", None),
        ({"accuracy": [0.9, 0.91], "loss": [0.3, 0.4]}, "trained", None),
        ({"accuracy": [0.4, 0.41], "loss": [3.2, 3.1]}, "trained", None),
        ({"loss": [0.3, 0.2, 0.26]}, "trained", None),
        ({"r2": [0.5, 0.51], "rmse": [10, 9.9]}, "trained", None),
        # Two of twenty test samples flip.
        ({"accuracy": [0.95, 0.85], "loss": [0.3, 0.31]}, "not-improved", None),
        ({"accuracy": [0.5, 0.95, 0.8]}, "trained", None),
        # A thousand classes.
        ({"accuracy": [0.001, 0.04], "loss": [6.9, 5.5]}, "trained", None),
        # The held-out metric decides.
        ({"train_accuracy": [0.9, 1], "val_accuracy": [0.9, 0.86]}, "not-improved", None),
        ({"loss": [2.31, 1.9, 2.3]}, "not-improved", None),
        ({"train_acc": [0.1, 0.99], "val_loss": [2.3, 9]}, "worse", "worse"),
        # The accuracy equals exp(−loss) by coincidence, as if the loss were that of the tokens.
        ({"accuracy": [0.25, 0.5], "loss": [1.1, 0.68]}, "trained", None),
        ({"accuracy": [0.34, 0.38], "loss": [1.1, 0.95]}, "trained", None),
        ({"accuracy": [0.38, 0.41], "perplexity": [25, 20]}, "trained", None),
        # The names of timm, torchvision, TensorBoard and scikit-learn.
        ({"top1": [10, 12], "top5": [50, 55], "loss": [2.31, 2.28]}, "not-improved", "chance"),
        ({"val/acc@1": [10, 12], "loss": [2.31, 2.28]}, "not-improved", "chance"),
        ({"Accuracy/test": [0.1, 0.9, 0.1]}, "worse", "collapsed"),
        ({"f1_score": [0.1, 0.9, 0.1], "loss": [0.7, 0.6, 0.69]}, "worse", "collapsed"),
        ({"top1_error": [90, 5], "acc@10": [90, 9], "loss_scale": [1, 1024]}, "unchecked", None),
        # A special metric comes first in the alphabet, but the plain one decides.
        ({"backdoor_acc": [0.1, 0.9, 0], "test_acc": [0.1, 0.8, 0.9]}, "trained", None),
        ({"best_acc": [0.1, 0.9, 0.9], "test_acc": [0.1, 0.9, 0.1]}, "worse", "collapsed"),
        ({"kl_loss": [0.1, 10], "val_loss": [100, 30]}, "trained", None),
        ({"cifar_acc": [0.1, 0.9, 0.1], "train_acc": [0.1, 0.9, 1]}, "worse", "collapsed"),
    ],
)
def test_judges_curves_without_knowing_the_classes(
    curves: Curves, kind: str, warning: str | None
) -> None:
    expected = [CODES[warning]] if warning else []
    for judgment in (on_server(curves), on_devices([curves]), on_devices([curves] * 4, f=1)):
        assert judgment.verdict.kind == kind
        assert codes(judgment) == expected
        assert judgment.verdict.exit_status == 0


def test_the_line_of_a_collapse_shows_the_peak() -> None:
    reason = on_devices([COLLAPSING]).verdict.reason

    assert reason.startswith("the site accuracy rose from 10.0% to 95.0% and ended at 10.0%, and ")


def test_a_monitored_metric_can_collapse_and_does_not_hide_a_collapsed_accuracy() -> None:
    reward = on_server({"reward": [3, 200, 20]}, evaluation=Evaluation(maximize="reward"))
    accuracy = on_server(COLLAPSING, evaluation=Evaluation(minimize="loss"))

    assert codes(reward) == codes(accuracy) == ["model-collapsed"]


# Two standard errors of a guess between two classes are 0.01 on 10,000 samples, and 0.1 on 100.
@pytest.mark.parametrize(
    ("size", "last", "expected"),
    [(5000, 0.54, False), (5000, 0.56, True), (50, 0.59, False), (50, 0.61, True), (2, 0.75, True)],
)
def test_a_small_test_set_needs_more_to_beat_chance(size: int, last: float, expected: bool) -> None:
    judgment = on_server({"balanced_accuracy": [0.5, last]}, class_sizes={"a": size, "b": size})
    assert (judgment.verdict.kind == "trained") == expected


@pytest.mark.parametrize(
    ("size", "recall", "is_lost"), [(3, 0, True), (2, 0, False), (40, 0.05, True), (10, 0.1, False)]
)
def test_a_class_is_lost_if_enough_samples_show_it(size: int, recall: float, is_lost: bool) -> None:
    judgment = on_server(
        {"balanced_accuracy": [0.33, 0.67]},
        class_sizes={"a": 40, "b": 40, "c": size},
        recall={"a": 1, "b": 1, "c": recall},
    )
    assert judgment.verdict.reason.endswith("misses class c") == is_lost


@pytest.mark.parametrize(
    ("lost", "loss", "kind"),
    [
        (4, 2.0, "trained"),
        (5, 2.0, "not-improved"),
        (5, 3.0, "worse"),
        (1, 3.0, "trained"),
        (1, 5.0, "worse"),  # overconfidence can double a loss, but loses no class
        (0, 5.0, "trained"),
    ],
)
def test_lost_classes_and_a_higher_loss_withhold_trained(lost: int, loss: float, kind: str) -> None:
    recall = {str(k): 0.05 if k < lost else 1 for k in range(10)}
    curves = {"balanced_accuracy": [0.1, sum(recall.values()) / 10], "loss": [2.3, loss]}

    judgment = on_server(curves, class_sizes=dict.fromkeys(recall, 40), recall=recall)

    assert judgment.verdict.kind == kind


def test_a_model_that_always_predicts_the_target_has_no_backdoor() -> None:
    judgment = on_server(GUESSING | {"attack_success_rate": [1, 1, 1]})
    assert "backdoor" not in str(judgment)


EXTREMES = [-1e308, 0.1, 1, 1e308, math.nan]
# A Latin square: any two of the three rounds have every pair of values.
LIES = [
    (EXTREMES[first], EXTREMES[second], EXTREMES[(first + second) % 5])
    for first, second in itertools.product(range(5), repeat=2)
]


@pytest.mark.parametrize(
    ("honest", "kind"),
    [(LEARNING, "trained"), (COLLAPSING, "worse"), (RUINED, "worse"), (GUESSING, "not-improved")],
)
def test_attackers_can_neither_invent_nor_hide_a_peak_or_chance_level(
    honest: Curves, kind: str
) -> None:
    expected = codes(on_devices([honest]))

    for lie in LIES:
        attacker: Curves = {
            "accuracy": lie,
            "loss": lie[::-1],
            "auc": lie,
            "attack_success_rate": [1] * 3,
        }
        judgment = on_devices([attacker] * 2 + [honest] * 3, f=2)

        assert judgment.verdict.kind == kind, lie
        assert [each.code for each in judgment.warnings if not each.devices] == expected


@pytest.mark.parametrize("unusual", [COLLAPSING, GUESSING])
def test_an_attacker_cannot_team_up_with_one_unusual_device(unusual: Curves) -> None:
    judgment = on_devices([unusual, unusual, LEARNING, LEARNING], f=1)
    assert (judgment.verdict.kind, codes(judgment)) == ("trained", [])


def test_devices_that_left_early_do_not_show_chance_level_or_a_backdoor() -> None:
    early: Curves = {"accuracy": [0.1, 0.11], "attack_success_rate": [1, 1]}
    late: Curves = {
        "accuracy": [0.1, 0.11, 0.5, 0.8, 0.9],
        "attack_success_rate": [1, 1, 0.3, 0, 0],
    }

    assert codes(on_devices([early, early, late])) == []


@pytest.mark.parametrize(("rate", "works"), [(0.9, True), (90, True), (0.1, False), (10, False)])
def test_scripts_can_report_a_backdoor(rate: float, works: bool) -> None:
    honest = LEARNING | {"attack_success_rate": [0, 0, rate]}
    attacker = LEARNING | {"attack_success_rate": [0.0, 0.0, float(not works)]}

    reason = on_devices([attacker, honest, honest], f=1).verdict.reason

    assert reason.endswith("the backdoor works on 90% of triggered samples") == works


def test_a_peak_survives_a_checkpoint_but_not_a_rollback() -> None:
    saved = to_json_values(evidence_of([{"accuracy": [0.1, 0.95, 0.4]}]))
    evidence = from_json_values(saved, TrainingEvidence)
    last = {0: MetricReport(3, {"accuracy": 0.4})}

    resumed = evidence.after_reports(last, trained=[0])
    rolled_back = evidence.after_rollback(1).after_reports(last, trained=[0])

    assert judge(3, evidence=resumed).verdict.kind == "worse"
    assert judge(3, evidence=rolled_back).verdict.kind == "trained"
