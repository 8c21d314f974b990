"""Searches of the history after a ban or an acquittal that the test itself imposes."""

import json
from collections.abc import Mapping
from typing import Any

import pytest
from msgspec import structs
from support.audit_samples import auditor_of, finish, resume, with_lies
from support.miscomputing import at_first, miscompute
from support.samples import fresh_rng

from comlad.errors import RoundError
from comlad.rounds.arithmetic import ArithmeticProbe
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.audit.history import History, _SettledReplies
from comlad_server.audit.rollback import Rollback
from comlad_server.coordinator import inputs
from comlad_server.records.events.defense import SearchStarted
from comlad_server.records.findings import Finding, RollbackRecord
from comlad_server.records.round_record import AuditRecord, Participation
from comlad_server.training.hooks import Compute

# Too small to raise the loss alarm.
LIE = 1.001


class Run:
    """A run without random audits, in which these devices lie in these rounds."""

    def __init__(self, lies: Mapping[int, int], *assignments: str, **options: Any) -> None:
        self._factors = dict.fromkeys(lies.items(), LIE)
        self._assignments = "rounds=20", *assignments
        self.simulation = Simulation(with_lies(self._factors, *self._assignments), **options)

    @property
    def hook(self) -> Rollback:
        return next(hook for hook in self.simulation.session.hooks if isinstance(hook, Rollback))

    @property
    def history(self) -> History:
        return self.hook.history

    def play(self, rounds: int = 1) -> RollbackRecord | None:
        """Run these rounds, and return the search of the last one."""
        until = self.simulation.session.state.round + rounds
        return finish(self.simulation, until)[-1].participation.rollback

    def find(self, device: int, kind: Any = "earlier", later: int = 0) -> None:
        """Add a finding, by default as if the audit of the last round had made it."""
        round = self.simulation.session.state.round - 1 + later
        finding = Finding(
            device, round, kind, reason="", is_ban=kind not in ("acquitted", "cleared")
        )
        auditor_of(self.simulation).sanctions.apply_findings([finding])

    def restart(self, *assignments: str) -> None:
        prepared = with_lies(self._factors, *self._assignments, *assignments)
        self.simulation = resume(self.simulation, prepared)

    def unchecked_replies(self, rounds: int = 3) -> list[int]:
        return [device for device, _ in self.history.recent_checks(rounds)]


def test_the_settled_replies_are_two_sets_that_survive_a_restart() -> None:
    rng = fresh_rng()
    settled = _SettledReplies({})
    correct: set[tuple[int, int]] = set()
    wrong: set[tuple[int, int]] = set()
    replies = [(device, position) for device in range(2) for position in range(9)]

    for event in rng.choice(
        ["correct", "wrong", "truncate", "restart"], 80, p=[0.5, 0.3, 0.1, 0.1]
    ):
        reply = replies[rng.integers(len(replies))]
        if event == "correct":
            settled.add_correct(*reply)
            correct.add(reply)
        elif event == "wrong":
            settled.add_wrong(*reply)
            wrong.add(reply)
        elif event == "truncate":
            settled.truncate(reply[1])
            correct = {each for each in correct if each[1] < reply[1]}
            wrong = {each for each in wrong if each[1] < reply[1]}
        else:  # a mismatch that has not led to a ban is forgotten
            settled = _SettledReplies(json.loads(json.dumps(settled.state(banned={1}))))
            wrong = {each for each in wrong if each[0] == 1}

        assert {each for each in replies if settled.is_correct(*each)} == correct
        assert {each for each in replies if settled.is_wrong(*each)} == wrong


def test_a_second_search_sees_the_repeated_rounds_in_place_of_the_discarded_ones() -> None:
    """The local learning rate follows the number of rounds that are part of the model."""
    optimizer = '{kind="sgd", learning_rate=1e-5, linear_decay=true, stateless=true}'
    run = Run({1: 1, 3: 4}, f"local={{steps=2, optimizer={optimizer}}}")
    run.play(2)
    run.find(1)
    assert run.play() == RollbackRecord(2, [1], 2, True, restored=1, discarded=2)
    assert run.unchecked_replies() == []
    assert not run.simulation.session.state.step_state  # plain SGD has none
    run.play(2)
    run.find(3)

    assert run.play() == RollbackRecord(5, [3], 3, True, restored=4, discarded=2)
    run.restart()
    assert auditor_of(run.simulation).rounds == 20 + 4


def test_the_verdicts_on_discarded_rounds_do_not_apply_to_their_repetitions() -> None:
    run = Run({1: 0, 3: 2}, "audit.per_round=5")
    run.play(2)
    run.restart("audit.per_round=1e-9")
    run.play()
    run.find(3)

    assert run.play() == RollbackRecord(3, [3], 1, True, restored=2, discarded=2)


def test_skips_audited_replies_of_all_suspects() -> None:
    run = Run({1: 1}, "audit.per_round=5")
    run.play(2)
    run.find(0)

    assert run.play() == RollbackRecord(2, [0, 1], 0, True, restored=1, discarded=2)


def test_keeps_the_model_if_the_wrong_reply_was_rejected() -> None:
    attack = 'attack={kind="non-finite"}'
    run = Run({}, attack, "devices.byzantine=[1]", "audit.per_round=5")

    assert run.play(2) == RollbackRecord(1, [1], 0, found=False)


def test_recomputes_a_reply_that_has_passed_only_with_a_tolerance() -> None:
    prepared = with_lies({(1, 0): 1 + 1e-15}, "audit.per_round=5", "audit.heterogeneous=[1]")
    run = Run({})
    run.simulation = Simulation(prepared)
    run.play()
    run.find(1)

    assert run.play() == RollbackRecord(1, [1], 1, True, restored=0, discarded=2)


def test_recomputes_the_steps_that_a_device_has_made_at_the_model_that_it_was_sent() -> None:
    participation = [Participation(), Participation(steps={1: 2}), Participation()]
    settings = "local.steps=3", "local.learning_rate=1e-5", "downlink.bits=4"
    run = Run({}, *settings, "local.budget_s=9", participation=participation)
    run.play(2)
    run.find(1)

    assert run.play() == RollbackRecord(2, [1], 2, found=False)


def test_stores_an_uncompressed_model_only_once() -> None:
    run = Run({}, "problem.dimension=1000", "step.learning_rate=1e-9")

    run.play()

    assert 8000 < run.hook.state().arrays["history"].nbytes < 9000


def test_announces_a_search_and_lets_the_engine_stop_between_its_recomputations() -> None:
    run = Run({1: 2})
    run.play(3)
    run.find(1)
    run.simulation.session.open_round()
    workload = auditor_of(run.simulation).workload

    work = run.hook.work_before_close()

    assert next(work) == SearchStarted([1])
    gradients = []
    for item in work:
        assert isinstance(item, Compute)
        assert item.is_long
        gradients.append(item.run(workload))
    assert gradients == [1, 1, 3]  # a mismatch is recomputed after a reference gradient


def test_a_finding_waits_for_its_round_and_a_clearing_needs_no_search() -> None:
    run = Run({})
    run.find(2, "cleared", later=1)
    assert not run.hook.may_roll_back
    run.find(1, later=1)
    assert run.hook.may_roll_back

    assert run.play() is None
    assert run.play() == RollbackRecord(1, [1], 0, found=False)
    assert not run.hook.may_roll_back


def test_a_ban_that_a_restarted_server_restores_announces_its_rollback() -> None:
    run = Run({1: 0})
    run.play(2)
    run.restart()
    run.find(1)  # as from the findings file, after the hooks were created
    session = run.simulation.session

    opened = session.open_round()
    session.coordinator.handle(inputs.ReplyRejected(0, "its gradient has overflowed"))

    assert opened.cohort.may_be_poisoned


class TestAFaultyServer:
    def test_discards_no_round_for_a_single_mismatch(self, monkeypatch: pytest.MonkeyPatch) -> None:
        miscompute(monkeypatch, at_first(1, device=1, round=0))
        run = Run({})
        run.play()
        run.find(1)

        assert run.play() == RollbackRecord(1, [1], 1, found=False)
        assert auditor_of(run.simulation).confirmation.miscomputations == 1

    def test_stops_instead_of_blaming_an_earlier_reply(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        run = Run({0: 0})
        run.play(2)
        monkeypatch.setattr(ArithmeticProbe, "fingerprint", lambda *_: b"changed")
        _, check = next(run.history.recent_checks(1))

        with pytest.raises(RoundError, match="changed during the run"):
            check()
        with pytest.raises(RoundError, match="changed during the run"):
            list(run.history.find_wrong_reply([0]))

    @pytest.mark.parametrize(
        ("found", "cleared", "restored"), [(True, 1, 0), (True, 2, None), (False, 1, None)]
    )
    def test_has_only_its_doubtful_searches_taken_from_the_record_in_a_replay(
        self, found: bool, cleared: int, restored: int | None
    ) -> None:
        ban = Finding(1, round=0, kind="wrong", reason="")
        clearing = Finding(cleared, round=2, kind="cleared", reason="", is_ban=False)
        search = RollbackRecord(1, [1], recomputed=7, found=found, restored=0, discarded=2)
        participation = [
            Participation(audit=AuditRecord((), (ban,))),
            Participation(audit=AuditRecord((), ()), rollback=search),
            Participation(audit=AuditRecord((), (clearing,))),
        ]

        replayed = Run({}, participation=participation).play(2)

        assert replayed is not None
        assert replayed.restored == restored


class TestAnAcquittal:
    def test_discards_exactly_the_rounds_since_the_latest_ban_of_its_device(self) -> None:
        run = Run({})
        run.play()
        run.find(3)
        run.find(3, "cleared")
        run.play()
        run.find(3)
        run.play()
        run.find(4)
        run.play(2)
        run.find(3, "acquitted")

        assert run.play() == RollbackRecord(5, [3], 0, False, 2, discarded=4, undoes_ban=True)

    def test_of_a_ban_before_the_first_round_returns_to_the_initial_model(self) -> None:
        run = Run({})
        run.find(3)
        run.play(2)
        run.find(3, "acquitted")

        assert run.play() == RollbackRecord(2, [3], 0, False, 0, discarded=3, undoes_ban=True)

    @pytest.mark.parametrize(("lie", "restored"), [(0, 0), (1, 1), (2, 1)])
    def test_and_a_ban_share_the_earlier_rollback(self, lie: int, restored: int) -> None:
        run = Run({1: lie})
        run.play()
        run.find(3)
        run.play(2)
        run.find(3, "acquitted")
        run.find(1)

        found = RollbackRecord(3, [1, 3], lie + 1, True, restored, discarded=4 - restored)
        undone = structs.replace(found, found=False, undoes_ban=True)
        assert run.play() == (found if lie == restored else undone)


class TestAFullHistory:
    def run(self, lies: Mapping[int, int]) -> Run:
        """Two rounds are stored, and the third one does not fit."""
        run = Run(lies)
        run.play(2)
        megabytes = (run.hook.state().arrays["history"].nbytes + 1) / 1e6
        run.restart(f"audit.history_mb={megabytes}")
        run.play()
        return run

    def test_still_finds_an_early_lie_and_is_complete_after_the_rollback(self) -> None:
        run = self.run({1: 0})
        assert not run.history.is_complete
        assert run.unchecked_replies() == []
        run.find(1)

        assert run.play() == RollbackRecord(3, [1], 1, True, restored=0, discarded=4)
        assert run.history.is_complete

    def test_remembers_an_unstored_reply_while_its_device_is_absent(self) -> None:
        run = self.run({1: 2})
        coordinator = run.simulation.session.coordinator
        coordinator.handle(inputs.CertificateRevoked(1, "so that it misses the next round"))
        run.play()

        assert run.history.lacks_replies_of([1])

    def test_gets_no_gap_from_a_restart_with_more_memory(self) -> None:
        run = self.run({1: 2})
        run.restart("audit.history_mb=1")
        run.play()
        run.find(1)

        assert run.play() == RollbackRecord(4, [1], 2, False, restored=1, discarded=4)


class TestTheCheckOfEarlierRounds:
    def test_omits_banned_devices_and_those_with_a_tolerance_or_a_verdict(self) -> None:
        run = Run({4: 1}, "audit.heterogeneous=[0]")
        run.play(3)
        run.find(2)

        checks = [(device, check()) for device, check in run.history.recent_checks(1)]

        assert checks == [(1, None), (3, None), (4, 1)]
        assert run.unchecked_replies() == [4, 1, 3, 4]

    def test_covers_the_repetitions_of_rounds_from_before_a_change_of_settings(self) -> None:
        run = Run({1: 0})
        run.play(2)
        run.restart("rounds=21")
        run.find(1)

        run.play(3)

        assert run.unchecked_replies() == [0, 2, 3, 4]


@pytest.mark.parametrize("history_mb", [1, 0])
def test_restores_the_scale_of_the_tolerance(history_mb: int) -> None:
    """A discarded model with huge gradients must not widen the tolerance for good."""
    prepared = with_lies({(1, 0): -1e6}, "audit.per_round=5", f"audit.history_mb={history_mb}")
    simulation = Simulation(prepared)
    auditor = auditor_of(simulation)
    first_scale = auditor.scale
    finish(simulation, until=1)
    measured_scale = auditor.scale

    finish(simulation, until=2)

    assert auditor.audit.scale > 100 * measured_scale
    assert auditor.scale == (first_scale if history_mb else 0)
    finish(simulation, until=3)
    assert auditor.scale == auditor.audit.scale > 0


def test_a_discarded_step_raises_no_alarm() -> None:
    simulation = Simulation(with_lies({(1, 0): LIE, (3, 1): -1e6}, "audit.per_round=5"))

    _, discarded = finish(simulation, until=2)

    assert not discarded.hooks
