"""The policies for slow devices: the grace period, excuses and the waiting budget."""

import math
from typing import Any

import pytest
from support.coordinator_driver import Driver

from comlad.rounds import Devices
from comlad_server.coordinator import events
from comlad_server.coordinator._stragglers import DelayAccount, Excuses


class TestGracePeriod:
    def test_is_a_multiple_of_the_median_reply_time(self) -> None:
        driver = Driver(tolerate=1, grace=2.0)
        assert not driver.coordinator.grace_is_known

        # The median is 3 s.
        assert driver.play([1, 2, 3, 5, 50]) == 6
        assert driver.coordinator.grace_is_known
        assert driver.cohort.missing == {4}

    def test_uses_the_upper_median(self) -> None:
        assert Driver(4, grace=2.0).play([1, 2, 3, 50]) == 6

    def test_is_the_fixed_end_of_the_round(self) -> None:
        driver = Driver(tolerate=1, grace=2.0)
        driver.play([3] * 5)

        # The second round opens at 3 s, and lasts twice the median of 3 s.
        assert driver.open().coordinator.fixed_end == 9

    def test_is_fixed_during_a_round_and_follows_the_devices_afterward(self) -> None:
        driver = Driver(tolerate=1, grace=2.0)
        driver.play([10] * 5)

        # The previous round's median sets the grace period: first 2 * 10 s, then 2 * 1 s.
        assert driver.play([1, 1, 1, 1, 19]) == 19
        assert driver.play([1, 1, 1, 1, 19]) == 2

    def test_does_not_close_a_round_with_too_few_replies(self) -> None:
        assert Driver(tolerate=1, grace=1.0, quorum=4).play([1, 1, 1, 9, 50]) == 9

    def test_is_not_spent_on_devices_that_are_busy_with_an_earlier_round(self) -> None:
        driver = Driver(tolerate=1, grace=1.5)

        assert [driver.play([2, 2, 2, 2, 50]) for _ in range(2)] == [3, 2]

    def test_is_unknown_without_a_factor(self) -> None:
        driver = Driver(tolerate=1)
        driver.play([1] * 5)

        assert not driver.coordinator.grace_is_known


CONNECTED = set(range(10))


def excuses_of(**devices: Any) -> Excuses:
    return Excuses(Devices(count=10, deadline_s=1.0, **devices))


class TestExcuses:
    @pytest.mark.parametrize(("keys", "seconds"), [({"deadline_s": 5.0}, 5), ({}, 60)])
    def test_last_one_deadline(self, keys: dict[str, Any], seconds: float) -> None:
        excuses = Excuses(Devices(10, byzantine=2, **keys))
        excuses.deadline_missed([3], 0.0)

        assert excuses.excused(CONNECTED, seconds - 0.5) == [3]
        assert excuses.excused(CONNECTED, seconds) == []
        assert excuses.is_excused([2, 3], seconds - 0.5)
        assert not excuses.is_excused([2, 3], seconds)

    def test_double_up_to_64_deadlines(self) -> None:
        driver = Driver(tolerate=1, deadline_s=2.0)
        while driver.now < 520:
            driver.play([math.inf, 1, 1, 1, 1])

        # Each gap is an excuse of 2, 4, ..., 128, 128 s, plus the deadline of 2 s.
        assert driver.times(events.DeadlineMissed) == [2, 6, 12, 22, 40, 74, 140, 270, 400]

    def test_apply_to_a_device_that_joins_again(self) -> None:
        driver = Driver(tolerate=1)
        driver.play([math.inf, 1, 1, 1, 1])
        driver.leave(0)
        driver.open()

        driver.join(0)

        assert driver.coordinator.awaited == {1, 2, 3, 4}

    def test_cover_no_more_devices_than_may_be_byzantine(self) -> None:
        excuses = excuses_of(byzantine=2)
        excuses.deadline_missed([4], 0.0)
        excuses.deadline_missed([1, 2, 3, 4], 1.0)

        # Those with the longest excuse first, then by id.
        assert excuses.excused(CONNECTED, 1.5) == [4, 1]

    def test_cover_fewer_if_others_are_not_connected(self) -> None:
        excuses = excuses_of(byzantine=2)
        excuses.deadline_missed([2, 3], 0.0)

        assert excuses.excused(CONNECTED - {8}, 0.5) == [2]
        assert excuses.excused(CONNECTED - {8, 9}, 0.5) == []
        assert excuses.excused(CONNECTED - {7, 8, 9}, 0.5) == []

    @pytest.mark.parametrize(
        ("devices", "excused"),
        [
            ({"byzantine": 0}, []),
            ({"byzantine": 3, "quorum": 9}, [1]),
            ({"byzantine": 3, "always_await": (1,)}, [2]),
        ],
    )
    def test_cover_no_device_that_the_settings_need(
        self, devices: dict[str, Any], excused: list[int]
    ) -> None:
        excuses = excuses_of(**devices)
        excuses.deadline_missed([1, 2], 0.0)

        assert excuses.excused(CONNECTED, 0.5) == excused
        assert excuses.is_excused([2], 0.5) == bool(excused)


class TestWaitingBudget:
    @pytest.mark.parametrize("budget", [0.0, 1.0, 2.5])
    def test_limits_the_total_delay(self, budget: float) -> None:
        driver = Driver(7, tolerate=2, wait_budget=budget)
        for _ in range(20):
            driver.play([50, 50, 2, 2, 2, 2, 2])

        # The others need 20 * 2 s in total, and the budget starts at 1 s.
        assert driver.now == 40 + budget * 40 + 1

    def test_is_charged_to_a_device_that_joins_at_the_last_moment(self) -> None:
        driver = Driver(tolerate=1, wait_budget=1.0)
        for _ in range(20):
            driver.leave(4)
            driver.open().wait(1)
            driver.reply(0, 1, 2)
            driver.wait(0)
            driver.join(4)
            driver.reply(3)
            driver.proceeds_at()
            driver.close()

        # The others need 20 s. The budget allows that time again, plus the initial 1 s.
        assert driver.now == 20 + 20 + 1
        assert driver.actions(events.Delayed)[0].devices == [4]

    def test_is_charged_to_a_device_whose_update_follows_its_empty_reply(self) -> None:
        driver = Driver(tolerate=1, wait_budget=1.0)
        for _ in range(20):
            driver.open().handle(events.Replied([(4,)]))
            driver.wait(1)
            driver.reply(0, 1, 2, 3)
            driver.wait(0)
            driver.now = driver.coordinator.fixed_end
            driver.handle(events.Accepted([4]))
            driver.proceeds_at()
            driver.close()

        # The others need 20 s. The budget allows that time again, plus the initial 1 s.
        assert driver.now == 20 + 20 + 1

    def test_is_saved_up_in_fast_rounds(self) -> None:
        driver = Driver(tolerate=1, wait_budget=1.0)
        for _ in range(10):
            driver.play([2] * 5)

        assert driver.play([20, 2, 2, 2, 2]) == 20
        # Twelve rounds give a budget of 1 + 12 * 2 s, of which the previous round has used 18 s.
        assert driver.play([20, 2, 2, 2, 2]) == 2 + 7

    def test_gives_up_on_at_most_f_devices(self) -> None:
        # The round awaits the second slowest device, and then spends the initial budget of 1 s.
        assert Driver(tolerate=1, wait_budget=0.0).play([50, 40, 1, 1, 1]) == 41

    def test_is_the_fixed_end_of_the_round(self) -> None:
        driver = Driver(tolerate=1, wait_budget=1.0).open()
        driver.wait(4)
        driver.reply(1, 2, 3, 4)
        driver.wait(0)

        assert driver.coordinator.fixed_end == 4 + 4 + 1

    def test_is_unlimited_by_default(self) -> None:
        driver = Driver(tolerate=1)

        assert [driver.play([50, 1, 1, 1, 1]) for _ in range(3)] == [50] * 3


class TestDelayReports:
    def test_do_not_name_a_device_that_has_crashed(self) -> None:
        driver = Driver(7, tolerate=2).open()
        driver.reply(0, 1, 2, 3, 4)
        driver.wait(0)
        driver.leave(5)

        driver.proceeds_at()

        # Device 6 is awaited until its 60 s of silence are over.
        assert driver.actions(events.Delayed) == [events.Delayed([6], seconds=60, others_s=0)]

    def test_name_a_slow_device_whenever_its_delay_has_doubled(self) -> None:
        driver = Driver(tolerate=1)
        for _ in range(9):
            driver.play([1, 1, 6, 1, 1])

        # Each round adds a delay of 5 s to the others' 1 s. Reports start at a delay of 10 s.
        assert driver.actions(events.Delayed) == [
            events.Delayed([2], seconds=10, others_s=2),
            events.Delayed([2], seconds=20, others_s=4),
            events.Delayed([2], seconds=40, others_s=8),
        ]
        assert driver.coordinator.delays() == events.Delayed([2], seconds=45, others_s=9)

    def test_charge_each_device_until_its_own_reply(self) -> None:
        driver = Driver(7, tolerate=2)

        driver.play([3, 31, 1, 1, 1, 1, 1])

        assert driver.coordinator.delays() == events.Delayed([1], seconds=30, others_s=1)

    def test_charge_a_silent_device_until_the_round_closes(self) -> None:
        driver = Driver(tolerate=1)

        driver.play([math.inf, 1, 1, 1, 1])

        # The round closes after 60 s of silence, of which the others needed 1 s.
        assert driver.actions(events.Delayed) == [events.Delayed([0], seconds=59, others_s=1)]

    @pytest.mark.parametrize(("slow_s", "others_s"), [(10.5, 1), (39, 20)])
    def test_omit_a_short_delay(self, slow_s: float, others_s: float) -> None:
        driver = Driver(tolerate=1)

        driver.play([slow_s, *[others_s] * 4])

        assert not driver.actions(events.Delayed)
        assert driver.coordinator.delays() is None

    def test_charge_a_round_once_even_if_the_driver_ticks_again(self) -> None:
        driver = Driver(tolerate=1).open()
        driver.reply(1, 2, 3, 4)
        driver.wait(20)
        driver.reply(0)

        assert driver.handle(events.Tick()) == [events.Delayed([0], 20, 0), events.MayClose()]
        assert driver.handle(events.Tick()) == [events.MayClose()]

    def test_state_the_longest_delay_of_several_devices(self) -> None:
        account = DelayAccount(factor=None)

        assert account.add_delays({5: 10, 3: 25}) == events.Delayed([3, 5], 25, 0)
        assert account.summary() == events.Delayed([3, 5], 25, 0)
