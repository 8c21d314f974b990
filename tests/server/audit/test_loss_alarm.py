"""The loss alarm catches brief attacks, drops no update, and has a bounded cost."""

import math
from collections.abc import Iterable
from itertools import accumulate, count
from operator import mul
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from support.audit_samples import auditor_of, finish, resume, with_lies
from support.expected_errors import raises
from support.miscomputing import at_first, miscompute
from support.overrides import with_assignments

from comlad.experiment.toml_tables import read_experiment
from comlad.rounds.arithmetic import ArithmeticProbe
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.audit.loss_alarm import LossAlarm, SampleLoss
from comlad_server.records.round_record import RoundRecord
from comlad_server.setup.features.audits import _whole_loss
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.session import Session

# Only the alarm can cause an audit.
TABLES = {
    "rounds": 4,
    "devices": {"count": 10, "tolerate": 3},
    "problem": {"kind": "softmax-regression", "split": "iid", "split_among": "all"},
    "aggregator": {"kind": "mean"},
    "step": {"learning_rate": 0.5},
    "evaluation": {"every": 100},
    "audit": {"per_round": 1e-9, "closing": 0},
}


def experiment(*assignments: str) -> PreparedRun:
    return prepare(read_experiment(with_assignments(TABLES, assignments)))


def audit_counts(records: Iterable[RoundRecord]) -> list[int]:
    return [len(each.participation.audit.audited) for each in records if each.participation.audit]


def test_catches_an_attack_that_erases_only_the_early_progress() -> None:
    """Equal huge weights give all classes the same score, so the loss returns to log 10."""
    attack = 'attack={kind="constant", value=1e20, schedule={rounds=[3]}}'
    simulation = Simulation(experiment("devices.byzantine=3", attack))

    finish(simulation)

    assert [rollback.restored for rollback in simulation.session.totals.rollbacks] == [3]


def with_jumps(patch: pytest.MonkeyPatch, factors: dict[int, float]) -> None:
    """Let the alarm see a constant loss, which the steps of some rounds multiply by a factor."""
    losses = accumulate((factors.get(round, 1) for round in count()), mul, initial=1.0)
    sample_loss = SampleLoss(lambda _: next(losses), cost=0)
    patch.setattr("comlad_server.setup.features.audits._sample_loss", lambda *_: sample_loss)


def restored_rounds(simulation: Simulation) -> list[int | None]:
    finish(simulation)
    return [rollback.restored for rollback in simulation.session.totals.rollbacks]


@pytest.mark.parametrize("round", [0, 3])
def test_removes_a_single_harmful_round_and_replays_that(round: int) -> None:
    attack = {"kind": "ipm", "epsilon": 1e4, "schedule": {"rounds": [round]}}
    prepared = with_lies({}, "devices.byzantine=[1, 3]", attack=attack)
    simulation = Simulation(prepared)

    records = finish(simulation)

    assert [record.round for record in records if "loss_alarm" in record.hooks] == [round]
    (rollback,) = simulation.session.totals.rollbacks
    assert (rollback.devices, rollback.restored) == ([1, 3], round)
    participation = [record.participation for record in records]
    replayed = finish(Simulation(prepared, participation=participation))
    assert [record.participation for record in replayed] == participation
    assert not any(record.hooks for record in replayed)


def test_false_alarms_change_no_model(monkeypatch: pytest.MonkeyPatch) -> None:
    prepared = with_lies({}, "audit.rollback=false")
    quiet = Simulation(prepared)
    assert audit_counts(finish(quiet)) == [0] * 4
    with_jumps(monkeypatch, {1: 2, 2: 100})
    alarmed = Simulation(prepared)

    assert audit_counts(finish(alarmed)) == [0, 5, 5, 0]
    assert np.array_equal(alarmed.session.state.model, quiet.session.state.model)


def test_a_rejected_decoy_does_not_end_the_check_of_earlier_rounds(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with_jumps(monkeypatch, {3: 2})
    prepared = with_lies({(4, 2): -1, (0, 3): math.nan}, "audit.closing=1")

    assert restored_rounds(Simulation(prepared)) == [2]


@pytest.mark.parametrize(("delay", "restored"), [(1, [0]), (3, [0]), (4, [])])
def test_traces_severe_damage_back_three_rounds(
    monkeypatch: pytest.MonkeyPatch, delay: int, restored: list[int]
) -> None:
    with_jumps(monkeypatch, {delay: 2})
    simulation = Simulation(with_lies({(1, 0): -1}, f"rounds={delay + 1}"))

    assert restored_rounds(simulation) == restored
    assert [each.recomputed for each in simulation.session.totals.rollbacks] == [0] * len(restored)


@pytest.mark.parametrize(("change", "restored"), [(None, [1]), ("rounds", []), ("hardware", [])])
def test_traces_damage_back_across_restarts_that_change_nothing(
    monkeypatch: pytest.MonkeyPatch, change: str | None, restored: list[int]
) -> None:
    """After a change, a mismatch with an earlier reply would prove nothing."""
    with_jumps(monkeypatch, {3: 2})
    lies = {(1, 1): -1}
    simulation = Simulation(with_lies(lies))
    finish(simulation, until=2)
    if change == "hardware":
        monkeypatch.setattr(ArithmeticProbe, "fingerprint", lambda *_: b"different rounding")
    changed = with_lies(lies, rounds=5 if change == "rounds" else 4)
    simulation = resume(simulation, changed)
    finish(simulation, until=3)

    assert restored_rounds(resume(simulation, changed)) == restored


@pytest.mark.parametrize(("faults", "kinds"), [(1, []), (3, []), (4, ["earlier"])])
def test_an_earlier_reply_must_fail_four_recomputations(
    monkeypatch: pytest.MonkeyPatch, faults: int, kinds: list[str]
) -> None:
    with_jumps(monkeypatch, {1: 2})
    miscompute(monkeypatch, at_first(faults, device=4, round=0))
    simulation = Simulation(with_lies({}))

    finish(simulation, until=2)

    auditor = auditor_of(simulation)
    assert [finding.kind for finding in auditor.sanctions.findings] == kinds
    assert auditor.confirmation.miscomputations == (0 if kinds else 1)


def test_a_custom_objective_may_report_its_loss_only_as_a_metric() -> None:
    objective = Mock(loss=lambda _: None, evaluate=lambda _: {"loss": 2.5})
    assert _whole_loss(objective, np.zeros(1)) == 2.5

    objective.evaluate = lambda _: {"accuracy": 1.0}
    with raises("missing", "audit"):
        _whole_loss(objective, np.zeros(1))


def test_a_server_draws_secret_samples() -> None:
    prepared = experiment()
    model = np.random.default_rng(0).normal(size=prepared.objective.dimension)

    def sample_loss(**options: Any) -> float:
        hooks = Session(prepared, **options).hooks
        return next(hook for hook in hooks if isinstance(hook, LossAlarm))._loss(model)

    assert sample_loss() == sample_loss() != sample_loss(entropy=lambda _: 1234)


@pytest.mark.parametrize(("batch_size", "loss_s"), [(1, 3), (32, 1), (140, 0.25)])
def test_the_simulated_clock_charges_for_the_losses(batch_size: int, loss_s: float) -> None:
    """The alarm takes 3, 32 and 35 samples, and a forward pass is a third of a gradient."""
    settings = "rounds=1", "step.learning_rate=1e-6", "network.compute_s=3"

    (record,) = finish(Simulation(experiment(*settings, f"sampling.batch_size={batch_size}")))

    assert record.simulated_seconds == pytest.approx(3 + 2 * loss_s)


def overflowing(round: int, *assignments: str) -> Simulation:
    """A run whose attacker makes the squared error overflow, and that evaluates every round."""
    return Simulation(with_lies({(1, round): 1e200}, "evaluation.every=1", *assignments))


@pytest.mark.parametrize("round", [1, 3])
def test_an_infinite_loss_waits_for_the_rollback(round: int) -> None:
    simulation = overflowing(round)

    records = finish(simulation)

    assert [record.round for record in records if record.metrics["loss"] is None] == [round]
    assert simulation.session.progress.failure is None


def test_an_infinite_loss_ends_a_run_without_rollback() -> None:
    simulation = overflowing(1, "audit.rollback=false")

    assert finish(simulation)[-1].round == 1
    assert not simulation.session.progress.is_resumable
