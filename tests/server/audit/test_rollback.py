"""Rollbacks in one process. The marker attack shows whether a wrong update is left in a model."""

import json
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import pytest
from scripts.marker_attack import MARKED, Marker, marked
from support.arrival_samples import Timetable
from support.long_cases import long_except
from support.overrides import with_assignments
from support.samples import STATELESS_ESTIMATORS
from support.summaries import session_summary

from comlad.algorithms.attacks import View
from comlad.experiment import read_experiment
from comlad.rounds import MetricReport
from comlad_lab.engines.inprocess import Simulation
from comlad_server.audit import Auditor, LossAlarm
from comlad_server.audit._array_log import ArrayLog
from comlad_server.records import (
    Participation,
    RollbackRecord,
    RoundRecord,
    Summary,
    describe_audits,
)
from comlad_server.setup import PreparedRun, prepare

COMMON_MASK = 'compressor={kind="random-sparsification", keep=0.8, index="common"}'
STATELESS = "local.optimizer.stateless=true"
METHODS = {
    **{kind: [f"estimator.kind={kind}", COMMON_MASK] for kind in STATELESS_ESTIMATORS},
    "adam": ["step.kind=adam", "step.learning_rate=0.01"],
    "minibatches": ["sampling.batch_size=8", COMMON_MASK],
    "local steps": ["local.steps=3", "local.learning_rate=0.1"],
    "quantized downlink": ["downlink.bits=4"],
    "rounded downlink": ["downlink.dtype=float16", "downlink.delta=true"],
    "own subsets": ["coding.load=2", "downlink.permutation=own"],
    "centered clipping": ["aggregator.kind=centered-clipping"],
    "local optimizer": [
        'local={steps=2, optimizer={kind="sgd", learning_rate=0.1, momentum=0.9}}',
        STATELESS,
    ],
    "local decay": [
        'local={steps=2, optimizer={kind="sgd", learning_rate=0.1, linear_decay=true}}',
        STATELESS,
    ],
}


def experiment(rounds: Sequence[int], *assignments: str) -> PreparedRun:
    return prepare(read_experiment(with_assignments(marked(*rounds), assignments)))


def finish(simulation: Simulation, until: float = np.inf) -> list[RoundRecord]:
    lines = []
    while not simulation.session.progress.is_over and simulation.session.state.round < until:
        lines.append(json.dumps(simulation.record(simulation.run_round()).to_json()))
    return [RoundRecord.from_text(line) for line in lines]


def rollbacks(simulation: Simulation) -> list[RollbackRecord]:
    finish(simulation)
    return simulation.session.totals.rollbacks


def is_marked(simulation: Simulation) -> bool:
    finish(simulation)
    return bool(simulation.session.state.model[MARKED].any())


def outcome(simulation: Simulation) -> list[Any]:
    finish(simulation)
    summary = session_summary(simulation.session)
    return [summary[key] for key in ("model_sha256", "rounds", "audit")]


@pytest.mark.parametrize(
    "method", long_except(METHODS, "rosdhb", "adam", "quantized downlink", "centered clipping")
)
def test_removes_a_wrong_update_that_no_audit_saw(method: str) -> None:
    simulation = Simulation(experiment([4, 11], *METHODS[method]))

    assert rollbacks(simulation) == [RollbackRecord(12, [1], 5, True, restored=4, discarded=9)]
    assert simulation.session.state.round == 12 + 9
    assert not is_marked(simulation)


def test_can_be_turned_off_and_then_says_that_wrong_updates_remain() -> None:
    simulation = Simulation(experiment([4, 11], "audit.rollback=false"))

    assert is_marked(simulation)
    assert (
        "may contain wrong"
        in describe_audits(Summary.from_json(session_summary(simulation.session)))[-1]
    )


@pytest.mark.long
@pytest.mark.parametrize("method", ["adam", "rosdhb", "quantized downlink"])
@pytest.mark.parametrize("stop", [6, 12, 13])
def test_resumes_and_replays_to_the_same_model(method: str, stop: int) -> None:
    whole = Simulation(prepared := experiment([4, 11], *METHODS[method]))
    records = finish(whole, stop)
    snapshot = whole.snapshot()
    snapshot = replace(snapshot, values=json.loads(json.dumps(snapshot.values)))
    participation = [record.participation for record in (*records, *finish(whole))]

    assert outcome(Simulation(prepared, snapshot=snapshot)) == outcome(whole)
    assert outcome(Simulation(prepared, participation=participation)) == outcome(whole)


def test_searches_a_history_of_version_0_5_0() -> None:
    """Its rows had a round and a state's round between the device and the local steps."""
    whole = Simulation(prepared := experiment([4, 11], *METHODS["local steps"]))
    finish(whole, 8)
    snapshot = whole.snapshot()
    history = ArrayLog(10**6, snapshot.arrays["hooks/rollback/history"])
    old = ArrayLog(10**6)
    for round in range(8):
        rows = np.insert(history[round]["replies"], [1, 1], [round, 0], axis=1)
        old.append({**history[round], "replies": rows})
    snapshot = replace(snapshot, arrays={**snapshot.arrays, "hooks/rollback/history": old.data})

    assert outcome(Simulation(prepared, snapshot=snapshot)) == outcome(whole)


def test_restores_the_server_optimizer_and_its_schedule() -> None:
    settings = *METHODS["adam"], "step.cosine=true", "audit.reassign=false"
    simulation = Simulation(experiment([4, 11], *settings))
    # Without minibatches or compression, the round number affects only the learning rate.
    absent = [Participation()] * 4 + [Participation(frozenset([1]))] * 8
    reference = Simulation(experiment([99], *settings), participation=absent)

    finish(simulation)
    finish(reference)

    assert np.array_equal(simulation.session.state.model, reference.session.state.model)


@pytest.mark.long
@pytest.mark.parametrize(("megabytes", "restored"), [(0, 0), (0.02, 2)])
def test_repeats_the_rounds_that_do_not_fit_into_the_history(
    megabytes: float, restored: int
) -> None:
    simulation = Simulation(experiment([7, 11], f"audit.history_mb={megabytes}"))
    finish(simulation, 12)

    assert simulation.snapshot().arrays["hooks/rollback/history"].nbytes <= megabytes * 1e6
    (rollback,) = rollbacks(simulation)
    assert (rollback.restored, rollback.found) == (restored, False)
    assert "history_mb" in rollback.sentence
    assert not is_marked(simulation)


def test_keeps_the_model_if_every_wrong_reply_was_rejected() -> None:
    attack = 'attack={kind="non-finite", schedule={first=11}}'

    simulation = Simulation(experiment([0], attack))

    assert rollbacks(simulation) == [RollbackRecord(12, [1], 11, found=False)]
    assert simulation.session.state.round == 13


def test_rolls_back_a_catch_in_the_last_round_without_closing_rounds() -> None:
    simulation = Simulation(experiment([11], "audit.closing=0", "audit.per_round=5"))

    assert [each.restored for each in rollbacks(simulation)] == [11]
    assert not is_marked(simulation)


@dataclass(frozen=True)
class OneAfterAnother:
    """Each attacker lies in the first and the last round of one attempt at the run."""

    def __call__(self, view: View) -> Any:
        return Marker()(view) if view.round - 13 * view.device in (0, 11) else view.honest


def test_each_attacker_forces_at_most_one_rollback() -> None:
    attack = f"attack={{kind='{__file__}:OneAfterAnother'}}"

    simulation = Simulation(experiment([0], attack, "devices.byzantine=[0, 1]"))

    assert [(each.devices, each.discarded) for each in rollbacks(simulation)] == [
        ([0], 13),
        ([1], 13),
    ]
    assert simulation.session.state.round == 12 + 2 * 13
    assert not is_marked(simulation)


def test_searches_through_missing_replies_and_skipped_rounds() -> None:
    participation = [Participation()] * 30
    participation[2] = Participation(frozenset([1]))
    participation[5] = Participation(frozenset([0, 2, 3, 4]))
    settings = *METHODS["rosdhb"], "devices.quorum=3", "devices.too_few=skip"

    simulation = Simulation(experiment([8, 11], *settings), participation=participation)

    assert [each.restored for each in rollbacks(simulation)] == [8]
    assert simulation.session.totals.skipped == 1


def test_rolls_back_a_run_that_draws_its_participants() -> None:
    settings = "devices.count=7", "devices.per_round=4", "audit.per_round=4", *METHODS["rosdhb"]

    simulation = Simulation(experiment(range(6, 12), *settings))

    assert [(each.devices, each.found) for each in rollbacks(simulation)] == [([1], True)]
    assert [each.reason for each in simulation.session.totals.by_device][2:] == [""] * 5
    assert not is_marked(simulation)


@pytest.mark.long
def test_removes_wrong_updates_while_stragglers_miss_rounds() -> None:
    settings = "devices.grace=1.5", "devices.count=7"
    prepared = experiment([6, 7, 8, 9, 10, 11], *settings)
    simulation = Simulation(prepared, arrivals=Timetable([1.0, 1.0, 2.5, 4.5, 1.0, 1.0, 1.0]))

    records = finish(simulation)

    (rollback,) = rollbacks(simulation)
    assert (rollback.restored or 0) >= 6
    assert any(record.participation.too_late for record in records[rollback.round + 1 :])
    assert not is_marked(simulation)
    replay = Simulation(prepared, participation=[record.participation for record in records])
    assert outcome(replay) == outcome(simulation)


def test_reports_the_discarded_rounds_and_their_cost() -> None:
    simulation = Simulation(experiment([4, 11], "coding.load=2", "evaluation.every=1"))

    records = finish(simulation)

    assert records[12].metrics == records[3].metrics
    assert (records[12].update_norm or 0) > 3 * (records[11].update_norm or np.inf)
    summary = session_summary(simulation.session)
    gradients = {"devices": 2 * (12 * 5 + 9 * 4), "audits": 2 * (5 + 4 + 4), "rollbacks": 2 * 5}
    assert summary["audit"]["subset_gradients"] == gradients
    assert summary["bytes"]["up"]["payload"] >= 8 * 650 * (12 * 5 + 9 * 4) / 2
    assert "warnings" not in summary
    totals, cost, _, rollback = describe_audits(Summary.from_json(summary))
    assert totals.endswith("9 rounds discarded")
    assert cost.startswith("228 subset gradients")
    assert rollback.startswith("rolled back 9 rounds in round 12, to before round 4")


def test_forgets_a_best_model_from_a_discarded_round() -> None:
    # The loss falls in every round, so the best model is the last one before the rollback.
    simulation = Simulation(experiment([4, 11], "evaluation.every=1", "evaluation.minimize=loss"))

    finish(simulation, 13)

    assert simulation.session.progress.best is not None
    assert not simulation.session.progress.best.model[MARKED].any()


def test_forgets_a_best_model_that_the_devices_chose_in_a_discarded_round() -> None:
    def reports(round: int) -> dict[int, MetricReport]:
        return dict.fromkeys(range(5), MetricReport(round, {"score": -abs(round - 8.0)}))

    participation = [Participation(reports=reports(round)) for round in range(30)]
    prepared = experiment([4, 11], "evaluation.maximize=site_score")
    simulation = Simulation(prepared, participation=participation)

    finish(simulation)

    assert simulation.session.progress.best is not None
    assert not simulation.session.progress.best.model[MARKED].any()


def test_restores_the_scale_of_the_tolerance(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LossAlarm, "investigation", lambda *_: ())  # the first attack must escape
    attack = 'attack={kind="constant", value=1e9, schedule={rounds=[4, 11]}}'
    problem = 'problem={kind="least-squares", samples=20, dimension=30}'
    simulation = Simulation(experiment([0], attack, problem, "step.learning_rate=1e-3"))
    auditor = next(hook for hook in simulation.session.hooks if isinstance(hook, Auditor))
    first = auditor.scale

    finish(simulation, 12)
    inflated = auditor.scale
    finish(simulation)

    assert auditor.scale < 10 * first < inflated / 1000


def test_a_view_of_the_history_survives_a_rollback() -> None:
    history = ArrayLog(1000)
    for value in range(3):
        history.append({"x": np.full((2, 2), value), "empty": np.zeros((0, 4), np.uint32)})
    saved = history.data

    history.truncate(1)
    history.append({"x": np.full((2, 2), 7)})

    restored = ArrayLog(1000, saved)
    assert [restored[i]["x"][1, 1] for i in range(len(restored))] == [0, 1, 2]
    assert [history[i]["x"][1, 1] for i in range(len(history))] == [0, 7]
