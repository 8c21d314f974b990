"""The best model and early stopping."""

import json
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises
from support.notices import only_notice
from support.samples import script_problem, small

from comlad.errors import ConfigError, Notice
from comlad.experiment.toml_tables import read_experiment
from comlad.rounds.evaluation import Evaluation, MetricReport
from comlad.rounds.plan import ServerState
from comlad_server.monitoring.advice.best_model import _coverage_warnings
from comlad_server.monitoring.advice.during import RunAdvisor
from comlad_server.records.metrics import DeviceEvaluation
from comlad_server.records.notices import RunNotices
from comlad_server.records.summary import BestModel
from comlad_server.setup.prepare import prepare
from comlad_server.training.progress.best_model import Selection
from comlad_server.training.round_phases import RoundClaims
from comlad_server.training.session import Session

MODEL = np.zeros(1)
Attack = Callable[[int], Mapping[str, float]]
ATTACKS: dict[str, Attack] = {
    "silent": lambda t: {},
    "high at first": lambda t: {"dice": 1e9 if t == 0 else -1e9},
    "ever higher": lambda t: {"dice": 10.0**t - 5},
    "alternating": lambda t: {"dice": (-1) ** t * 1e9},
    "only at first": lambda t: {} if t else {"dice": 1e9},
}


@pytest.mark.parametrize("attack", ATTACKS.values(), ids=ATTACKS)
def test_an_attacker_can_neither_force_nor_block_the_stop(attack: Attack) -> None:
    selection = Selection(Evaluation(maximize="site_dice", patience=3))
    t = 0

    while not selection.should_stop and t < 20:
        # The sites differ by much more than they improve; all of them peak after 6 rounds.
        reports = {i: {"dice": 0.2 * i - abs(t - 6) / 1000} for i in range(4)}
        sites = DeviceEvaluation({**reports, 4: attack(t)}, frozenset(range(5)), 1)
        selection = selection.after_device_evaluation(ServerState(t, MODEL), sites)
        t = t + 1

    assert selection.best is not None
    assert (selection.best.rounds, t - 1) == (6, 9)


def scored(history: list[dict[int, float]], f: int = 0, **options: Any) -> Selection:
    """The selection after one evaluation for each entry, with a resume after each."""
    settings = Evaluation(maximize="site_dice", patience=3)
    selection = Selection(settings)
    everyone = frozenset(device for values in history for device in values)
    for t, values in enumerate(history):
        reports = {device: {"dice": value} for device, value in values.items()}
        sites = DeviceEvaluation(reports, everyone, f)
        selection = selection.after_device_evaluation(ServerState(t, MODEL), sites, **options)
        saved = selection.state()
        values_on_disk = json.loads(json.dumps(saved.values))
        selection = Selection(settings).restored(saved._replace(values=values_on_disk))
    return selection


def best_round(selection: Selection) -> int | None:
    return None if selection.best is None else selection.best.rounds


def warnings_about(selection: Selection) -> list[Notice]:
    return list(_coverage_warnings(selection, already_named=()))


@pytest.mark.parametrize("later", [0.99, 0.5], ids=["better", "worse"])
def test_ignores_evaluations_after_a_device_has_left(later: float) -> None:
    selection = scored([{0: 0.9, 1: 0.9, 2: 0.9}, *[{1: later, 2: later}] * 4])

    assert best_round(selection) == 0
    assert not selection.should_stop
    warning = only_notice(warnings_about(selection), "metrics-lack-devices")
    assert "4 of the evaluations" in warning.text
    assert warning.devices == (0,)


def test_continues_the_selection_when_the_device_returns_or_is_excluded() -> None:
    history = [{0: 0.8, 1: 0.8}, {1: 0.99}]

    assert best_round(scored([*history, {0: 0.9, 1: 0.9}])) == 2
    assert best_round(scored([*history, {0: 0.7, 1: 0.7}])) == 0
    assert best_round(scored(history, departed={0})) == 1


def test_stops_warning_once_the_missing_device_is_retired() -> None:
    selection = scored([{0: 0.8, 1: 0.8}, {1: 0.9}])
    sites = DeviceEvaluation({1: {"dice": 0.9}}, frozenset({1}), 0)

    selection = selection.after_device_evaluation(ServerState(2, MODEL), sites, departed={0})

    assert warnings_about(selection) == []


def test_a_score_without_a_late_device_does_not_block_later_models() -> None:
    history = [{1: 0.99}, {0: 0.8, 1: 0.8}]

    assert best_round(scored(history)) == 1
    assert warnings_about(scored(history)) == []
    # The final model is saved anyway, so the earlier one is kept, but not silently.
    assert best_round(scored(history, is_final=True)) == 0
    warning = only_notice(warnings_about(scored(history, is_final=True)), "metrics-lack-devices")
    assert "1 of the 2 devices" in warning.text


@pytest.mark.parametrize("attack_rounds", [{0}, {5}, {0, 2, 4}, {1, 3, 5}])
def test_an_attacker_can_neither_freeze_nor_restart_the_selection(attack_rounds: set[int]) -> None:
    history = [dict.fromkeys(range(4), -abs(t - 3.0)) for t in range(6)]
    for t in attack_rounds:
        history[t][4] = 1e9

    selection = scored(history, f=1)

    assert (best_round(selection), selection.evaluations_since_best) == (3, 2)


def test_tolerated_absences_do_not_add_up() -> None:
    history = [dict.fromkeys(range(7 - t), float(t)) for t in range(4)]

    selection = scored(history, f=1)

    assert best_round(selection) == 1
    ignored, warning = warnings_about(selection)
    assert ignored.code == warning.code == "metrics-lack-devices"
    assert "6 of the 7 devices" in warning.text


def test_compares_samples_of_the_devices_but_states_the_coverage() -> None:
    selection = scored([{0: 0.5, 1: 0.5}, {1: 0.6, 2: 0.6}], expects_all=False)

    assert best_round(selection) == 1
    warning = only_notice(warnings_about(selection), "metrics-lack-devices")
    assert "2 of the 3 devices" in warning.text


def test_does_not_repeat_the_coverage_of_the_final_model() -> None:
    selection = scored([{0: 0.5, 1: 0.5}, {1: 0.6, 2: 0.6}], expects_all=False)

    warnings = list(_coverage_warnings(selection, already_named={0}))

    assert warnings == []


def test_warns_once_during_a_run_of_a_metric_that_never_arrives(
    caplog: pytest.LogCaptureFixture,
) -> None:
    tables = {
        "rounds": 10,
        "devices": {"count": 3},
        "problem": script_problem(),
        "step": {"learning_rate": 0.1},
        "evaluation": {"maximize": "site_dise", "patience": 3, "every": 1},
    }
    prepared = prepare(read_experiment(tables))
    session = Session(prepared)
    advisor = RunAdvisor(prepared.experiment, RunNotices(lambda _: None))

    for round in range(10):
        opened = session.open_round()
        claims = RoundClaims(reports=dict.fromkeys(range(3), MetricReport(round, {"dice": 0.5})))
        record = session.progress.record(session.close_round(opened, claims))
        for event in session.progress.problems_after(record):
            advisor.observe(event)

    (message,) = caplog.messages
    assert "too few finite values of site_dise (site metrics: site_dice)" in message


def test_counts_evaluations_that_improve_too_little_or_are_not_finite() -> None:
    selection = Selection(Evaluation(minimize="a", patience=3, min_delta=0.1))

    for t, value in enumerate([1.0, 0.95, 0.8, 0.75, None, 0.8]):
        assert not selection.should_stop
        selection = selection.after_server_evaluation(ServerState(t, MODEL), {"a": value})

    assert selection.should_stop
    assert selection.summary() == BestModel(metric="a", value=0.8, rounds=2)


def test_forgets_a_saved_model_that_a_different_metric_selected() -> None:
    saved = (
        Selection(Evaluation(minimize="a"))
        .after_server_evaluation(ServerState(1, MODEL), {"a": 1.0})
        .state()
    )

    assert Selection(Evaluation(minimize="a", patience=2)).restored(saved).best is not None
    assert Selection(Evaluation(maximize="a")).restored(saved).best is None


@pytest.mark.parametrize(
    ("table", "key"),
    [
        ({"patience": 2}, "patience"),
        ({"minimize": "a", "patience": 0}, "patience"),
        ({"minimize": "a", "maximize": "b"}, "maximize"),
        ({"minimize": "a", "min_delta": -1}, "min_delta"),
        ({"maximize": "site_local/accuracy"}, "maximize"),
    ],
)
def test_refuses_invalid_settings(table: dict[str, Any], key: str) -> None:
    with pytest.raises(ConfigError, match=key):
        Evaluation(**table)


def test_refuses_a_metric_that_the_server_lacks() -> None:
    with raises("unknown-name"):
        small(evaluation={"maximize": "accuracy"})
