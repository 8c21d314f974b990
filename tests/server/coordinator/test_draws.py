"""Draws with [devices] per_round while devices are absent."""

import math
from fractions import Fraction
from math import comb

import pytest
from support.coordinator_driver import Driver

from comlad.rounds.device_settings import Devices
from comlad_server.coordinator import Action, Process, ReplyStatus, Tally, TooFew, inputs, outputs


def risk(more_than: int, *, pool: int, f: int, drawn: int) -> Fraction:
    """The tail of the hypergeometric distribution, as a textbook writes it."""
    counts = range(more_than + 1, min(f, drawn) + 1)
    ways = sum(comb(f, k) * comb(pool - f, drawn - k) for k in counts)
    return Fraction(ways, comb(pool, drawn))


class TestTheRiskOfADraw:
    @pytest.mark.parametrize("pool", [1000, 900, 600, 400])
    def test_f_is_the_smallest_that_keeps_the_risk_below_one_in_a_million(self, pool: int) -> None:
        f = Devices(1000, tolerate=20, per_round=30).tolerated_in_draw(1000 - pool)

        assert risk(f, pool=pool, f=20, drawn=30) < Fraction(1, 10**6)
        assert risk(f - 1, pool=pool, f=20, drawn=30) >= Fraction(1, 10**6)

    def test_the_pause_begins_where_a_majority_becomes_likelier_than_that(self) -> None:
        max_absent = Devices(1000, tolerate=100, per_round=50).max_absent

        assert max_absent is not None
        assert risk(24, pool=1000 - max_absent, f=100, drawn=50) <= Fraction(1, 10**6)
        assert risk(24, pool=999 - max_absent, f=100, drawn=50) > Fraction(1, 10**6)

    def test_a_round_expects_every_attacker_if_all_connected_devices_are_drawn(self) -> None:
        driver = Driver(200, tolerate=7, per_round=16, quorum=1, connected=range(16)).open()

        driver.reply(*range(16))

        assert driver.coordinator.devices.tolerated_per_round < 7
        assert driver.tally().f == 7

    def test_sample_weights_use_the_same_f(self) -> None:
        driver = Driver(
            200, is_weighted=True, tolerate=7, per_round=16, quorum=1, connected=range(16)
        )
        driver.handle(inputs.Claimed(dict.fromkeys(range(200), 10)))

        driver.open().reply(*range(16))

        assert driver.tally().f == 7 * 10

    def test_a_replay_uses_the_recorded_absences(self) -> None:
        driver = Driver(200, tolerate=7, per_round=16)
        driver.coordinator.open(0, candidates=range(16), absent_at_draw=184)
        driver.handle(inputs.Planned())

        driver.reply(*range(16))

        assert driver.tally().f == 7

    @pytest.mark.parametrize(("absent_count", "opens"), [(3, True), (4, False)])
    def test_only_more_than_f_absent_devices_pause_a_risky_run(
        self, absent_count: int, opens: bool
    ) -> None:
        """Draws of 5 can always have 3 attackers, so every further absence adds to the risk."""
        driver = Driver(12, tolerate=3, per_round=5)
        assert driver.proceeds_at() == 0

        driver.leave(*range(absent_count))

        assert (driver.proceeds_at(100) < math.inf) == opens

    def test_banned_devices_are_not_absent(self) -> None:
        driver = Driver(12, tolerate=3, per_round=5)
        assert driver.proceeds_at() == 0
        driver.handle(inputs.Banned(0, "an audit", first_round=0))

        driver.leave(0, 1, 2, 3)

        assert driver.proceeds_at() == 0
        assert driver.open().cohort.absent_at_draw == 3

    def test_a_few_attackers_allow_a_low_availability(self) -> None:
        """A draw of 20 has an honest majority even if it contains all 5 attackers."""
        driver = Driver(500, tolerate=5, per_round=20, quorum=11, connected=range(25))

        assert driver.proceeds_at() < math.inf

    def test_no_round_opens_whose_f_the_aggregator_cannot_support(self) -> None:
        """Krum needs 2f + 3 = 17 updates if all 7 attackers are drawn."""
        driver = Driver(
            200, aggregator="krum", tolerate=7, per_round=16, quorum=1, connected=range(16)
        )

        assert driver.proceeds_at(100) == math.inf


def short_draw() -> Driver:
    """A round of 4 places that has drawn 0, 1 and the silent attacker 2, and needs 3 updates."""
    driver = Driver(6, tolerate=1, per_round=4, quorum=3, too_few="wait", connected=range(3))
    driver.open().reply(0, 1)
    return driver


def connect(driver: Driver, process: Process) -> list[Action]:
    driver.handle(inputs.DevicesJoined(process))
    return driver.handle(inputs.DevicesReady([process]))


class TestAShortDraw:
    @pytest.mark.parametrize("device", [3, 5])
    def test_is_filled_by_any_device_that_returns(self, device: int) -> None:
        driver = short_draw()

        assert driver.join(device) == [outputs.Send([(device,)])]
        driver.reply(device)
        driver.leave(2)

        assert driver.proceeds_at() < math.inf
        assert driver.tally() == Tally((0, 1, device), f=1)

    def test_never_exceeds_per_round(self) -> None:
        driver = short_draw()

        connect(driver, (3, 4))

        assert driver.join(5) == []
        assert driver.cohort.participants == (0, 1, 2, 3)
        assert driver.coordinator.owed[(3, 4)].devices == (3,)

    def test_has_no_place_for_a_device_whose_process_already_has_the_round(self) -> None:
        driver = Driver(6, tolerate=1, per_round=5, connected=range(2))
        connect(driver, (2, 3))
        cohort = driver.coordinator.open(0, candidates=range(3))
        driver.handle(inputs.Planned())

        driver.join(4)

        assert cohort.participants == (0, 1, 2, 4)

    def test_has_a_place_for_a_device_that_finishes_an_earlier_round(self) -> None:
        driver = Driver(4, tolerate=1, per_round=4).open()
        driver.reply(0, 1, 2)
        driver.leave(3)
        driver.handle(inputs.DevicesJoined((3,), is_returning=True))
        driver.close()

        driver.open().handle(inputs.DevicesReady([(3,)], resumes="reply"))

        assert driver.cohort.participants == (0, 1, 2, 3)

    def test_has_no_place_for_a_banned_device(self) -> None:
        driver = short_draw()
        driver.handle(inputs.Banned(3, "an audit", first_round=0))

        driver.join(3, 4)

        assert driver.cohort.participants == (0, 1, 2, 4)


def regroup(driver: Driver, replied: int, unasked: int) -> None:
    """Open a round, reply for one device, and rejoin together with a second one."""
    driver.leave(unasked)
    driver.join(replied)
    driver.open().reply(replied)
    connect(driver, (replied, unasked))


class TestADeviceWhoseProcessHasReplied:
    @pytest.mark.parametrize("too_few", ["repeat", "wait"])
    def test_has_the_round_skipped_if_it_is_needed(self, too_few: str) -> None:
        driver = Driver(3, tolerate=1, too_few=too_few)
        regroup(driver, replied=1, unasked=2)

        driver.reply(0)

        assert driver.proceeds_at() == 0
        assert isinstance(driver.close(), TooFew)
        assert driver.open().cohort.status(2) is ReplyStatus.BUSY

    def test_does_not_hold_up_a_draw_that_it_fills(self) -> None:
        """The draw has 0, 1 and 2. Device 2 sends an invalid update, so the quorum needs 3."""
        driver = Driver(6, tolerate=1, per_round=4, quorum=3, too_few="wait", connected=range(3))
        driver.open().reply(0, 1)
        driver.reject(2)

        connect(driver, (1, 3))

        assert driver.proceeds_at() == 0
        assert isinstance(driver.close(), TooFew)

    def test_cannot_end_the_wait_for_a_needed_honest_device(self) -> None:
        """The attackers are 5 and 6. The round needs five updates, and has four."""
        driver = Driver(7, tolerate=2)
        regroup(driver, replied=5, unasked=6)
        driver.reply(0, 1, 2)

        assert driver.wait(5) is None
        driver.reply(3, 4)
        assert driver.proceeds_at() == 5
        assert driver.tally() == Tally((0, 1, 2, 3, 4, 5), f=2)

    @pytest.mark.parametrize(("quorum", "status"), [(5, "DECLINED"), (6, "UNSENT")])
    def test_is_excused_only_once_if_rounds_need_attackers(self, quorum: int, status: str) -> None:
        """Five of the seven devices are honest."""
        driver = Driver(7, tolerate=2, quorum=quorum)
        regroup(driver, replied=5, unasked=6)
        assert driver.cohort.status(6) is ReplyStatus.DECLINED

        for _ in range(2):
            driver.reply(0, 1, 2, 3, 4)
            driver.close()
            regroup(driver, replied=5, unasked=6)

            assert driver.cohort.status(6) is ReplyStatus[status]

    def test_does_not_use_up_the_excuse_of_the_device_that_has_replied(self) -> None:
        driver = Driver(7, tolerate=2, quorum=6)
        regroup(driver, replied=5, unasked=6)
        driver.close()

        regroup(driver, replied=6, unasked=5)

        assert driver.cohort.status(5) is ReplyStatus.DECLINED
