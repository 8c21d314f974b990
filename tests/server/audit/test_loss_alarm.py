"""The loss alarm catches brief attacks, drops no update, and has a bounded cost."""

import json
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, count
from operator import mul
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from support.expected_errors import raises
from support.miscomputing import at_first, miscompute
from support.overrides import with_assignments

from comlad.algorithms.attacks import View
from comlad.algorithms.estimators import Vector
from comlad.experiment import read_experiment
from comlad.rounds import ArithmeticProbe, ServerState
from comlad_lab.engines.inprocess import Simulation
from comlad_server.audit import Auditor, LossAlarm, SampleLoss
from comlad_server.hooks import Compute
from comlad_server.records import RoundRecord
from comlad_server.session import Session
from comlad_server.setup import PreparedRun, prepare
from comlad_server.setup._features.audits import Audits, _whole_loss

# Only the alarm can cause an audit.
TABLES = {
    "rounds": 20,
    "devices": {"count": 10, "tolerate": 3},
    "problem": {"kind": "softmax-regression", "split": "iid", "split_among": "all"},
    "aggregator": {"kind": "mean"},
    "step": {"learning_rate": 0.5},
    "evaluation": {"every": 100},
    "audit": {"per_round": 1e-9, "closing": 0},
}
# The loss has risen once, so its changes count as noise. The tolerance ends at 6 × 0.01.
FALLING = [1.98, *(1.99 - 0.01 * round for round in range(10))]


def experiment(*assignments: str) -> PreparedRun:
    return prepare(read_experiment(with_assignments(TABLES, assignments)))


def burst(round: int) -> list[str]:
    attack = f'attack={{kind="ipm", epsilon=300, schedule={{rounds=[{round}]}}}}'
    return ["devices.byzantine=[2, 5, 8]", attack]


def finish(simulation: Simulation) -> list[RoundRecord]:
    records = []
    while not simulation.session.progress.is_over:
        records.append(simulation.record(simulation.run_round()))
    return records


def audit_counts(records: Iterable[RoundRecord]) -> list[int]:
    return [len(each.participation.audit.audited) for each in records if each.participation.audit]


def alarming_rounds(losses: Sequence[float]) -> list[int]:
    """The rounds with an alarm, if round t moves the loss from `losses[t]` to `losses[t + 1]`."""
    sample_loss = SampleLoss(lambda model: model[0], cost=0)
    alarm = LossAlarm(lambda _: sample_loss, seed=0, participants=10)
    states = [ServerState(round, np.array([loss])) for round, loss in enumerate(losses)]

    rounds = []
    for round in range(len(losses) - 1):
        alarm.opened(Mock(), states[round], Mock())
        alarm.closed(states[round + 1], {})
        for item in alarm.work_after_close():
            assert isinstance(item, Compute)
            item.function()
        if alarm.is_raised:
            rounds.append(round)
    return rounds


@pytest.mark.parametrize("unit", [1e-9, 1, 1e9])
@pytest.mark.parametrize(
    ("losses", "rounds"),
    [
        pytest.param([*FALLING, 1.95], [], id="within the tolerance"),
        pytest.param([*FALLING, 1.97], [10], id="beyond the tolerance"),
        pytest.param([*FALLING, 1.925, 1.95, 1.975], [12], id="small rises add up"),
        pytest.param([*FALLING, 3, 3, 3.1], [10, 12], id="one outlier widens nothing"),
        pytest.param([*FALLING, math.nan, math.nan], [10], id="not finite"),
        pytest.param([2, 2.1], [0], id="the first round"),
        pytest.param([4, 3, 2.5, 2.2, 2.3], [3], id="fast progress is not noise"),
        pytest.param([2, 1.7, 2, 1.6, 2.1, 1.7, 2], [1], id="only the first rise of a noisy run"),
        pytest.param([-2, -2, -1.99, -1.9], [2], id="negative losses"),
    ],
)
def test_derives_the_threshold_from_the_run(
    losses: list[float], rounds: list[int], unit: float
) -> None:
    assert alarming_rounds([unit * loss for loss in losses]) == rounds


@pytest.mark.parametrize("round", [0, 12, 19])
def test_removes_a_single_harmful_round(round: int) -> None:
    simulation = Simulation(experiment(*burst(round)))

    records = finish(simulation)

    assert [record.round for record in records if "loss_alarm" in record.hooks] == [round]
    (rollback,) = simulation.session.totals.rollbacks
    assert (rollback.devices, rollback.restored) == ([2, 5, 8], round)


def test_catches_an_attack_that_erases_only_the_early_progress() -> None:
    """Equal huge weights give all classes the same score, so the loss returns to log 10."""
    attack = 'attack={kind="constant", value=1e20, schedule={rounds=[3]}}'
    simulation = Simulation(experiment("devices.byzantine=3", attack))

    finish(simulation)

    assert [rollback.restored for rollback in simulation.session.totals.rollbacks] == [3]


def test_a_discarded_step_does_not_widen_the_tolerance(monkeypatch: pytest.MonkeyPatch) -> None:
    """Round 3 is attacked, round 4 restores the loss of 7, and round 5 raises it slightly."""
    losses = iter([10, 9, 8, 7, 20, 7])
    sample_loss = SampleLoss(lambda _: next(losses, 7.5), cost=0)
    monkeypatch.setattr(Audits, "_sample_loss", lambda *_: sample_loss)

    records = finish(Simulation(experiment(*burst(3))))

    assert [record.round for record in records if "loss_alarm" in record.hooks] == [3, 5]


@pytest.mark.parametrize("stop", [12, 13, 14])
def test_a_restart_and_a_replay_change_no_audit(stop: int) -> None:
    prepared = experiment(*burst(12))
    expected = [record.participation for record in finish(Simulation(prepared))]
    first = Simulation(prepared)
    for _ in range(stop):
        first.record(first.run_round())
    snapshot = first.snapshot()
    values = json.loads(json.dumps(snapshot.values, allow_nan=False))

    resumed = finish(Simulation(prepared, snapshot=replace(snapshot, values=values)))
    replayed = finish(Simulation(prepared, participation=expected))

    audits = [participation.audit for participation in expected]
    assert [record.participation.audit for record in resumed] == audits[stop:]
    assert [record.participation.audit for record in replayed] == audits


def test_false_alarms_change_no_model_and_stay_within_their_budget(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    quiet = Simulation(experiment())
    assert sum(audit_counts(finish(quiet))) == 0
    exponents = count()
    exploding = SampleLoss(lambda _: 10.0 ** next(exponents), cost=0)
    monkeypatch.setattr(Audits, "_sample_loss", lambda *_: exploding)
    alarmed = Simulation(experiment())

    records = finish(alarmed)

    # The budget starts at 7 n, and has earned 8 / 4 more audits by round 7.
    assert audit_counts(records) == [10] * 7 + [2] + [1] * 12
    assert np.array_equal(alarmed.session.state.model, quiet.session.state.model)


def with_jumps(patch: pytest.MonkeyPatch, factors: dict[int, float]) -> None:
    """Let the alarm see a constant loss, which the steps of some rounds multiply by a factor."""
    losses = accumulate((factors.get(round, 1) for round in count()), mul, initial=1.0)
    sample_loss = SampleLoss(lambda _: next(losses), cost=0)
    patch.setattr(Audits, "_sample_loss", lambda *_: sample_loss)


def test_mild_alarms_cannot_use_up_the_audits_of_a_severe_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with_jumps(monkeypatch, {2: 1.1, 4: 1.1, 6: 1.1, 8: 2})

    counts = audit_counts(finish(Simulation(experiment())))

    assert counts[2:9:2] == [10, 10, 1, 10]


def test_noise_cannot_use_up_the_audits_of_a_far_larger_rise(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The loss doubles for one round, three times. Two of these alarms empty the overdraft."""
    with_jumps(monkeypatch, {4: 2, 5: 0.5, 9: 2, 10: 0.5, 14: 2, 15: 0.5, 18: 100})

    counts = audit_counts(finish(Simulation(experiment())))

    assert (counts[14], counts[18]) == (1, 10)


@dataclass(frozen=True)
class LieAndDecoy:
    """Device 8 lies in round 18, and device 0 sends an invalid reply in round 19."""

    def __call__(self, view: View) -> Vector:
        factors = {(8, 18): -1.0, (0, 19): math.nan}
        return factors.get((view.device, view.round), 1.0) * view.honest


def test_a_rejected_decoy_does_not_end_the_check_of_earlier_rounds(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with_jumps(monkeypatch, {19: 2})
    settings = "devices.byzantine=[0, 8]", "attack.kind=zero", "audit.closing=1"
    attacked = replace(experiment(*settings).experiment, attack=LieAndDecoy())
    simulation = Simulation(prepare(attacked))

    finish(simulation)

    assert [rollback.restored for rollback in simulation.session.totals.rollbacks] == [18]


@pytest.mark.parametrize(("delay", "restored"), [(1, [8]), (3, [8]), (4, [])])
def test_traces_severe_damage_back_three_rounds(
    monkeypatch: pytest.MonkeyPatch, delay: int, restored: list[int]
) -> None:
    with_jumps(monkeypatch, {8 + delay: 2})
    prepared = experiment(*burst(8))
    simulation = Simulation(prepared)

    participation = [record.participation for record in finish(simulation)]

    assert [rollback.restored for rollback in simulation.session.totals.rollbacks] == restored
    replay = Simulation(prepared, participation=participation)
    finish(replay)
    assert np.array_equal(replay.session.state.model, simulation.session.state.model)


@pytest.mark.parametrize(("change", "restored"), [(None, [8]), ("rounds", []), ("hardware", [])])
def test_traces_damage_back_across_a_restart_that_changes_nothing(
    monkeypatch: pytest.MonkeyPatch, change: str | None, restored: list[int]
) -> None:
    """After a change, a mismatch with an earlier reply would prove nothing."""
    with_jumps(monkeypatch, {9: 2})
    first = Simulation(experiment(*burst(8)))
    for _ in range(9):
        first.record(first.run_round())
    if change == "hardware":
        monkeypatch.setattr(ArithmeticProbe, "fingerprint", lambda *_: b"different rounding")
    rounds = 21 if change == "rounds" else 20
    resumed = Simulation(experiment(*burst(8), f"rounds={rounds}"), snapshot=first.snapshot())

    finish(resumed)

    assert [rollback.restored for rollback in resumed.session.totals.rollbacks] == restored


def test_a_miscomputed_earlier_round_bans_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    with_jumps(monkeypatch, {9: 2})
    miscompute(monkeypatch, at_first(3, device=4, round=8))
    simulation = Simulation(experiment())

    finish(simulation)

    auditor = next(hook for hook in simulation.session.hooks if isinstance(hook, Auditor))
    assert (auditor.sanctions.findings, auditor.confirmation.miscomputations) == ([], 1)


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
    """A run whose attackers make the squared error overflow, and that evaluates every round."""
    attack = f'attack={{kind="constant", value=1e200, schedule={{rounds=[{round}]}}}}'
    problem = 'problem={kind="ridge-regression", data="diabetes"}'
    settings = "devices.byzantine=3", "step.learning_rate=0.1", "evaluation.every=1"
    return Simulation(experiment(attack, problem, *settings, *assignments))


@pytest.mark.parametrize("round", [5, 19])
def test_an_infinite_loss_waits_for_the_rollback(round: int) -> None:
    simulation = overflowing(round)

    records = finish(simulation)

    assert [record.round for record in records if record.metrics["loss"] is None] == [round]
    assert simulation.session.progress.failure is None


def test_an_infinite_loss_ends_a_run_without_rollback() -> None:
    simulation = overflowing(5, "audit.rollback=false")

    assert finish(simulation)[-1].round == 5
    assert not simulation.session.progress.is_resumable
