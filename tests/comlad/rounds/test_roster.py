"""The roster: participants, exclusions, f, weights and the quorum."""

from collections.abc import Iterable
from typing import Any

import pytest
from comlad.rounds._roster import Tally, TooFew
from samples import small

from comlad.coordinator import Cohort
from comlad.errors import ErrorCode
from comlad.rounds import Roster


def roster_of(*assignments: str, **changes: Any) -> Roster:
    """The roster of `small`: five devices, f = 1, and a trimmed mean that needs three replies."""
    return small(*assignments, **changes).roster()


def ten(*assignments: str) -> Roster:
    """Ten devices with f = 3, and Multi-Krum, which needs 2f + 3 replies."""
    devices = "devices.count=10", "devices.byzantine=3"
    return roster_of(*devices, *assignments, aggregator={"kind": "multi-krum"})


def replied(
    roster: Roster,
    accepted: int,
    rejected: int = 0,
    *,
    round: int = 0,
    code: ErrorCode = "invalid-value",
) -> Cohort:
    """Open a round, accept the first missing replies, and reject the following ones."""
    cohort = roster.open(round)
    for device in sorted(cohort.missing)[:accepted]:
        cohort.accept(device)
    for device in sorted(cohort.missing)[:rejected]:
        cohort.reject(device, f"fault of {device}", code)
    return cohort


def tally(roster: Roster, cohort: Cohort) -> Tally:
    result = roster.close(cohort)
    assert isinstance(result, Tally), result
    return result


def f_of(roster: Roster, accepted: int, rejected: int = 0) -> int:
    return tally(roster, replied(roster, accepted, rejected)).f


class TestF:
    def test_is_lowered_by_every_rejected_reply(self) -> None:
        assert [f_of(ten(), 10 - rejected, rejected) for rejected in range(5)] == [3, 2, 1, 0, 0]

    def test_is_lowered_by_missing_devices_only_if_the_aggregator_needs_it(self) -> None:
        assert [f_of(ten(), accepted) for accepted in (9, 8, 7, 6, 5)] == [3, 2, 2, 1, 1]

    def test_is_lowered_by_every_missing_device_on_request(self) -> None:
        roster = ten("devices.missing='fault'")

        assert [f_of(roster, accepted) for accepted in (9, 8, 7, 6)] == [2, 1, 0, 0]

    def test_is_lowered_once_by_every_excluded_device(self) -> None:
        roster = ten()
        roster.ban(0, "failed an audit", 0)
        roster.revoke(0, "revoked")
        roster.revoke(1, "revoked")

        assert roster.close(replied(roster, 8)) == Tally(tuple(range(2, 10)), 1)

    def test_is_lowered_by_excluded_devices_that_were_not_drawn(self) -> None:
        roster = ten("devices.per_round=9")
        roster.ban(4, "failed an audit", 0)

        cohort = replied(roster, 9, round=1)

        assert not cohort.rejected
        assert tally(roster, cohort).f == 2


class TestBan:
    def test_drops_a_reply_that_the_open_round_has_accepted(self) -> None:
        roster = roster_of()
        cohort = replied(roster, 5)

        roster.ban(2, "failed an audit", 0)

        assert roster.close(cohort) == Tally((0, 1, 3, 4), 0)
        assert cohort.rejected == roster.banned == {2: "failed an audit"}
        assert roster.last_excluded == {2}

    def test_stops_the_open_round_from_waiting_for_the_device(self) -> None:
        roster = roster_of()
        cohort = replied(roster, 4)

        roster.ban(4, "failed an audit", 0)

        assert cohort.all_replied(range(5))
        assert not cohort.any_replied([4])

    def test_does_not_change_a_closed_round(self) -> None:
        roster = roster_of()
        roster.close(cohort := replied(roster, 5))

        roster.ban(2, "failed an audit", 1)

        assert len(cohort.accepted) == 5
        assert not roster.last_excluded
        assert roster.open(1).excluded == {2}

    def test_outlasts_revocation_and_readmission(self) -> None:
        roster = roster_of()
        roster.revoke(1, "revoked")
        for device in (1, 2):
            roster.ban(device, "failed an audit", 0)
            roster.revoke(device, "revoked")
            roster.readmit(device)

        assert roster.open(5).rejected == dict.fromkeys((1, 2), "failed an audit")

    def test_removes_the_device_from_the_draw_after_its_first_round(self) -> None:
        roster = roster_of("devices.per_round=4")
        device = roster.open(3).devices[0]

        roster.ban(device, "failed an audit", 3)

        assert (roster.departed(3), roster.departed(4)) == (set(), {device})
        assert device in roster.open(3).rejected
        assert all({*roster.open(t).devices} == {*range(5)} - {device} for t in range(4, 9))


class TestRevocation:
    def test_lasts_from_the_next_round_until_readmission(self) -> None:
        roster = roster_of()
        cohort = replied(roster, 5)

        roster.revoke(2, "revoked")

        assert roster.close(cohort) == Tally((0, 1, 2, 3, 4), 1)
        assert roster.close(replied(roster, 5, round=1)) == Tally((0, 1, 3, 4), 0)
        roster.readmit(2)
        assert roster.close(replied(roster, 5, round=2)) == Tally((0, 1, 2, 3, 4), 1)

    def test_is_neither_a_ban_nor_a_departure(self) -> None:
        roster = roster_of()

        roster.revoke(2, "revoked")

        assert ([*roster.excluded], roster.banned, roster.departed(9)) == ([2], {}, set())


class TestParticipants:
    def test_are_all_devices_by_default_even_if_some_are_not_connected(self) -> None:
        cohort = roster_of().open(0, connected={1})

        assert (cohort.participants, cohort.missing) == (None, {0, 1, 2, 3, 4})

    def test_are_drawn_from_the_connected_devices(self) -> None:
        assert roster_of("devices.per_round=4").open(0, {4, 0, 1, 3}).participants == (0, 1, 3, 4)

    def test_must_be_enough_to_start_a_round(self) -> None:
        everyone = roster_of()
        drawn = roster_of("devices.per_round=4")

        assert [everyone.can_start(range(n)) for n in (0, 1)] == [False, True]
        assert [drawn.can_start(range(n)) for n in (2, 3)] == [False, True]
        drawn.revoke(0, "revoked")
        assert not drawn.can_start(range(3))


def shortfall(roster: Roster, accepted: int, rejected: int = 0, **options: Any) -> TooFew | None:
    return roster.shortfall(replied(roster, accepted, rejected, **options))


class TestShortfall:
    @pytest.mark.parametrize(("accepted", "rejected"), [(5, 0), (4, 0), (3, 0), (4, 1), (3, 2)])
    def test_is_none_if_the_aggregator_has_enough_replies(
        self, accepted: int, rejected: int
    ) -> None:
        assert shortfall(roster_of(), accepted, rejected) is None

    @pytest.mark.parametrize("rejected", [0, 3])
    def test_includes_the_count_and_the_aggregators_reason(self, rejected: int) -> None:
        too_few = shortfall(roster_of(), 2, rejected)

        assert too_few is not None
        assert too_few.code == "too-few-replies"
        assert "2 of 5" in too_few.reason
        assert str(small().experiment.aggregator.shortfall(2, 0)) in too_few.reason

    def test_includes_the_first_rejection_but_no_exclusion(self) -> None:
        roster = roster_of()
        roster.revoke(0, "revoked")

        reason = str(shortfall(roster, 0, 4))

        assert "fault of 1" in reason
        assert "revoked" not in reason

    def test_enforces_the_quorum(self) -> None:
        roster = roster_of("devices.quorum=4")

        assert "quorum" in str(shortfall(roster, 3, 2))
        assert shortfall(roster, 4) is None

    def test_lowers_the_quorum_to_the_devices_that_are_not_excluded(self) -> None:
        roster = roster_of("devices.quorum=5")
        roster.ban(0, "failed an audit", 0)

        assert shortfall(roster, 3) is not None
        assert shortfall(roster, 4) is None

    def test_requires_only_one_reply_for_a_decodable_code(self) -> None:
        roster = roster_of(coding={"kind": "draco-cyclic", "load": 3}, compressor=None)

        assert shortfall(roster, 1) is None
        assert shortfall(roster, 0) is not None

    @pytest.mark.parametrize(
        ("round", "not_finite", "code"),
        [(1, 2, "diverged"), (1, 1, "too-few-replies"), (0, 5, "too-few-replies")],
    )
    def test_reports_divergence_if_an_honest_reply_is_not_finite_after_a_step(
        self, round: int, not_finite: int, code: ErrorCode
    ) -> None:
        too_few = shortfall(roster_of(), 0, not_finite, round=round, code="not-finite")

        assert too_few is not None
        assert too_few.code == code

    def test_does_not_mistake_malformed_replies_for_divergence(self) -> None:
        too_few = shortfall(roster_of(), 0, 5, round=1)

        assert too_few is not None
        assert too_few.code == "too-few-replies"

    @pytest.mark.parametrize(("action", "is_skipped"), [("skip", True), ("stop", False)])
    def test_applies_to_a_closed_round_only_if_rounds_may_be_skipped(
        self, action: str, is_skipped: bool
    ) -> None:
        roster = roster_of("devices.quorum=4", f"devices.too_few='{action}'")

        assert isinstance(roster.close(replied(roster, 3)), TooFew) == is_skipped
        assert isinstance(roster.close(replied(roster, 0)), TooFew)


class TestWeights:
    """The largest device may be Byzantine."""

    SAMPLES = (30, 25, 20, 15, 10)

    def roster(self, weights: str = "samples") -> Roster:
        problem = {"kind": "softmax-regression", "data": "devices", "shape": [2], "classes": 2}
        no_cap = {"cap": 1.0} if weights == "samples" else {}
        return roster_of(
            devices={"count": 5, "tolerate": 1} | no_cap,
            problem=problem | {"standardize": False, "weights": weights},
            aggregator={"kind": "median"},
            coding=None,
            attack=None,
        )

    def claimed(self, roster: Roster, accepted: int, samples: Iterable[int] = SAMPLES) -> Cohort:
        cohort = replied(roster, accepted)
        cohort.samples = dict(enumerate(samples))
        return cohort

    def f_and_weights(self, roster: Roster, cohort: Cohort) -> tuple[int, list[int] | None]:
        _, f, weights = tally(roster, cohort)
        return f, None if weights is None else weights.tolist()

    def test_are_the_first_claimed_sample_counts(self) -> None:
        roster = self.roster()
        expected = (30, [*self.SAMPLES])
        assert roster.weighting() is None

        assert self.f_and_weights(roster, self.claimed(roster, 5)) == expected
        assert self.f_and_weights(roster, self.claimed(roster, 5, [1, 1, 1, 1, 99])) == expected

    def test_are_ignored_in_an_unweighted_run(self) -> None:
        roster = self.roster("equal")

        assert self.f_and_weights(roster, self.claimed(roster, 5)) == (1, None)
        assert not roster.samples

    def test_of_a_missing_device_do_not_lower_f(self) -> None:
        roster = self.roster()

        assert self.f_and_weights(roster, self.claimed(roster, 3)) == (30, [30, 25, 20])

    def test_leave_no_attacker_after_a_ban(self) -> None:
        roster = self.roster()
        roster.ban(4, "failed an audit", 0)

        assert self.f_and_weights(roster, self.claimed(roster, 4)) == (0, [30, 25, 20, 15])

    @pytest.mark.parametrize(
        ("accepted", "samples"),
        [(2, SAMPLES), (5, (100, 25, 20, 15, 10)), (5, [2**62] * 5)],
        ids=["too few replies", "one device has the majority", "overflow"],
    )
    def test_may_be_insufficient(self, accepted: int, samples: Iterable[int]) -> None:
        roster = self.roster()
        cohort = self.claimed(roster, accepted, samples)

        assert roster.shortfall(cohort) is not None
        assert isinstance(roster.close(cohort), TooFew)


@pytest.mark.parametrize(
    ("declined", "too_few", "is_skipped"),
    [
        ({2, 3, 4}, "repeat", True),
        ({2, 3}, "repeat", True),  # device 4 has crashed
        ({2}, "repeat", False),  # it may be the attacker
        ({0, 1}, "repeat", False),  # they have replied after all
        ({2, 3, 4}, "stop", False),
    ],
)
def test_skips_a_declined_round_only_if_waiting_is_futile(
    declined: set[int], too_few: str, is_skipped: bool
) -> None:
    roster = roster_of("devices.quorum=5", f"devices.too_few='{too_few}'")
    cohort = replied(roster, 2)

    cohort.declined |= declined

    assert roster.may_skip(cohort) == is_skipped
