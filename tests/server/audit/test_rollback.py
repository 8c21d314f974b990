"""Rollbacks in one process. The marker attack shows whether a wrong update is left in a model."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest
from support.arrival_samples import Timetable
from support.audit_samples import finish, resume, with_lies
from support.long_cases import long_except
from support.overrides import with_assignments
from support.samples import STATELESS_ESTIMATORS
from support.scripts.marker_attack import MARKED, marked
from support.summaries import session_summary

from comlad.experiment.toml_tables import read_experiment
from comlad.rounds.evaluation import MetricReport
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.records.audit_text import describe_audits
from comlad_server.records.findings import RollbackRecord
from comlad_server.records.round_record import Participation
from comlad_server.records.summary import Summary
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun

pytestmark = pytest.mark.central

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


@pytest.mark.parametrize("method", long_except(METHODS, "rosdhb"))
def test_removes_a_wrong_update_that_no_audit_saw(method: str) -> None:
    simulation = Simulation(experiment([4, 11], *METHODS[method]))

    assert rollbacks(simulation) == [RollbackRecord(12, [1], 5, True, restored=4, discarded=9)]
    assert simulation.session.state.round == 12 + 9
    assert not is_marked(simulation)


@pytest.mark.long
@pytest.mark.parametrize("method", ["adam", "rosdhb", "quantized downlink"])
@pytest.mark.parametrize("stop", [6, 12, 13])
def test_resumes_and_replays_to_the_same_model(method: str, stop: int) -> None:
    whole = Simulation(prepared := experiment([4, 11], *METHODS[method]))
    records = finish(whole, stop)
    resumed = resume(whole, prepared)
    participation = [record.participation for record in (*records, *finish(whole))]

    assert outcome(resumed) == outcome(whole)
    assert outcome(Simulation(prepared, participation=participation)) == outcome(whole)


def caught_in_round_3(lie: int, *assignments: str) -> PreparedRun:
    """Device 1 lies slightly in this round, and in the last one, which alone is audited."""
    return with_lies({(1, lie): 1.001, (1, 3): 1.001}, "audit.closing=1", *assignments)


def test_can_be_turned_off_and_then_says_that_wrong_updates_remain() -> None:
    simulation = Simulation(experiment([0, 2], "rounds=3", "audit.rollback=false"))

    assert is_marked(simulation)
    summary = Summary.from_json(session_summary(simulation.session))
    assert "may contain wrong" in describe_audits(summary)[0]


def test_restores_the_server_optimizer_and_its_schedule() -> None:
    settings = "step.kind=adam", "step.cosine=true", "audit.reassign=false"
    simulation = Simulation(caught_in_round_3(2, *settings))
    # Without minibatches or compression, the round number affects only the learning rate.
    absent = [Participation()] * 2 + [Participation(frozenset([1]))] * 2
    reference = Simulation(with_lies({}, *settings, "devices.tolerate=0"), participation=absent)

    finish(simulation)
    finish(reference)

    assert np.array_equal(simulation.session.state.model, reference.session.state.model)


@pytest.mark.parametrize(("entries", "restored"), [(0, 0), (1, 0), (2, 1)])
def test_repeats_the_rounds_that_do_not_fit_into_the_history(entries: int, restored: int) -> None:
    """The server cannot check these rounds. The last stored model is the newest clean one."""
    unlimited = Simulation(caught_in_round_3(3))
    models = []
    for round in range(2):
        models.append(unlimited.session.state.model)
        finish(unlimited, round + 1)
    entry_mb = unlimited.snapshot().arrays["hooks/rollback/history"].nbytes / 2e6
    prepared = caught_in_round_3(3, f"audit.history_mb={(entries + 0.001) * entry_mb}")
    first = Simulation(prepared)
    finish(first, 4)
    simulation = resume(first, prepared)

    finish(simulation, 5)

    (rollback,) = simulation.session.totals.rollbacks
    assert (rollback.restored, rollback.discarded) == (restored, 5 - restored)
    assert "history_mb" in rollback.sentence
    assert np.array_equal(simulation.session.state.model, models[restored])


def test_searches_through_missing_replies_and_skipped_rounds() -> None:
    participation = [Participation()] * 9
    participation[0] = Participation(frozenset([1]))
    participation[1] = Participation(frozenset([0, 2, 3, 4]))
    prepared = caught_in_round_3(2, "devices.tolerate=1", "devices.too_few=skip")

    simulation = Simulation(prepared, participation=participation)

    assert [each.restored for each in rollbacks(simulation)] == [2]
    assert simulation.session.totals.skipped == 1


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
