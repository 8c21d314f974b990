"""The standard suite's late burst in whole runs."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.parity import compare_engines

import comlad
from comlad.algorithms.attacks import View, standard_attacks
from comlad.algorithms.attacks._max_loss import MaxLoss, _learning_rate
from comlad.errors import ConfigError
from comlad.experiment.toml_tables import read_experiment
from comlad_server.setup.prepare import prepare

BURST: dict[str, Any] = {
    "rounds": 6,
    "devices": {"count": 7, "byzantine": 2},
    "problem": {"kind": "softmax-regression", "data": "digits"},
    "aggregator": {"kind": "mean", "before": [{"kind": "arc"}]},
    "attack": standard_attacks()["late burst"],
    "step": {"learning_rate": 0.5},
}
VARIANTS: dict[str, dict[str, Any]] = {
    "gradients": {},
    "error feedback": {"estimator": {"kind": "ef21"}, "compressor": {"kind": "top-k", "keep": 0.3}},
    "sampled": {"devices": {"count": 7, "byzantine": 2, "per_round": 6}},
}
Searches = list[tuple[View, Any]]


@pytest.fixture
def searches(monkeypatch: pytest.MonkeyPatch) -> Searches:
    """The view and the result of every search."""
    recorded: Searches = []
    search = MaxLoss._most_damaging

    def record(attack: MaxLoss, view: View) -> Any:
        sent = search(attack, view)
        recorded.append((view, sent))
        return sent

    monkeypatch.setattr(MaxLoss, "_most_damaging", record)
    return recorded


@pytest.mark.parametrize(("rounds", "expected"), [(1, [0]), (2, [0, 1]), (6, [3, 4, 5])])
def test_searches_once_in_each_of_the_last_three_rounds(
    rounds: int, expected: list[int], searches: Searches
) -> None:
    tables = BURST | {"rounds": rounds}
    prepared = prepare(read_experiment(tables))

    comlad.run(tables, progress=False)

    assert [view.round for view, _ in searches] == expected
    assert [round for round in range(10) if prepared.attacking_devices(round)] == expected


@pytest.mark.parametrize("variant", VARIANTS)
def test_raises_the_loss_only_during_the_burst(variant: str) -> None:
    tables = BURST | VARIANTS[variant]
    never = {"attack": {"kind": "zero", "schedule": {"probability": 0.0}}}

    attacked = comlad.run(tables, progress=False).rounds["loss"]
    honest = comlad.run(tables | never, progress=False).rounds["loss"]

    assert np.sign(attacked - honest).tolist() == [0, 0, 0, 1, 1, 1]


def test_passes_every_audit_before_the_burst() -> None:
    run = comlad.run(BURST, {"audit.per_round": 7}, progress=False)

    assert [caught["round"] for caught in run.summary["audit"]["caught"]] == [3, 3]


@pytest.mark.parametrize("before", [[], [{"kind": "arc"}]], ids=["unclipped", "clipped"])
def test_sends_an_honest_length_to_a_mean(before: list[Any], searches: Searches) -> None:
    comlad.run(BURST, {"aggregator.before": before}, progress=False)

    # The median of all seven norms is at most the fourth of the five honest ones.
    expected = [sorted(view.honest_vectors.norms)[3] for view, _ in searches]
    assert [np.linalg.norm(sent) for _, sent in searches] == pytest.approx(expected)


def test_infers_the_learning_rate_from_the_previous_step(searches: Searches) -> None:
    comlad.run(BURST, {"aggregator.before": []}, progress=False)

    last_view, _ = searches[-1]
    assert _learning_rate(last_view) == pytest.approx(0.5)


def test_hides_from_a_rule_that_drops_outliers(searches: Searches) -> None:
    comlad.run(BURST | {"aggregator": {"kind": "krum"}}, {"problem.split": "iid"}, progress=False)

    # IID gradients agree, so Krum would never select a reversed one.
    view, sent = searches[0]
    mean = view.honest_vectors.mean
    assert 0 < sent @ mean < mean @ mean


@pytest.mark.parametrize("stop", [3, 4], ids=["before", "during"])
def test_a_resumed_run_has_the_same_burst(stop: int, tmp_path: Path) -> None:
    shortened = {"rounds": stop, "attack.schedule": {"first": 3, "last": 5}}
    comlad.run(BURST, shortened, out=tmp_path, progress=False)

    resumed = comlad.run(BURST, out=tmp_path, resume=True, progress=False)

    assert np.array_equal(resumed.model, comlad.run(BURST, progress=False).model)


def test_extending_a_run_cannot_move_the_burst(tmp_path: Path) -> None:
    comlad.run(BURST, out=tmp_path, progress=False)

    with pytest.raises(ConfigError, match=r"written with \[attack\] schedule = {'first': 3"):
        comlad.run(BURST, {"rounds": 9}, out=tmp_path, resume=True, progress=False)


@pytest.mark.long
@pytest.mark.integration
@pytest.mark.parametrize("variant", VARIANTS)
def test_both_engines_agree(variant: str, tmp_path: Path) -> None:
    compare_engines(prepare(read_experiment(BURST | VARIANTS[variant])), tmp_path, per_process=1)
