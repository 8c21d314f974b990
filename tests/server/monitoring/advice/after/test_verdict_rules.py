"""The rules of the verdict, and what f attackers can do to them."""

import itertools
import math
import re
from collections.abc import Mapping, Sequence
from typing import Any

import pytest
from msgspec.structs import replace
from support.judgments import Judged, judged

from comlad.errors import RoundError
from comlad.rounds.device_settings import Devices
from comlad.rounds.evaluation import Evaluation, MetricReport
from comlad_server.monitoring.advice.after.grade_inputs import GradeInputs
from comlad_server.monitoring.advice.after.metric_changes import reported_changes
from comlad_server.records.json_values import from_json_values, to_json_values
from comlad_server.records.metric_names import format_score
from comlad_server.records.summary import BestModel, SkippedRounds
from comlad_server.training.progress.judgment import TrainingEvidence, diverged_reported_loss

ROUNDS = 10
MOVED = TrainingEvidence(first_change=1, active=(0, 1, 2))
INF = math.inf
# A device's value for the initial and for the final model; None if it reports nothing.
Ends = tuple[float | None, float | None]


def judge(*, f: int = 0, count: int = 9, max_skipped: float = 0.25, **changes: Any) -> Judged:
    facts = GradeInputs(
        devices=Devices(count=count, tolerate=f, max_skipped=max_skipped),
        evaluation=Evaluation(),
        rounds=ROUNDS,
        evidence=MOVED,
        initial={},
        final={},
    )
    return judged(replace(facts, **changes))


def kind(**changes: Any) -> str:
    return judge(**changes).verdict.kind


def stops(
    evidence: TrainingEvidence, *, f: int = 0, count: int = 9, departed: Sequence[int] = ()
) -> bool:
    devices = Devices(count=count, tolerate=f)
    name = diverged_reported_loss(
        evidence, has_server_loss=False, devices=devices, departed=departed
    )
    return name is not None


def report(round: int, metrics: Mapping[str, float]) -> MetricReport:
    finite = {name: value for name, value in metrics.items() if math.isfinite(value)}
    return MetricReport(round, finite, not_finite=tuple(metrics.keys() - finite.keys()))


def reported(
    devices: Sequence[Ends], name: str = "loss", earlier: TrainingEvidence = MOVED
) -> TrainingEvidence:
    evidence = earlier
    for device, ends in enumerate(devices):
        for round, value in zip((0, ROUNDS), ends, strict=True):
            if value is not None:
                reports = {device: report(round, {name: value})}
                evidence = evidence.after_reports(reports, trained=[device])
    return evidence


@pytest.mark.parametrize(
    ("name", "first", "last", "expected"),
    [
        ("loss", 0.77, 0.01, "trained"),
        ("loss", 0.77, 156, "worse"),
        ("loss", 2.3, 2.9, "worse"),
        ("loss", 719, 718.9999, "not-improved"),
        ("loss", 719, 717.3, "trained"),
        ("loss", 0.30, 0.33, "not-improved"),
        ("loss", 0.002, 0.006, "not-improved"),
        ("loss", 1e-5, 1e-3, "worse"),
        ("loss", -5, -1, "worse"),
        ("loss", 1, INF, "diverged"),
        ("accuracy", 0.1, 0.9, "trained"),
        ("accuracy", 0.95, 0.93, "not-improved"),
        ("accuracy", 0.95, 0.85, "worse"),
        ("accuracy", 95, 93, "not-improved"),
        ("accuracy", 95, 85, "worse"),
        ("val_loss", 1, 1001, "worse"),
        ("test/accuracy", 0.9, 0.1, "worse"),
        ("f1", 0.9, 0.1, "worse"),
        ("auc", 0.5, 0.9, "trained"),
        ("loss_scale", 1, 100, "unchecked"),
        ("error", 1, 100, "unchecked"),
        ("error", 1, math.nan, "diverged"),
    ],
)
def test_judges_the_servers_and_the_devices_metrics_alike(
    name: str, first: float, last: float, expected: str
) -> None:
    on_server = judge(initial={name: first}, final={name: last if math.isfinite(last) else None})
    on_devices = judge(evidence=reported([(first, last)] * 2, name))

    for verdict, warnings in (on_server, on_devices):
        assert (verdict.kind, verdict.exit_status) == (expected, int(expected == "diverged"))
        assert [each.code for each in warnings] == ["worse-than-at-start"] * (expected == "worse")


@pytest.mark.parametrize(
    ("last_loss", "name", "first", "last", "expected"),
    [
        (0.99, "rmse", 1, 100, "worse"),
        (0.99, "auc", 0.95, 0.5, "worse"),
        (2, "accuracy", 0.5, 0.9, "trained"),
        (1.1, "accuracy", 0.1, 0.101, "not-improved"),
        (1.1, "accuracy", 0.5, 0.9, "trained"),
    ],
)
def test_shows_both_of_two_conflicting_metrics(
    last_loss: float, name: str, first: float, last: float, expected: str
) -> None:
    verdict = judge(initial={"loss": 1, name: first}, final={"loss": last_loss, name: last}).verdict

    assert verdict.kind == expected
    assert re.search(f"the {name} (rose|fell) from .*, and the loss ", verdict.reason)
    assert f"from {format_score(name, first)} to {format_score(name, last)}" in verdict.reason


@pytest.mark.parametrize(
    ("name", "first", "last", "text"),
    [
        ("balanced_accuracy", 0.1, 0.9506, "the balanced accuracy rose from 10.0% to 95.1%"),
        ("accuracy", 90, 20, "the accuracy fell from 90 to 20"),  # already in percent
        ("accuracy", 0.7, 0.7, "the accuracy began and ended at 70.0%"),
        ("held_out_loss", 2.30259, 0.25, "the held-out loss fell from 2.303 to 0.25"),
        ("held_out_loss", 2.0, None, "the held-out loss is not finite"),
    ],
)
def test_states_its_evidence_in_words(
    name: str, first: float, last: float | None, text: str
) -> None:
    verdict = judge(initial={name: first}, final={name: last}).verdict

    assert verdict.reason.startswith(text)


def test_an_early_score_does_not_show_that_the_final_model_is_good() -> None:
    evidence = reported([(2, 1)])

    assert kind(evidence=evidence, rounds=2 * ROUNDS) == "trained"
    assert kind(evidence=evidence, rounds=3 * ROUNDS) == "unchecked"
    assert kind(evidence=reported([(1, 9)]), rounds=3 * ROUNDS) == "worse"


def test_any_rise_of_an_untrained_models_loss_is_worse() -> None:
    assert kind(initial={"loss": 2.3}, final={"loss": 2.31}, starts_untrained=True) == "worse"


def test_takes_the_direction_of_an_unknown_metric_from_the_experiment() -> None:
    evidence = reported([(1, 100)], "error")

    assert "evaluation.minimize" in judge(evidence=evidence).verdict.reason
    assert kind(evidence=evidence, evaluation=Evaluation(minimize="site_error")) == "worse"
    assert kind(evidence=evidence, evaluation=Evaluation(maximize="site_error")) == "trained"


def test_the_monitored_metric_is_the_main_one() -> None:
    facts: dict[str, Any] = {"initial": {"loss": 1.0}, "final": {"loss": 0.99}}
    facts["evidence"] = reported([(1, 1.01)], "error")

    assert kind(**facts) == "trained"
    assert kind(**facts, evaluation=Evaluation(minimize="site_error")) == "not-improved"


def test_a_lower_plain_accuracy_is_harmless_if_the_balanced_one_has_risen() -> None:
    initial = {"accuracy": 0.9, "balanced_accuracy": 0.5}
    assert kind(initial=initial, final={"accuracy": 0.8, "balanced_accuracy": 0.8}) == "trained"


def test_considers_the_best_model() -> None:
    facts: dict[str, Any] = {"initial": {"loss": 1.0}, "best": BestModel("loss", 0.5, rounds=3)}

    (warning,) = judge(final={"loss": 9.0}, **facts).warnings
    assert "best/" in warning.text
    assert kind(final={"loss": 1.1}, **facts) == "trained"


@pytest.mark.parametrize(
    ("last", "expected"), [(0.1, "unchecked"), (3, "unchecked"), (50, "worse"), (INF, "diverged")]
)
def test_a_local_loss_can_only_reveal_a_failure(last: float, expected: str) -> None:
    assert kind(evidence=reported([(1, last)], "local/loss")) == expected


def test_the_local_loss_of_a_dropped_update_does_not_count() -> None:
    evidence = MOVED.after_reports({0: report(3, {"local/loss": math.nan})}, trained=[])
    assert not stops(evidence)


def test_only_warns_if_a_secondary_metric_is_not_finite() -> None:
    verdict, (warning,) = judge(initial={"loss": 2.0}, final={"loss": 1.0, "precision": None})
    assert (verdict.kind, warning.code) == ("trained", "final-metric-not-finite")


def test_tolerates_an_infinite_initial_loss_and_one_device_without_test_samples() -> None:
    for devices in ([(INF, None)] * 3, [(math.nan, math.nan), (2, 1), (2, 1)]):
        evidence = reported(devices)
        assert judge(evidence=evidence).verdict.exit_status == 0
        assert not stops(evidence)


def test_a_model_that_is_not_finite_has_diverged() -> None:
    assert kind(is_model_finite=False) == "diverged"


@pytest.mark.parametrize(("honest_count", "f"), [(2, 1), (5, 2)])
@pytest.mark.parametrize(
    ("factor", "expected"), [(0.5, "trained"), (3, "worse"), (INF, "diverged")]
)
def test_attackers_can_neither_cause_nor_hide_a_bad_verdict(
    honest_count: int, f: int, factor: float, expected: str
) -> None:
    honest = [(10.0**device, factor * 10.0**device) for device in range(honest_count)]
    lies = [None, math.nan, -1e308, 1e-9, 1e308]

    for lie in itertools.product(lies, lies):
        evidence = reported([*[lie] * f, *honest])
        evidence = reported([(1, INF)] * f, "own_loss", earlier=evidence)

        count = honest_count + f
        assert kind(evidence=evidence, f=f, count=count) == expected, lie
        assert stops(evidence, f=f, count=count) == (expected == "diverged"), lie


def reported_in_rounds(*devices: Mapping[int, float]) -> TrainingEvidence:
    """The evidence from each device's loss by round."""
    evidence = MOVED
    for device, losses in enumerate(devices):
        for round, loss in losses.items():
            reports = {device: report(round, {"loss": loss})}
            evidence = evidence.after_reports(reports, trained=[device])
    return evidence


@pytest.mark.parametrize("f", [1, 2, 3])
@pytest.mark.parametrize("end", ["first", "last"])
def test_attackers_cannot_hide_a_worse_model_by_the_timing_of_reports(f: int, end: str) -> None:
    # The attackers report first and last. The f + 1 honest devices each have a different round, so
    # only 2f + 1 reports include all of them. Any further device must not dilute their majority.
    devices = [{0: 1.0, ROUNDS: 0.1}] * f
    for delay, loss in enumerate([100.0] * (f + 1) + [0.1], start=1):
        if end == "first":
            devices.append({delay: 1.0, ROUNDS: loss})
        else:
            devices.append({0: 1.0, ROUNDS - delay: loss})

    assert kind(evidence=reported_in_rounds(*devices), f=f, count=2 * f + 2) == "worse"


@pytest.mark.parametrize(("count", "needed"), [(5, 3), (6, 4), (7, 5), (8, 5)])
def test_a_divergence_needs_2f_plus_1_devices_or_all_honest_ones(count: int, needed: int) -> None:
    assert stops(reported([(1, INF)] * needed), f=2, count=count)
    assert not stops(reported([(1, INF)] * (needed - 1)), f=2, count=count)


@pytest.mark.parametrize(("reporters", "has_diverged"), [(2, True), (3, False)])
def test_a_global_loss_overrides_the_local_one_only_beyond_f_reports(
    reporters: int, has_diverged: bool
) -> None:
    local = reported([(1, INF)] * 9, "local/loss")
    evidence = reported([(2, 1)] * reporters, earlier=local)

    assert stops(evidence, f=2) == has_diverged
    assert (kind(evidence=evidence, f=2) == "diverged") == has_diverged


def test_the_verdict_trims_exactly_f_values_at_each_end() -> None:
    evidence = reported([(10 * loss, loss) for loss in (1, 2, 3, 7, 100)])

    verdict = judge(evidence=evidence, f=1, count=5).verdict

    assert "from 40 to 4" in verdict.reason  # the mean of 2, 3 and 7


@pytest.mark.parametrize(("recent", "expected"), [(2, "unchecked"), (3, "trained")])
def test_attackers_cannot_make_an_early_score_look_recent(recent: int, expected: str) -> None:
    devices = [{0: 2.0, ROUNDS: 1.0}] * recent + [{0: 2.0, 1: 1.0}] * (5 - recent)

    assert kind(evidence=reported_in_rounds(*devices), f=2, count=5) == expected


@pytest.mark.parametrize("unusual", [(math.nan, math.nan), (2, INF), (2, 1000)])
@pytest.mark.parametrize("usual", [(2, 1), (None, None)])
def test_an_attacker_cannot_turn_one_unusual_device_into_a_bad_verdict(
    unusual: Ends, usual: Ends
) -> None:
    lies = [None, math.nan, 1e-9, 1e308]
    accuracies = reported([(0.1, 0.9)] * 3, "accuracy")

    for lie in itertools.product(lies, lies):
        evidence = reported([unusual, usual, usual, lie], earlier=accuracies)

        verdict = judge(evidence=evidence, f=1, count=4).verdict
        assert verdict.exit_status == 0, lie
        assert verdict.kind == "trained" or usual == (None, None), lie
        assert not stops(evidence, f=1, count=4), lie


@pytest.mark.parametrize("lie", [(None, None), (1, None), (1, INF), (INF, INF)])
def test_an_attacker_cannot_stop_a_run_with_devices_whose_loss_was_never_finite(lie: Ends) -> None:
    evidence = reported([(math.nan, math.nan), (math.nan, math.nan), (2, 1), lie])
    assert not stops(evidence, f=1, count=4)


def test_names_the_few_devices_whose_loss_is_not_finite() -> None:
    verdict, (warning,) = judge(evidence=reported([(2, 1), (math.nan, math.nan), (2, 1)]))

    assert verdict.kind == "trained"
    assert (warning.code, warning.devices) == ("final-metric-not-finite", (1,))


def test_does_not_name_a_configured_attacker_whose_loss_is_not_finite() -> None:
    evidence = reported([(2, 1), (math.nan, math.nan), (2, 1)])

    _, warnings = judge(evidence=evidence, attackers=frozenset({1}))

    assert not warnings


@pytest.mark.parametrize("lie", [(1, INF), (1, 1e308), (9, 1)])
def test_attackers_that_report_alone_are_ignored(lie: Ends) -> None:
    assert kind(evidence=reported([lie] * 2), f=2) == "unchecked"


def test_an_attacker_cannot_fill_the_memory_with_names() -> None:
    evidence = MOVED
    for round in range(200):
        evidence = evidence.after_reports({0: report(round, {str(round): 1})}, trained=[0])
    assert len(evidence.metrics[0]) < 100


@pytest.mark.parametrize(
    ("nonzero", "moves", "f", "expected"),
    [
        ([], False, 0, "untrained"),
        ([], True, 0, "untrained"),  # weight decay has moved the model
        ([3], True, 1, "untrained"),  # an attacker has moved it
        ([0, 1, 2, 3], False, 0, "untrained"),  # the server's steps are zero
        ([3], True, 0, "unchecked"),
        ([0, 1, 2], True, 1, "unchecked"),  # an attacker sends zeros
    ],
)
def test_training_needs_an_honest_update_and_a_step(
    nonzero: list[int], moves: bool, f: int, expected: str
) -> None:
    evidence = TrainingEvidence(first_change=1 if moves else None).after_updates(range(4), nonzero)
    assert kind(evidence=evidence, f=f) == expected


def test_a_rollback_forgets_the_discarded_models() -> None:
    evidence = reported([(1, INF)])

    assert kind(evidence=evidence.after_rollback(1)) == "unchecked"
    assert kind(evidence=evidence.after_rollback(0)) == "untrained"


def test_the_evidence_survives_a_checkpoint() -> None:
    evidence = reported([(1, INF), (2, 0.5)])
    assert from_json_values(to_json_values(evidence), TrainingEvidence) == evidence


@pytest.mark.parametrize(
    ("skipped", "max_skipped", "fails"),
    [
        (0, 0.0, False),
        (1, 0.0, True),
        (2, 0.2, False),
        (3, 0.2, True),
        (9, 1, False),
        (10, 1, True),
    ],
)
def test_the_share_of_skipped_rounds_decides(skipped: int, max_skipped: float, fails: bool) -> None:
    rounds = SkippedRounds(skipped, last="too few replies") if skipped else None
    facts: dict[str, Any] = {"skipped": rounds, "max_skipped": max_skipped}

    assert (kind(**facts) == "skipped") is fails
    assert kind(**facts, failure=RoundError("by SIGTERM")) == "stopped"  # it keeps its reason


def test_a_run_that_cannot_be_resumed_has_failed() -> None:
    verdict = judge(failure=RoundError("no reports"), is_resumable=False).verdict
    assert (verdict.kind, verdict.reason, verdict.exit_status) == ("failed", "no reports", 1)


@pytest.mark.parametrize("position", range(4))
def test_an_overflowing_local_loss_cannot_hide_a_worse_model(position: int) -> None:
    devices: list[Ends] = [(1, 50)] * 3
    devices.insert(position, (1e308, INF))

    assert kind(evidence=reported(devices, "local/loss"), f=1, count=4) == "worse"


@pytest.mark.parametrize("lie", [(1, 1000), (1, INF)])
def test_the_reports_of_departed_devices_do_not_count(lie: Ends) -> None:
    evidence = reported([lie, lie, (2, 1)])

    verdict, warnings = judge(evidence=evidence, count=3, departed=(0, 1))

    assert (verdict.kind, warnings) == ("trained", [])
    assert not stops(evidence, count=3, departed=(0, 1))


def test_departed_devices_are_not_needed_as_witnesses() -> None:
    # With f = 1, four devices need three witnesses, and three devices need two.
    evidence = reported([(1, INF)] * 2)

    assert not stops(evidence, f=1, count=4)
    assert stops(evidence, f=1, count=4, departed=(3,))
    assert kind(evidence=evidence, f=1, count=4, departed=(3,)) == "diverged"


# A loss of 1,000 is better once it has fallen by 0.01%. A clear change is one of 20%.
@pytest.mark.parametrize(
    ("finding", "limit", "sign"),
    [("is_better", 999.9, -1), ("is_clearly_better", 800, -1), ("is_clearly_worse", 1200, 1)],
)
def test_each_finding_trims_exactly_f_devices(finding: str, limit: float, sign: int) -> None:
    # The mean margin is positive only if exactly one value is dropped at each end.
    margins = [-100, -1, -1, -1, 0.5, 10, 10]
    evidence = reported([(1000, limit + sign * margin) for margin in margins])
    losses = evidence.by_metric(departed=())["loss"]

    (change,) = reported_changes({"site_loss": losses}, Evaluation(), f=1)

    assert getattr(change, finding)


@pytest.mark.parametrize(("compared", "expected"), [(2, "unchecked"), (3, "trained")])
def test_a_change_needs_more_than_f_devices_with_two_values(compared: int, expected: str) -> None:
    devices: list[Ends] = [(2, 1)] * compared
    devices += [(None, 1)] * (5 - compared)

    assert kind(evidence=reported(devices), f=2, count=5) == expected


def test_at_most_2f_values_are_trimmed_to_their_median() -> None:
    evidence = reported([(10 * loss, loss) for loss in (1, 2, 4, 100)])

    assert "from 30 to 3" in judge(evidence=evidence, f=2, count=5).verdict.reason
