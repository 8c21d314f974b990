"""From verdicts to findings and bans, on a server whose recomputations follow a script."""

import json
from collections.abc import Iterable, Mapping
from typing import Any, Literal, cast

import pytest
from support.audit_samples import ScriptedAudits, perform
from support.expected_errors import raises

from comlad.errors import RoundError
from comlad_server.audit.provisional_bans import ConfirmationQueue
from comlad_server.audit.sanctions import Sanctions
from comlad_server.records.findings import Finding
from comlad_server.training.hooks import HookState

ALWAYS = 99


class Server(ScriptedAudits):
    """Plans ten rounds, and adds two after a finding. `saved` is an earlier server."""

    def __init__(self, *assignments: str, saved: Server | None = None) -> None:
        super().__init__(*assignments)
        state = saved.sanctions.queue.state(self.method.coding) if saved else HookState({}, {})
        state = state._replace(values=json.loads(json.dumps(state.values)))
        self.sanctions: Sanctions = Sanctions(
            self.coordinator,
            self.confirmation,
            queue=ConfirmationQueue(self.confirmation, state),
            planned_rounds=10,
            added_rounds=2,
            recorded=saved.sanctions.findings if saved else (),
        )

    def run_round(
        self,
        round: int,
        failures: Mapping[int, int] = {},
        *,
        repetitions: int = 0,
        earlier: Mapping[int, int] = {},
        witnesses: Iterable[int] = (),
    ) -> RoundError | None:
        """Audit the devices in `failures`, whose replies fail this many recomputations."""
        self.verifier.failures.update(failures)
        audit = self.audit(round, sampled=failures)
        audit.first_wrong_round.update(earlier)
        audit.failed_witnesses.update(witnesses)
        perform(self.sanctions.confirmation_work(audit, repetitions))
        return self.sanctions.impose(audit)

    @property
    def findings(self) -> list[tuple[str, int, int]]:
        return [(each.kind, each.device, each.round) for each in self.sanctions.findings]

    @property
    def bans(self) -> dict[int, str]:
        """The coordinator's bans, which must agree with the findings."""
        banned = self.coordinator.roster.banned
        final = {device for device, ban in banned.items() if not ban.is_provisional}
        assert final == {ban.device for ban in self.sanctions.final_bans}
        assert banned.keys() - final == self.sanctions.queue.pending.keys()
        return {device: "final" if device in final else "provisional" for device in banned}


def finding(
    kind: Literal["wrong", "earlier", "key", "cleared", "acquitted"], device: int, round: int
) -> Finding:
    return Finding(device, round, kind, reason="", is_ban=kind not in ("cleared", "acquitted"))


def test_confirms_the_oldest_ban_first_with_three_repetitions() -> None:
    server = Server()
    server.run_round(0, {4: ALWAYS, 0: 0})
    server.run_round(1, {2: ALWAYS}, repetitions=2)
    assert server.bans == {4: "provisional", 2: "provisional"}
    assert server.coordinator.roster.banned[2].first_round == 2
    assert server.sanctions.queue.repetitions_left == 4

    server.run_round(2, repetitions=3)
    assert server.bans == {4: "final", 2: "provisional"}
    server.run_round(3, repetitions=3)

    assert server.bans == {4: "final", 2: "final"}
    assert server.findings == [("wrong", 4, 0), ("wrong", 2, 1)]
    assert [device for device, _ in server.verifier.calls] == [4, 0, 2, 4, 4, 4, 2, 2, 2]


@pytest.mark.parametrize("failures", [1, 3])
def test_one_match_acquits_a_device(failures: int) -> None:
    server = Server()
    server.run_round(0, {4: failures, 1: ALWAYS})

    server.run_round(1, repetitions=3)
    server.run_round(2)

    assert server.findings == [("wrong", 4, 0), ("wrong", 1, 0), ("acquitted", 4, 1)]
    assert server.bans == {1: "provisional"}
    assert not server.sanctions.findings[-1].is_ban
    assert server.confirmation.miscomputations == 1


def test_a_match_within_the_round_leaves_no_finding() -> None:
    server = Server()

    server.run_round(0, {4: 2, 1: ALWAYS}, repetitions=5)

    assert (server.findings, server.bans) == ([("wrong", 1, 0)], {1: "final"})


@pytest.mark.parametrize(("had_tolerance", "bans"), [(True, {}), (False, {4: "final"})])
@pytest.mark.parametrize("restarts", [False, True])
def test_a_caught_device_gains_no_tolerance_by_joining_again(
    had_tolerance: bool, bans: dict[int, str], restarts: bool
) -> None:
    server = Server()
    server.verifier.rounding = {4} if had_tolerance else set()
    server.run_round(0, {4: 1})
    if restarts:
        server = Server(saved=server)
    server.verifier.rounding = {4}

    server.run_round(1, repetitions=3)

    assert server.bans == bans


def test_a_restart_continues_each_confirmation_with_its_own_evidence() -> None:
    first = Server("devices.count=12")
    first.run_round(3, {1: ALWAYS}, repetitions=1)
    first.run_round(4, {0: 0, 11: ALWAYS})
    first.sanctions.shared_certificates[1] = {1, 2}

    server = Server("devices.count=12", saved=first)
    pending = server.sanctions.queue.pending
    assert server.bans == {1: "provisional", 11: "provisional"}
    assert [each.case.assignment.round for each in pending.values()] == [3, 4]
    assert server.sanctions.take_unrecorded() == ()
    server.verifier.failures[1] = ALWAYS
    server.sanctions.shared_certificates = {1: {1, 2}, 11: {10, 11}}
    server.sanctions.confirm_after_restart(6)

    assert server.verifier.calls == [(1, 1), (1, 1), (11, 2)]
    assert server.findings[2:] == [("acquitted", 11, 6), ("key", 2, 6)]
    assert server.bans == {1: "final", 2: "final"}


def test_findings_stay_in_order_while_a_restarted_server_repeats_rounds() -> None:
    first = Server()
    first.run_round(5, {1: ALWAYS, 4: ALWAYS})
    server = Server(saved=first)
    server.verifier.failures[1] = ALWAYS
    server.sanctions.shared_certificates[1] = {1, 2}

    server.sanctions.confirm_after_restart(0)

    assert server.findings[2:] == [("acquitted", 4, 6), ("key", 2, 5)]


def test_the_mistakes_of_an_earlier_process_do_not_stop_a_restart() -> None:
    first = Server("devices.tolerate=3")
    first.run_round(0, dict.fromkeys(range(3), ALWAYS))
    server = Server("devices.tolerate=3", saved=first)

    server.sanctions.confirm_after_restart(1)
    server.run_round(1, {0: 1, 1: 1}, repetitions=2)

    assert (server.bans, server.confirmation.miscomputations) == ({}, 5)
    with raises("server-fault", error=RoundError):  # this process has made its own third mistake
        server.run_round(2, {0: 1}, repetitions=1)


class TestConfirmsAtOnce:
    """A ban is provisional only if a mistake would neither stop the run nor stay in the model."""

    def test_without_rollback_and_then_with_two_repetitions(self) -> None:
        server = Server()
        server.confirmation.history = None

        server.run_round(0, {1: 3, 2: 2})

        assert server.bans == {1: "final"}

    def test_with_a_full_history(self) -> None:
        server = Server()
        server.run_round(0, {1: ALWAYS})
        server.history.is_complete = False

        server.run_round(1)

        assert server.bans == {1: "final"}

    @pytest.mark.parametrize(("round", "ban"), [(8, "provisional"), (9, "final")])
    def test_in_the_last_round(self, round: int, ban: str) -> None:
        server = Server()

        server.run_round(round, {1: ALWAYS})

        assert server.bans == {1: ban}

    @pytest.mark.parametrize(
        ("others", "certificate", "ban"),
        [
            ({"earlier": {2: 0}}, {1}, "provisional"),
            ({"earlier": {2: 0, 3: 0}}, {1}, "final"),
            ({"witnesses": [2, 3]}, {1}, "final"),
            ({}, {1, 2}, "provisional"),
            ({}, {1, 2, 3}, "final"),
        ],
    )
    def test_beyond_f_bans(self, others: dict[str, Any], certificate: set[int], ban: str) -> None:
        server = Server()
        server.sanctions.shared_certificates[1] = certificate

        server.run_round(1, {1: ALWAYS}, **others)

        assert server.bans[1] == ban

    def test_beyond_f_bans_with_the_earlier_ones(self) -> None:
        server = Server()
        server.run_round(0, {1: ALWAYS, 2: ALWAYS}, repetitions=6)

        server.run_round(1, {3: ALWAYS})

        assert server.bans[3] == "final"

    def test_if_two_silent_attackers_could_block_the_quorum(self) -> None:
        server = Server("devices.quorum=5")

        server.run_round(0, {1: ALWAYS})

        assert server.bans == {1: "final"}


def test_a_certificate_is_banned_once_with_the_final_ban_and_no_further() -> None:
    server = Server()
    server.sanctions.shared_certificates = {1: {1, 2}, 2: {2, 3}}
    server.run_round(0, {1: ALWAYS})
    assert server.bans == {1: "provisional"}

    server.run_round(1, repetitions=3)
    server.run_round(2)

    assert [each.sentence for each in server.sanctions.findings] == [
        "device 1 was caught in round 0: its reply is wrong",
        "device 2 was excluded in round 1: it has the same certificate as device 1",
    ]


def test_a_wrong_earlier_reply_bans_for_good_but_only_once() -> None:
    server = Server()

    server.run_round(5, {2: ALWAYS}, earlier={1: 3, 2: 4})

    assert server.findings == [("wrong", 2, 5), ("earlier", 1, 5)]
    assert server.bans == {1: "final", 2: "provisional"}
    assert server.sanctions.findings[-1].reason == "its reply in round 3 was wrong"


def test_only_exactly_f_failed_audits_rule_out_further_attackers() -> None:
    sanctions = Server().sanctions
    answers = []
    for device, kind in enumerate(["wrong", "key", "earlier", "wrong"]):
        sanctions.apply_findings([finding(cast("Any", kind), device, round=0)])
        answers.append(sanctions.has_banned_all_attackers)

    assert answers == [False, False, True, False]


def test_findings_and_rollbacks_only_ever_extend_the_run() -> None:
    server = Server()
    lengths = []
    for round, discarded in [(3, 0), (9, 1), (10, 5)]:
        server.run_round(round, earlier={round % 4: 0})
        lengths.append(server.sanctions.rounds)
        server.sanctions.repeat_rounds(discarded)
        lengths.append(server.sanctions.rounds)

    assert lengths == [10, 10, 12, 12, 13, 15]


def test_each_finding_is_recorded_once() -> None:
    sanctions = Server().sanctions
    first = finding("earlier", 1, round=0)
    second = finding("earlier", 2, round=1)

    sanctions.apply_findings([first])
    assert sanctions.take_unrecorded() == (first,)
    sanctions.apply_findings([first, second])

    assert sanctions.take_unrecorded() == (second,)
    assert sanctions.take_unrecorded() == ()


class TestASuspectedServer:
    @pytest.mark.parametrize(
        "evidence",
        [
            {"failures": dict.fromkeys(range(4), ALWAYS)},
            {"failures": {0: ALWAYS}, "witnesses": [1, 2, 3]},
            {"earlier": dict.fromkeys(range(4), 0)},
        ],
    )
    def test_repeats_the_round_if_nobody_is_banned(self, evidence: dict[str, Any]) -> None:
        server = Server()

        with pytest.raises(RoundError, match=r"4 of 7 devices failed .* restart: none$"):
            server.run_round(1, **evidence)

        assert server.findings == []

    def test_lifts_all_bans_and_adds_none(self) -> None:
        server = Server()
        server.sanctions.shared_certificates[5] = {5, 6}
        assert server.run_round(0, {5: ALWAYS, 1: ALWAYS}, repetitions=6) is None

        error = server.run_round(1, {2: ALWAYS})

        assert "3 of 7 devices failed" in str(error)
        assert str(error).endswith("devices to restart: 1,5-6")
        assert server.findings[3:] == [("cleared", device, 1) for device in (1, 5, 6)]
        assert server.bans == {}

    def test_is_not_suspected_for_the_certificates_of_f_attackers(self) -> None:
        server = Server()
        server.sanctions.shared_certificates[0] = set(range(4))
        server.run_round(0, {0: ALWAYS})

        assert server.run_round(1, {6: ALWAYS}) is None

    def test_is_not_suspected_in_a_round_without_a_failure(self) -> None:
        server = Server()
        server.sanctions.apply_findings(finding("earlier", device, 0) for device in range(4))

        assert server.run_round(1, {6: 0}) is None


class TestFindingsAfterTheCheckpoint:
    def test_a_single_clearing_lifts_all_bans(self) -> None:
        server = Server()
        server.run_round(0, {1: ALWAYS, 2: ALWAYS})

        server.sanctions.resume([finding("cleared", 1, round=3)])

        assert server.findings[2:] == [("cleared", 1, 3), ("cleared", 2, 3)]
        assert server.bans == {}

    def test_an_old_finding_changes_nothing(self) -> None:
        server = Server()
        server.sanctions.apply_findings([finding("earlier", 1, 0), finding("cleared", 1, 0)])
        server.run_round(1, {1: ALWAYS})

        server.sanctions.resume(server.sanctions.findings[:2])

        assert server.bans == {1: "provisional"}

    def test_an_acquittal_ends_only_the_confirmation_of_its_own_ban(self) -> None:
        server = Server()
        server.run_round(0, {1: ALWAYS, 2: ALWAYS})

        server.sanctions.resume([finding("acquitted", 1, 1), finding("earlier", 1, 4)])

        assert server.bans == {1: "final", 2: "provisional"}

    @pytest.mark.parametrize(
        ("kind", "round", "ban"),
        [
            ("acquitted", 1, ("earlier", 1, 3)),
            ("acquitted", 3, ("wrong", 1, 3)),
            ("cleared", 3, ("earlier", 1, 4)),
            ("cleared", 4, ("wrong", 1, 4)),
        ],
    )
    def test_a_lifted_ban_does_not_excuse_a_lie_in_a_repeated_round(
        self, kind: Any, round: int, ban: tuple[str, int, int]
    ) -> None:
        server = Server()
        server.sanctions.resume([finding("wrong", 1, 1), finding(kind, 1, 3)])

        server.run_round(round, {1: ALWAYS, 2: ALWAYS})

        assert server.findings[2:] == [ban, ("wrong", 2, round)]
        # A postdated ban has no evidence file, so it must be confirmed at once.
        assert server.bans[1] == ("final" if ban[0] == "earlier" else "provisional")


def test_an_accusation_without_a_ban_lifts_no_ban() -> None:
    server = Server()
    accusation = Finding(1, round=1, kind="wrong", reason="", is_ban=False)

    server.sanctions.apply_findings([finding("earlier", 1, round=0), accusation])

    assert server.bans == {1: "final"}
