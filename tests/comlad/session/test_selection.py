"""The best model and early stopping."""

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import pytest
from expected_errors import raises
from samples import small

from comlad.errors import ConfigError
from comlad.rounds import ServerState
from comlad.runs import Evaluation, SiteEvaluation
from comlad.session._selection import Selection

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
        sites = SiteEvaluation({**reports, 4: attack(t)}, frozenset(range(5)), 1)
        selection = selection.after_site_evaluation(ServerState(t, MODEL), sites)
        t = t + 1

    assert selection.best is not None
    assert (selection.best.rounds, t - 1) == (6, 9)


def test_counts_evaluations_that_improve_too_little_or_are_not_finite() -> None:
    selection = Selection(Evaluation(minimize="a", patience=3, min_delta=0.1))

    for t, value in enumerate([1.0, 0.95, 0.8, 0.75, None, 0.8]):
        assert not selection.should_stop
        selection = selection.after_server_evaluation(ServerState(t, MODEL), {"a": value})

    assert selection.should_stop
    assert selection.summary() == {"best": {"metric": "a", "value": 0.8, "rounds": 2}}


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
    ],
)
def test_refuses_invalid_settings(table: dict[str, Any], key: str) -> None:
    with pytest.raises(ConfigError, match=key):
        Evaluation(**table)


def test_refuses_a_metric_that_the_server_lacks() -> None:
    with raises("unknown-name"):
        small(evaluation={"maximize": "accuracy"})
