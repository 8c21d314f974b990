"""A device that owes an audit its state is suspended, and gains nothing by withholding it."""

from itertools import count
from typing import Any

import pytest
from support.samples import small
from support.summaries import session_summary
from support.withholding import withhold

from comlad.algorithms.compression import Attachments
from comlad.rounds import Assignment, DeviceGroup, run_devices
from comlad_lab.engines.inprocess import Simulation
from comlad_server.audit import Auditor, AuditVerdict, Case, Verifier
from comlad_server.records import Participation, RoundRecord, Summary, describe_audits
from comlad_server.setup import PreparedRun

ROUNDS = 8
HONEST = "devices.byzantine=0", "devices.tolerate=1"
ATTACKED = ("devices.byzantine=[0]",)
RARE_AUDITS = "audit.per_round=0.01", "audit.closing=4"


def audited(*assignments: str) -> PreparedRun:
    """Five devices with a momentum, which are all audited in every round."""
    tables: dict[str, Any] = {
        "rounds": ROUNDS,
        "devices": {"count": 5},
        "estimator": {"kind": "momentum"},
        "aggregator": {"before": [{"kind": "arc"}]},
        "audit": {"per_round": 5, "closing": 2},
    }
    return small(*assignments, **tables)


def run(simulation: Simulation) -> tuple[list[RoundRecord], dict[str, Any]]:
    records = []
    while not simulation.session.progress.is_over:
        records.append(simulation.record(simulation.run_round()))
        assert len(records) < 10 * ROUNDS
    return records, session_summary(simulation.session)


def kinds(summary: dict[str, Any]) -> list[tuple[str, bool]]:
    return [(finding["kind"], finding["out"]) for finding in summary["audit"]["caught"]]


def test_suspends_an_honest_device_until_it_delivers(monkeypatch: pytest.MonkeyPatch) -> None:
    withhold(monkeypatch, device=0, when=lambda round: 1 <= round < 5)
    prepared = audited(*HONEST)

    records, summary = run(Simulation(prepared))

    assert [each.round for each in records if 0 in each.participation.missing] == [2, 3, 4, 5]
    assert not any(each.participation.rejected for each in records)
    assert kinds(summary) == [("unanswered", False)]
    assert summary["rounds"] == ROUNDS
    assert "suspended" not in summary["audit"]
    _, replayed = run(Simulation(prepared, participation=[each.participation for each in records]))
    assert replayed["model_sha256"] == summary["model_sha256"]


def test_a_late_state_exposes_a_wrong_reply(monkeypatch: pytest.MonkeyPatch) -> None:
    withhold(monkeypatch, device=0, when=lambda round: 2 <= round < 5)
    # A device with a tolerance is exempt from lookbacks, so only its state can expose it.
    prepared = audited(*ATTACKED, "attack.schedule.first=2", "audit.heterogeneous=[0]")

    _, summary = run(Simulation(prepared))

    assert kinds(summary) == [("unanswered", False), ("wrong", True)]
    assert [each["restored"] for each in summary["audit"]["rollbacks"]] == [2]


@pytest.mark.parametrize(
    ("first", "history_mb"), [pytest.param(2, 0, marks=pytest.mark.long), (ROUNDS - 1, 1)]
)
def test_withholding_leaves_no_wrong_update_in_the_model(
    monkeypatch: pytest.MonkeyPatch, first: int, history_mb: int
) -> None:
    withhold(monkeypatch, device=0, when=lambda round: round >= first)
    settings = f"attack.schedule.first={first}", f"audit.history_mb={history_mb}"
    prepared = audited(*ATTACKED, "audit.heterogeneous=[0]", *settings)

    records, summary = run(Simulation(prepared))

    assert kinds(summary) == [("unanswered", False), ("overdue", False)]
    (rollback,) = summary["audit"]["rollbacks"]
    assert rollback["restored"] == (first if history_mb else 0)
    assert summary["audit"]["suspended"] == [0]
    assert describe_audits(Summary.from_json(summary))[-1].endswith(
        "the model has no unverified update from it"
    )
    _, replayed = run(Simulation(prepared, participation=[each.participation for each in records]))
    assert replayed["model_sha256"] == summary["model_sha256"]


def test_warns_of_wrong_updates_without_rollback(monkeypatch: pytest.MonkeyPatch) -> None:
    withhold(monkeypatch, device=0, when=lambda round: round >= 2)

    _, summary = run(Simulation(audited(*HONEST, "audit.rollback=false")))

    assert describe_audits(Summary.from_json(summary))[-1].endswith(
        "the model may contain wrong updates from it"
    )


def searched_replies(monkeypatch: pytest.MonkeyPatch, device: int) -> list[int]:
    """A list that receives the round of each reply of this device that a search recomputes."""
    rounds = []

    def run_and_note(group: DeviceGroup, assignment: Assignment, states: Any) -> Any:
        if list(group.devices) == [device]:
            rounds.append(assignment.round)
        return run_devices(group, assignment, states)

    monkeypatch.setattr("comlad_server.audit._history.run_devices", run_and_note)
    return rounds


@pytest.mark.parametrize("first", [ROUNDS - 3, ROUNDS - 1])
def test_withholding_makes_the_server_recompute_each_reply_only_once(
    monkeypatch: pytest.MonkeyPatch, first: int
) -> None:
    withhold(monkeypatch, device=0, when=lambda round: round >= first)
    searched = searched_replies(monkeypatch, device=0)

    _, summary = run(Simulation(audited(*HONEST)))

    assert kinds(summary) == [("unanswered", False), ("overdue", False)]
    assert searched == list(range(first + 1))
    assert [each["recomputed"] for each in summary["audit"]["rollbacks"]] == [first + 1]


@pytest.mark.parametrize("caught_in", [1, 2, 3, 5])  # before, at and after the end of the prefix
def test_a_rollback_keeps_the_verified_replies_of_other_devices(
    monkeypatch: pytest.MonkeyPatch, caught_in: int
) -> None:
    withhold(monkeypatch, device=1, when=lambda round: round == 1 or round >= ROUNDS)
    searched = searched_replies(monkeypatch, device=1)
    prepared = audited(*ATTACKED, f"attack.schedule.first={caught_in}", "audit.lookback=1e9")
    simulation = Simulation(prepared)

    _, summary = run(simulation)

    first, last = summary["audit"]["rollbacks"]
    assert (first["devices"], first["restored"]) == ([0], caught_in)
    assert (last["devices"], last["found"]) == ([1], False)
    assert len(searched) == len(set(searched))


@pytest.mark.parametrize("estimator", ["momentum", "byz-dm21", "byz-vr-dm21"])
def test_fetching_a_state_in_many_rounds_adds_only_one_recomputation_each(
    monkeypatch: pytest.MonkeyPatch, estimator: str
) -> None:
    searched = searched_replies(monkeypatch, device=0)
    fetches = Participation(missing=frozenset({0}), recovered=frozenset({0}))
    recovers = Participation(recovered=frozenset({0}))
    participation = [Participation(), *[fetches] * 5, recovers, *[Participation()] * 5]
    settings = "rounds=12", "audit.lookback=0", f"estimator.kind={estimator}"

    _, summary = run(Simulation(audited(*HONEST, *settings), participation=participation))

    assert kinds(summary) == []
    # Only the reply of round 6 may follow from several states: the kept one, and six fetched ones.
    assert 1 < searched.count(6) <= 7
    assert [round for round in searched if round != 6] == [0, 7, 8, 9, 10, 11]


def late_at_every_end(monkeypatch: pytest.MonkeyPatch, prepared: PreparedRun) -> Simulation:
    """A run in which device 0 delivers no state after a last round."""
    simulation = Simulation(prepared)
    withhold(
        monkeypatch, device=0, when=lambda round: round + 1 == simulation.session.progress.rounds
    )
    return simulation


@pytest.mark.parametrize("estimator", ["momentum", "byz-dm21"])
@pytest.mark.parametrize("rollback", ["true", "false"])
def test_a_slow_uploader_extends_the_run_once_and_keeps_counting(
    monkeypatch: pytest.MonkeyPatch, estimator: str, rollback: str
) -> None:
    settings = f"estimator.kind={estimator}", f"audit.rollback={rollback}"
    prepared = audited(*HONEST, *RARE_AUDITS, *settings)

    records, summary = run(late_at_every_end(monkeypatch, prepared))

    assert kinds(summary) == [("unanswered", False), ("overdue", False)]
    assert summary["rounds"] == ROUNDS + 4
    # The state arrives after the first added round.
    assert [each.round for each in records if 0 in each.participation.missing] == [ROUNDS]
    _, replayed = run(Simulation(prepared, participation=[each.participation for each in records]))
    assert replayed["model_sha256"] == summary["model_sha256"]


@pytest.mark.parametrize("first", [ROUNDS + 1, ROUNDS + 2, ROUNDS + 3])
def test_catches_the_first_wrong_reply_of_a_device_that_was_overdue(
    monkeypatch: pytest.MonkeyPatch, first: int
) -> None:
    settings = f"attack.schedule.first={first}", "audit.lookback=1e9"
    prepared = audited(*ATTACKED, *RARE_AUDITS, *settings)

    _, summary = run(late_at_every_end(monkeypatch, prepared))

    assert kinds(summary) == [("unanswered", False), ("overdue", False), ("wrong", True)]
    assert summary["audit"]["caught"][-1]["round"] == first


class TestDifferentRounding:
    """Every audit also needs the state after the reply."""

    @pytest.fixture(autouse=True)
    def _needs_state_after(self, monkeypatch: pytest.MonkeyPatch) -> None:
        verify = Verifier.verify

        def verify_in_two_steps(verifier: Verifier, case: Case, scale: float) -> AuditVerdict:
            return verify(verifier, case, scale)._replace(needs_after=case.after is None)

        monkeypatch.setattr(Verifier, "verify", verify_in_two_steps)

    @pytest.mark.parametrize("first", [ROUNDS + 2, ROUNDS + 3])
    def test_a_tracked_device_does_not_extend_the_run_again(
        self, monkeypatch: pytest.MonkeyPatch, first: int
    ) -> None:
        withhold(monkeypatch, device=0, when=lambda round: round == ROUNDS - 1 or round >= first)

        _, summary = run(Simulation(audited(*HONEST, *RARE_AUDITS)))

        assert kinds(summary) == [("unanswered", False), ("overdue", False), ("unanswered", False)]
        assert summary["rounds"] == ROUNDS + 4
        assert "suspended" not in summary["audit"]

    @pytest.mark.parametrize(("first", "is_overdue"), [(ROUNDS - 2, True), (ROUNDS - 1, False)])
    def test_only_the_state_after_the_last_round_is_waived(
        self, monkeypatch: pytest.MonkeyPatch, first: int, is_overdue: bool
    ) -> None:
        fetches = count()  # from the round `first` on, only one more state arrives
        withhold(monkeypatch, device=0, when=lambda round: round >= first and next(fetches) > 0)

        _, summary = run(Simulation(audited(*HONEST)))

        assert kinds(summary)[0] == ("unanswered", False)
        assert (summary["rounds"] > ROUNDS) == is_overdue
        assert ("suspended" in summary["audit"]) == is_overdue


def test_a_device_cannot_extend_the_run_forever_if_tracking_fails(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Verifier, "state_after", lambda *_: {})
    simulation = late_at_every_end(monkeypatch, audited(*HONEST, "audit.closing=4"))

    _, summary = run(simulation)

    assert kinds(summary) == [("unanswered", False), ("overdue", False)] * 2
    assert summary["rounds"] == ROUNDS + 2 * 4
    assert summary["audit"]["suspended"] == [0]


def test_an_unknown_commitment_is_not_a_fault(monkeypatch: pytest.MonkeyPatch) -> None:
    received = Auditor.received

    def corrupt(
        auditor: Auditor, device: int, values: bytes, indices: bytes, attached: Attachments
    ) -> None:
        if device == 0:
            attached = Attachments(commitment=bytes(64))
        received(auditor, device, values, indices, attached)

    monkeypatch.setattr(Auditor, "received", corrupt)

    cohort = Simulation(audited(*HONEST)).run_round().opened.cohort

    assert (cohort.missing, cohort.faulty) == ({0}, set())
