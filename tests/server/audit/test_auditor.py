"""Audited runs in one process."""

from typing import Any

import numpy as np
import pytest
from support.audit_samples import auditor_of, finish, resume, with_lies
from support.expected_errors import raises
from support.samples import STATELESS_ESTIMATORS, small, with_estimator
from support.summaries import session_summary

from comlad.errors import ErrorCode
from comlad.experiment.toml_tables import read_experiment, write_experiment
from comlad.rounds.stages.downlink import model_checksum
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.coordinator import Coordinator, Tally, TallyPolicy, inputs
from comlad_server.monitoring.advice.before import before_run
from comlad_server.records.findings import Finding
from comlad_server.records.round_record import AuditRecord, Participation, RoundRecord
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.hooks import Compute, HookFindings

pytestmark = pytest.mark.central

FIXED = {"tasks": "fixed"}


def audited(*assignments: str, **changes: Any) -> PreparedRun:
    devices = {"count": 5, "byzantine": [1, 3]}
    arc = {"before": [{"kind": "arc"}]}
    own = {"rounds": 6, "devices": devices, "aggregator": arc, "audit": {"closing": 2}}
    return small(*assignments, **own | changes)


def findings(simulation: Simulation) -> list[Finding]:
    finish(simulation)
    return simulation.session.totals.findings


@pytest.mark.parametrize("kind", STATELESS_ESTIMATORS)
class TestEveryEstimator:
    @pytest.mark.long
    def test_catches_the_same_devices_if_it_is_resumed_or_repeated(self, kind: str) -> None:
        prepared = audited("audit.per_round=1", **with_estimator(kind))
        whole = Simulation(prepared)
        records = [whole.record(whole.run_round()) for _ in range(3)]
        resumed = resume(whole, prepared)
        lines = [record.to_text() for record in (*records, *finish(whole))]
        participation = [RoundRecord.from_text(line).participation for line in lines]

        assert sorted(finding.device for finding in findings(whole)) == [1, 3]
        for other in (
            resumed,
            Simulation(prepared, participation=participation),
        ):
            finish(other)
            ours, theirs = (session_summary(each.session) for each in (whole, other))
            assert all(ours[key] == theirs[key] for key in ("model_sha256", "audit", "faults"))

    def test_accuses_no_device_that_is_late(self, kind: str) -> None:
        assignments = "audit.per_round=5", "devices.byzantine=0"
        prepared = audited(*assignments, **with_estimator(kind))
        one = frozenset([1])
        participation = [Participation(), Participation(one), Participation()] * 2
        participation[4] = Participation(frozenset(range(5)))  # the round is skipped
        simulation = Simulation(prepared, participation=participation)

        assert not findings(simulation)
        assert simulation.session.totals.audited == 24


@pytest.mark.parametrize(
    ("attack", "reason"),
    [
        ("sign-flip", "-2 times"),
        ("zero", "the difference has the norm 297, and the honest reply 297"),
        ("ipm", "does not have the honest bytes"),
        ("non-finite", "invalid"),
    ],
)
def test_says_what_was_wrong(attack: str, reason: str) -> None:
    simulation = Simulation(audited("audit.per_round=5", attack={"kind": attack}))
    finish(simulation, until=1)

    first, _ = simulation.session.totals.findings
    assert (first.device, first.round, first.kind) == (1, 0, "wrong")
    assert reason in first.sentence


@pytest.mark.parametrize(
    "changes",
    [
        {"coding": {"kind": "draco-cyclic", "load": 5}, "compressor": None},
        {
            "coding": None,
            "problem": {"kind": "softmax-regression", "split": "iid", "weights": "samples"},
        },
        {"aggregator": {"kind": "mean"}, "problem": {"kind": "linear-regression", "dimension": 60}},
        {"downlink": {"dtype": "float32", "delta": True, "permutation": "own"}},
        {"attack": {"kind": "alie", "z": 1.5}},
    ],
)
def test_works_with_other_components(changes: dict[str, Any]) -> None:
    simulation = Simulation(audited("rounds=2", **changes))

    assert sorted(finding.device for finding in findings(simulation)) == [1, 3]
    assert not simulation.session.totals.skipped


def test_excludes_a_caught_device_from_the_next_round_on() -> None:
    records = finish(Simulation(audited("audit.per_round=5")))

    assert [sorted(each.participation.rejected) for each in records] == [[]] + [[1, 3]] * 7
    assert not any(each.stray for each in records)


@pytest.mark.parametrize(("closing", "rounds", "caught"), [(0, 6, 0), (1, 13, 2)])
def test_audits_all_at_the_end_and_then_goes_on(closing: int, rounds: int, caught: int) -> None:
    simulation = Simulation(audited(audit={"per_round": 1e-9, "closing": closing}))

    assert len(findings(simulation)) == caught
    assert simulation.session.totals.evaluated == rounds


@pytest.mark.parametrize(("reassign", "counts"), [("true", [3] * 5), ("false", [5, 0, 5, 0, 5])])
def test_gives_fixed_subsets_to_the_others_in_turns(reassign: str, counts: list[int]) -> None:
    prepared = audited("audit.per_round=5", f"audit.reassign={reassign}", coding=FIXED, rounds=7)
    first = Simulation(prepared)
    for _ in range(2):
        first.record(first.run_round())

    for simulation in (Simulation(prepared, snapshot=first.snapshot()), first):
        plans = [simulation.run_round().opened.plan for _ in range(5)]
        subsets = [plan.task_subsets(prepared.experiment.coding)[[0, 2, 4]] for plan in plans]
        assert np.bincount(np.ravel(subsets)).tolist() == counts


def test_draws_participants_among_the_others() -> None:
    simulation = Simulation(audited("devices.per_round=4", "devices.quorum=4", "audit.per_round=4"))

    last = finish(simulation)[-1]

    assert (last.participation.participants, last.skipped) == ((0, 2, 4), None)


def test_a_restart_keeps_the_tolerances_and_the_mistakes_of_the_server() -> None:
    prepared = with_lies({}, "audit.heterogeneous=[1]")
    first = Simulation(prepared)
    auditor_of(first).heterogeneous_ids.add(3)
    auditor_of(first).confirmation.note_miscomputation()
    finish(first, until=1)

    auditor = auditor_of(resume(first, prepared))

    assert auditor.heterogeneous_ids == {1, 3}
    assert auditor.add_findings(HookFindings()).miscomputations == 1


def test_a_device_that_shares_a_certificate_does_not_count_as_caught() -> None:
    auditor = auditor_of(Simulation(with_lies({})))

    auditor.sanctions.apply_findings([Finding(3, 0, "earlier", ""), Finding(1, 0, "key", "")])

    assert auditor.add_findings(HookFindings()).caught == (3,)


@pytest.mark.parametrize("downlink", [None, {"bits": 4}])
def test_devices_can_verify_a_compressed_model(downlink: Any) -> None:
    plan = Simulation(with_lies({}, downlink=downlink)).session.open_round().plan

    assert plan.checksum == (model_checksum(plan.model) if downlink else None)


@pytest.mark.parametrize(("per_round", "is_needed"), [(1e-9, False), (5, True), ("idle", True)])
def test_asks_for_distances_only_if_it_may_use_them(per_round: Any, is_needed: bool) -> None:
    simulation = Simulation(with_lies({}, f"audit.per_round={per_round}"))
    auditor = auditor_of(simulation)
    answers = set()
    for _ in range(4):
        simulation.run_round()
        answers.add(auditor.closing())

    assert answers == {is_needed}


@pytest.mark.parametrize(
    ("per_round", "epsilon", "caught"), [(1, 0.1, 1), ("idle", 0.1, 2), (1, 1e5, 2)]
)
def test_follows_up_on_a_failure_only_in_idle_time_or_after_an_alarm(
    per_round: Any, epsilon: float, caught: int
) -> None:
    settings = f"audit.per_round={per_round}", "devices.byzantine=[3, 4]", "rounds=20"
    simulation = Simulation(with_lies({}, *settings, attack={"kind": "ipm", "epsilon": epsilon}))
    findings = auditor_of(simulation).sanctions.findings

    while not findings:
        simulation.run_round()

    assert len(findings) == caught


def test_a_fixed_number_of_audits_confirms_a_ban_in_three_further_rounds() -> None:
    simulation = Simulation(with_lies({(1, 0): 1.001}, "audit.per_round=5"))
    queue = auditor_of(simulation).sanctions.queue

    repetitions_left = []
    for _ in range(4):
        simulation.run_round()
        repetitions_left.append(queue.repetitions_left)

    assert repetitions_left == [3, 2, 1, 0]


def test_asks_witnesses_in_a_long_computation_if_all_audits_fail() -> None:
    simulation = Simulation(with_lies({}, "audit.per_round=1"))
    simulation.run_round()
    auditor = auditor_of(simulation)
    audit = auditor.audit
    ((device, (case, verdict)),) = audit.verdicts.items()
    audit.verdicts[device] = case, verdict._replace(reason="its reply is wrong")
    audit.sampled = []

    work = next(auditor.work_after_close())

    assert isinstance(work, Compute)
    assert work.is_long


def test_a_replay_repeats_the_recorded_audits_and_makes_no_finding_of_its_own() -> None:
    """The lie would raise the alarm, and fails its audit. Device 4 has not replied."""
    recorded = AuditRecord(audited=(1, 2, 4), findings=())
    participation = [Participation(missing=frozenset([4]), audit=recorded)]
    prepared = with_lies({(1, 0): -1e6}, "devices.tolerate=1")
    simulation = Simulation(prepared, participation=participation)

    (record,) = finish(simulation, until=1)

    auditor = auditor_of(simulation)
    assert (list(auditor.audit.verdicts), auditor.audit.failed) == ([1, 2], [1])
    assert (record.participation.audit, record.hooks) == (recorded, {})
    assert not auditor.sanctions.findings


class TestAnExcludedDevice:
    def tally(self, coordinator: Coordinator, candidates: tuple[int, ...] | None = None) -> Tally:
        cohort = coordinator.open(0, candidates=candidates)
        coordinator.handle(inputs.ReplyAccepted(cohort.devices))
        coordinator.handle(inputs.Excluded(1, "banned"))
        tally = coordinator.close()
        assert isinstance(tally, Tally)
        return tally

    def test_loses_its_accepted_reply_and_lowers_f(self) -> None:
        assert self.tally(audited().coordinator()) == Tally((0, 2, 3, 4), f=1)

    def test_lowers_f_in_rounds_without_it(self) -> None:
        coordinator = audited("devices.count=7", "devices.per_round=5").coordinator()

        assert self.tally(coordinator, (0, 2, 3, 4, 5)).f == 1

    @pytest.mark.parametrize(("tolerate", "weight"), [(1, 0), (2, 30), (0.3, 29)])
    def test_lowers_the_byzantine_weight(self, tolerate: float, weight: int) -> None:
        prepared = audited(f"devices.tolerate={tolerate}")
        experiment = prepared.experiment
        policy = TallyPolicy(experiment.devices, prepared.method.aggregator, experiment.weighting)
        coordinator = Coordinator(policy, seed=0, samples={0: 30, 1: 10, 2: 30, 3: 30, 4: 30})

        assert self.tally(coordinator).f == weight


class TestTheTable:
    def test_accepts_arc_and_redrawn_tasks_without_a_warning(self) -> None:
        prepared = audited(coding={"tasks": "redrawn"})
        written = write_experiment(prepared.experiment)

        assert written["aggregator"] == {"kind": "mean", "before": [{"kind": "arc"}]}
        assert (written["coding"]["tasks"], written["audit"]["per_round"]) == ("redrawn", "idle")
        assert read_experiment(written) == prepared.experiment
        assert not before_run(prepared)

    def test_warns_of_the_plain_mean(self) -> None:
        (warning,) = before_run(audited(aggregator={"kind": "mean"}, coding=FIXED))

        assert warning.code == "undefended"
        assert "arc" in warning.text

    @pytest.mark.parametrize(
        ("changes", "code", "key"),
        [
            (
                {"problem": {"kind": "script"}},
                "conflict",
                "audit",
            ),
            ({"audit": {"per_round": 6}}, "invalid-value", "audit.per_round"),
            ({"audit": {"per_round": 0}}, "invalid-value", "audit.per_round"),
        ],
    )
    def test_refuses(self, changes: dict[str, Any], code: ErrorCode, key: str) -> None:
        with raises(code, key):
            small(**{"audit": {}} | changes)
