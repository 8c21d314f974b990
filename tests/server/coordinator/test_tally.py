"""Whether the updates of a round suffice, and with which f and weights."""

import math
from collections.abc import Iterable
from itertools import product
from typing import Any

import pytest
from support.coordinator_driver import TRIM_ONE, Driver
from support.samples import small

from comlad.errors import ErrorCode, RoundError
from comlad.rounds.device_settings import Devices
from comlad_server.coordinator import Coordinator, Tally, TallyPolicy, TooFew, inputs, outputs


def five(**devices: Any) -> Driver:
    """Five devices with f = 1, and a trimmed mean that needs three replies."""
    return Driver(5, aggregator=TRIM_ONE, tolerate=1, **devices)


def ten(**devices: Any) -> Driver:
    """Ten devices with f = 3, and Multi-Krum, which needs 2f + 3 replies."""
    return Driver(10, aggregator="multi-krum", tolerate=3, **devices)


def replied(
    driver: Driver, accepted: int, rejected: int = 0, code: ErrorCode = "invalid-value"
) -> Driver:
    """Open a round, accept the first missing replies, and reject the following ones."""
    missing = sorted(driver.open().cohort.missing)
    driver.reply(*missing[:accepted])
    driver.reject(*missing[accepted:][:rejected], code=code)
    return driver


def shortfall(driver: Driver) -> RoundError | None:
    """The error with which the open round ends the run; None if the round closes."""
    decision = driver.wait()
    assert decision is not None
    return decision.error if isinstance(decision, outputs.Stop) else None


class TestF:
    def test_is_lowered_by_every_rejected_reply(self) -> None:
        tallies = [replied(ten(), 10 - rejected, rejected).tally() for rejected in range(5)]

        assert [tally.f for tally in tallies] == [3, 2, 1, 0, 0]

    def test_is_not_lowered_by_missing_devices(self) -> None:
        assert replied(ten(), 9).tally().f == 3
        # With f = 3, Multi-Krum needs 2f + 3 = 9 replies.
        assert "8 of 10 devices replied" in str(shortfall(replied(ten(), 8)))

    def test_is_lowered_by_every_missing_device_on_request(self) -> None:
        tallies = [replied(ten(missing="fault"), count).tally() for count in (10, 9, 8, 7, 6)]

        assert [tally.f for tally in tallies] == [3, 2, 1, 0, 0]

    def test_is_lowered_only_once_by_a_rejected_or_banned_device_on_request(self) -> None:
        # f = 3, minus one rejected and one missing device.
        assert replied(ten(missing="fault"), 8, 1).tally().f == 1

        driver = ten(missing="fault")
        driver.handle(inputs.Banned(0, "failed an audit", 0))
        # f = 3, minus one banned and one missing device.
        assert replied(driver, 8).tally().f == 1

    def test_is_not_lowered_by_devices_that_were_not_drawn(self) -> None:
        assert replied(ten(missing="fault", per_round=9), 9).tally().f == 3
        # f = 3, minus the rejected and the missing device among the nine that were drawn.
        assert replied(ten(missing="fault", per_round=9), 7, 1).tally().f == 1

    def test_is_lowered_once_by_every_excluded_device(self) -> None:
        driver = ten()
        driver.handle(inputs.Banned(0, "failed an audit", 0))
        driver.handle(inputs.CertificateRevoked(0, "revoked"))
        driver.handle(inputs.CertificateRevoked(1, "revoked"))

        # f = 3, minus devices 0 and 1.
        assert replied(driver, 8).close() == Tally(tuple(range(2, 10)), 1)

    def test_is_lowered_by_excluded_devices_that_were_not_drawn(self) -> None:
        driver = ten(per_round=9)
        driver.handle(inputs.Banned(4, "failed an audit", 0))
        driver.round = 1

        # f = 3, minus the banned device.
        assert replied(driver, 9).tally().f == 2
        assert not driver.cohort.rejected

    def test_is_lowered_by_a_rejected_reply_and_by_a_ban_outside_the_draw(self) -> None:
        driver = ten(per_round=9)
        driver.handle(inputs.Banned(4, "failed an audit", 0))
        driver.round = 1

        assert replied(driver, 8, 1).tally().f == 1

    def test_does_not_count_the_empty_places_of_banned_devices_as_missing(self) -> None:
        driver = ten(missing="fault", per_round=9)
        for device in (0, 1):
            driver.handle(inputs.Banned(device, "failed an audit", 0))
        driver.round = 1

        assert replied(driver, 8).tally().f == 1

    def test_refers_to_the_participants_of_a_round(self) -> None:
        # A minority of five participants has at most two devices.
        assert replied(Driver(10, tolerate=3, per_round=5), 5).tally().f == 2
        assert replied(Driver(10, tolerate=3, per_round=5), 4, 1).tally().f == 1


@pytest.mark.parametrize("aggregator", ["mean", "median"])
def test_the_model_steps_only_if_the_attackers_are_a_minority(aggregator: str) -> None:
    driver = Driver(7, aggregator=aggregator, tolerate=3, too_few="stop", deadline_s=1.0)
    for accepted, rejected in product(range(8), range(4)):
        if accepted + rejected > 7:
            continue
        driver.join(*range(7))  # ends the exchanges of the previous round
        replied(driver, accepted, rejected)
        has_majority = accepted > 2 * (3 - rejected)

        assert (shortfall(driver) is None) == has_majority
        assert isinstance(driver.close(), Tally) == has_majority


@pytest.mark.parametrize(
    ("devices", "needs_attackers"),
    [
        ({"count": 4, "tolerate": 1}, False),
        ({"count": 6, "tolerate": 2}, True),
        ({"count": 5, "tolerate": 1, "quorum": 5}, True),
        # This draw has f = 6. With one absent device, it would have f = 7, and need 15 updates.
        ({"count": 118, "tolerate": 7, "per_round": 19}, False),
    ],
    ids=str,
)
def test_knows_whether_the_honest_devices_suffice(
    devices: dict[str, Any], needs_attackers: bool
) -> None:
    policy = TallyPolicy(Devices(**devices), small().method.aggregator)

    assert policy.needs_attackers == needs_attackers


class TestShortfall:
    @pytest.mark.parametrize(("accepted", "rejected"), [(5, 0), (4, 0), (3, 0), (4, 1), (3, 2)])
    def test_is_none_if_the_aggregator_has_enough_replies(
        self, accepted: int, rejected: int
    ) -> None:
        assert shortfall(replied(five(), accepted, rejected)) is None

    def test_states_the_size_of_a_majority(self) -> None:
        error = shortfall(replied(Driver(7, tolerate=3), 2))

        assert error is not None
        assert error.code == "too-few-replies"
        assert "round 0: 2 of 7 devices replied, but f = 3 requires 7 for an honest" in str(error)
        assert "the missing devices (2, 3, 4, 5, 6)" in str(error)

    def test_includes_the_counts_and_the_aggregators_reason(self) -> None:
        reason = str(shortfall(replied(five(), 2, 3)))

        assert "2 of 5 replies were accepted and 3 rejected" in reason
        assert str(small().experiment.aggregator.shortfall(2, 0)) in reason

    def test_says_if_no_device_replied(self) -> None:
        assert "round 0: no device replied;" in str(shortfall(replied(five(), 0)))

    def test_includes_the_first_rejection_but_no_exclusion(self) -> None:
        driver = five()
        driver.handle(inputs.CertificateRevoked(0, "revoked"))

        reason = str(shortfall(replied(driver, 0, 4)))

        assert "device 1: fault of 1" in reason
        assert "revoked" not in reason

    def test_enforces_the_quorum(self) -> None:
        assert "the quorum is 4" in str(shortfall(replied(five(quorum=4), 3, 2)))
        assert shortfall(replied(five(quorum=4), 4)) is None

    @pytest.mark.parametrize(("accepted", "is_enough"), [(3, False), (4, True)])
    def test_lowers_the_quorum_to_the_devices_that_are_not_excluded(
        self, accepted: int, is_enough: bool
    ) -> None:
        driver = five(quorum=5)
        driver.handle(inputs.Banned(0, "failed an audit", 0))

        assert (shortfall(replied(driver, accepted)) is None) == is_enough

    @pytest.mark.parametrize(("accepted", "is_enough"), [(2, False), (3, True)])
    def test_requires_a_majority_even_for_a_decodable_code(
        self, accepted: int, is_enough: bool
    ) -> None:
        driver = Driver(connected=())
        coding = {"kind": "draco-cyclic", "load": 3}
        driver.coordinator = small(coding=coding, compressor=None).coordinator()
        driver.join(*range(5))

        assert (shortfall(replied(driver, accepted)) is None) == is_enough

    @pytest.mark.parametrize(
        ("round", "not_finite", "code"),
        [(1, 2, "diverged"), (1, 1, "too-few-replies"), (0, 5, "too-few-replies")],
    )
    def test_reports_divergence_if_an_honest_reply_is_not_finite_after_a_step(
        self, round: int, not_finite: int, code: ErrorCode
    ) -> None:
        driver = five()
        driver.round = round

        error = shortfall(replied(driver, 0, not_finite, code="not-finite"))

        assert error is not None
        assert error.code == code

    def test_does_not_mistake_malformed_replies_for_divergence(self) -> None:
        driver = five()
        driver.round = 1

        error = shortfall(replied(driver, 0, 5))

        assert error is not None
        assert error.code == "too-few-replies"

    @pytest.mark.parametrize(("action", "is_skipped"), [("skip", True), ("stop", False)])
    def test_applies_to_a_closed_round_only_if_rounds_may_be_skipped(
        self, action: str, is_skipped: bool
    ) -> None:
        assert isinstance(replied(five(quorum=4, too_few=action), 3).close(), TooFew) == is_skipped
        assert replied(five(quorum=4, too_few=action), 0).close() == TooFew("no device replied")


SAMPLES = (30, 25, 20, 15, 10)


def weighted(samples: Iterable[int] = SAMPLES, **keys: Any) -> Driver:
    """Five devices with these claims. The largest one may be Byzantine."""
    driver = Driver(is_weighted=True, tolerate=1, cap=1.0, **keys)
    driver.handle(inputs.Claimed(dict(enumerate(samples))))
    return driver


def f_and_weights(driver: Driver) -> tuple[int, list[int] | None]:
    _, f, weights = driver.tally()
    return f, None if weights is None else weights.tolist()


class TestWeights:
    def test_are_unknown_before_the_first_claim(self) -> None:
        assert weighted(samples=()).coordinator.weighting() is None

    def test_are_the_latest_claimed_sample_counts(self) -> None:
        driver = weighted((1, *SAMPLES[1:4]))
        driver.handle(inputs.Claimed({0: 30, 4: 99}))
        driver.handle(inputs.Claimed({4: 10}))

        weighting = driver.coordinator.weighting()

        assert weighting is not None
        assert weighting.weights == dict(enumerate(SAMPLES))
        # With weights, f is the largest weight that the one attacker can have.
        assert f_and_weights(replied(driver, 5)) == (30, [*SAMPLES])

    def test_of_an_accepted_update_cannot_be_changed(self) -> None:
        driver = replied(weighted(), 4)

        driver.handle(inputs.Claimed({0: 1, 4: 5}))

        assert driver.coordinator.roster.samples == {0: 30, 1: 25, 2: 20, 3: 15, 4: 5}

    def test_of_an_accepted_update_may_follow_it_if_none_is_known(self) -> None:
        driver = replied(weighted(samples=()), 1)

        driver.handle(inputs.Claimed({0: 7}))

        assert driver.coordinator.roster.samples == {0: 7}

    def test_that_the_server_has_counted_cannot_be_changed(self) -> None:
        prepared = small()
        policy = TallyPolicy(Devices(5), prepared.method.aggregator, prepared.experiment.weighting)
        coordinator = Coordinator(policy, seed=0, samples={0: 30}, accepts_claims=False)

        coordinator.handle(inputs.Claimed({0: 99, 1: 99}))

        assert coordinator.roster.samples == {0: 30}

    def test_do_not_follow_from_known_counts_in_an_unweighted_run(self) -> None:
        policy = TallyPolicy(Devices(5), small().method.aggregator)

        assert Coordinator(policy, seed=0, samples={0: 30}).weighting() is None

    def test_are_not_copied_if_every_device_repeats_its_count(self) -> None:
        driver = weighted()
        samples = driver.coordinator.roster.samples

        driver.handle(inputs.Claimed(dict(enumerate(SAMPLES))))

        assert driver.coordinator.roster.samples is samples

    def test_of_more_than_2f_known_devices_need_an_honest_majority_in_any_draw(self) -> None:
        driver = replied(weighted((10, 10, 100), per_round=2, connected=[0, 1]), 2)

        assert "can hold 83.3 %" in driver.too_few().reason

    def test_that_a_draw_still_lacks_keep_it_open(self) -> None:
        samples = (10, 10, 10, 25, 10)
        driver = weighted(samples, per_round=4, wait_budget=0.0, connected=range(4)).open()

        driver.reply(0, 1, 3)  # 25 of these 45 samples may be Byzantine

        assert driver.work(2, 100) == math.inf

    def test_of_a_small_first_draw_suffice_for_a_step(self) -> None:
        driver = Driver(5, aggregator="median", is_weighted=True, tolerate=1, per_round=2)
        first, second = driver.open().cohort.devices
        driver.handle(inputs.Claimed({first: 10, second: 10**6}))
        driver.reply(first, second)

        # A draw of two tolerates no attacker, and the cap gives the large claim no advantage.
        assert f_and_weights(driver) == (0, [10, 10])

    def test_of_a_first_draw_suffice_if_an_attacker_withholds_its_count(self) -> None:
        driver = Driver(180, is_weighted=True, tolerate=12, per_round=25, wait_budget=9)
        attacker, *honest = driver.open().cohort.devices
        driver.handle(inputs.Claimed(dict.fromkeys(honest, 10)))
        driver.reply(*honest)

        assert driver.work(attacker, seconds=1000) == 60
        assert f_and_weights(driver) == (80, [10] * 24)

    def test_of_retired_devices_do_not_prevent_a_step(self) -> None:
        retired = [7, 8, 9]
        driver = Driver(
            10, is_weighted=True, tolerate=2, per_round=3, retired=retired, connected=range(7)
        )
        driver.handle(inputs.Claimed(dict.fromkeys(retired, 10)))
        drawn = driver.open().cohort.devices
        driver.handle(inputs.Claimed(dict.fromkeys(drawn, 10)))
        driver.reply(*drawn)

        assert f_and_weights(driver) == (10, [10, 10, 10])

    def test_are_recomputed_only_after_a_new_claim(self) -> None:
        driver = weighted(SAMPLES[:4])
        first = driver.coordinator.weighting()

        driver.handle(inputs.Claimed({0: 30}))
        assert driver.coordinator.weighting() is first

        driver.handle(inputs.Claimed({4: 10}))
        assert driver.coordinator.weighting() is not first

    def test_are_ignored_in_an_unweighted_run(self) -> None:
        driver = five(uses_scripts=True)
        driver.handle(inputs.Claimed(dict(enumerate(SAMPLES))))

        assert f_and_weights(replied(driver, 5)) == (1, None)
        assert not driver.coordinator.roster.samples
        assert driver.coordinator.weighting() is None

    def test_of_a_missing_device_do_not_lower_f(self) -> None:
        assert f_and_weights(replied(weighted(), 3)) == (30, [30, 25, 20])

    def test_of_a_missing_device_lower_f_on_request(self) -> None:
        # f = 30 - 15 - 10: the largest weight, minus the weights of the missing devices.
        assert f_and_weights(replied(weighted(missing="fault"), 3)) == (5, [30, 25, 20])

    def test_of_a_rejected_device_lower_f(self) -> None:
        # f = 30 - 10: the largest weight, minus the weight of the rejected device.
        assert f_and_weights(replied(weighted(), 4, 1)) == (20, [30, 25, 20, 15])

    def test_leave_no_attacker_after_a_ban(self) -> None:
        driver = weighted()
        driver.handle(inputs.Banned(4, "failed an audit", 0))

        assert f_and_weights(replied(driver, 4)) == (0, [30, 25, 20, 15])

    @pytest.mark.parametrize(("tolerate", "f"), [(2, 10), (0.3, 11)])
    def test_leave_the_other_attackers_after_a_ban(self, tolerate: float, f: int) -> None:
        # The banned device had 10 of the 2 × 10, or of the 0.3 × 70, tolerated samples.
        driver = Driver(7, is_weighted=True, tolerate=tolerate, samples=[10] * 7)
        driver.handle(inputs.Claimed(dict.fromkeys(range(7), 10)))
        driver.handle(inputs.Banned(6, "failed an audit", 0))

        assert f_and_weights(replied(driver, 6)) == (f, [10] * 6)

    def test_use_the_f_of_a_round(self) -> None:
        driver = Driver(10, is_weighted=True, tolerate=3, per_round=5)
        driver.handle(inputs.Claimed(dict.fromkeys(range(10), 10)))

        assert f_and_weights(replied(driver, 5)) == (20, [10] * 5)  # two of five devices

    @pytest.mark.parametrize(("largest", "is_enough"), [(39, False), (40, True)])
    def test_of_the_mean_must_keep_only_a_majority_that_they_had(
        self, largest: int, is_enough: bool
    ) -> None:
        # The other four devices have 40 samples, and one of them is absent.
        driver = replied(weighted((largest, 10, 10, 10, 10), aggregator="mean"), 4)

        assert (shortfall(driver) is None) == is_enough

    def test_forget_the_false_count_of_a_revoked_device(self) -> None:
        driver = weighted((20, 20, 20, 20, 1000))
        driver.handle(inputs.CertificateRevoked(4, "revoked"))

        assert f_and_weights(replied(driver, 4)) == (0, [20] * 4)

    def test_are_capped_so_that_one_claim_cannot_stop_the_run(self) -> None:
        driver = Driver(is_weighted=True, tolerate=1)
        driver.handle(inputs.Claimed({0: 300, 1: 300, 2: 300, 3: 300, 4: 1200}))

        assert shortfall(replied(driver, 4)) is None

    def test_are_capped_in_each_draw_so_that_silence_cannot_skip_the_round(self) -> None:
        driver = Driver(20, is_weighted=True, tolerate=1, per_round=5, connected=range(5))
        driver.handle(inputs.Claimed(dict.fromkeys(range(20), 300) | {4: 10**6}))

        # The cap is 1/(3f + 1) of the drawn weight: 400 of 4 * 300 + 400.
        assert f_and_weights(replied(driver, 4)) == (400, [300] * 4)

    def test_refer_to_the_participants_of_a_round(self) -> None:
        driver = weighted((10, 10, 10, 10, 25), per_round=3, connected=[0, 1, 2])

        # The device with 25 samples was not drawn, so the attacker has at most 10.
        assert f_and_weights(replied(driver, 3)) == (10, [10, 10, 10])

    def test_of_an_unlucky_draw_skip_the_round_at_once(self) -> None:
        driver = replied(weighted((10, 10, 10, 10, 25), per_round=3, connected=[0, 1, 4]), 3)

        assert driver.proceeds_at() == 0
        assert isinstance(driver.close(), TooFew)

    @pytest.mark.parametrize("aggregator", ["mean", "median"])
    @pytest.mark.parametrize(("last", "is_enough"), [(10, False), (11, True)])
    def test_need_an_honest_majority(self, aggregator: str, last: int, is_enough: bool) -> None:
        driver = replied(weighted((30, 20, last, 25, 25), aggregator=aggregator), 3)

        # The honest weight 20 + last must exceed the attacker's 30.
        assert (shortfall(driver) is None) == is_enough

    def test_must_suffice_for_the_aggregator(self) -> None:
        driver = replied(weighted([10] * 5, aggregator="krum"), 4)

        assert "Krum" in str(shortfall(driver))

    @pytest.mark.parametrize(
        ("accepted", "samples"),
        [(2, SAMPLES), (5, (100, 25, 20, 15, 10)), (5, [2**62] * 5), (4, [2**61] * 5)],
        ids=["too few replies", "one device has the majority", "overflow", "barely overflows"],
    )
    def test_may_be_insufficient(self, accepted: int, samples: Iterable[int]) -> None:
        driver = replied(weighted(samples), accepted)

        assert shortfall(driver) is not None
        assert isinstance(driver.close(), TooFew)


@pytest.mark.parametrize(
    ("declined", "too_few", "is_skipped"),
    [
        ((2, 3, 4), "repeat", True),
        ((2, 3), "repeat", True),  # device 4 has crashed
        ((2,), "repeat", False),  # it may be the attacker
        ((0, 1), "repeat", False),  # they have replied after all
        ((2, 3, 4), "stop", False),
    ],
)
def test_skips_a_declined_round_only_if_waiting_is_futile(
    declined: tuple[int, ...], too_few: str, is_skipped: bool
) -> None:
    driver = replied(five(quorum=5, too_few=too_few), 2)
    policy = TallyPolicy(driver.coordinator.devices, small().method.aggregator)

    driver.decline(*declined)

    assert policy.may_skip(driver.cohort) == is_skipped


@pytest.mark.parametrize(("silent", "is_skipped"), [(1, True), (2, False)])
def test_a_declined_round_ends_in_a_skip_if_at_most_f_are_silent(
    silent: int, is_skipped: bool
) -> None:
    driver = replied(five(quorum=5), accepted=4 - silent)
    policy = TallyPolicy(driver.coordinator.devices, small().method.aggregator)

    driver.decline(4)

    assert policy.ends_in_skip(driver.cohort) == is_skipped
