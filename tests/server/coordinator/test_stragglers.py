"""The policies for slow devices: the grace period, and the reports of delays."""

import math

import pytest
from support.coordinator_driver import Driver

from comlad_server.coordinator import inputs, outputs
from comlad_server.coordinator._stragglers import GracePeriod, ReplyTimes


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

    def test_ends_with_a_tick_even_if_the_round_has_too_few_replies_so_far(self) -> None:
        driver = Driver(tolerate=1, grace=2.0)
        driver.play([3] * 5)

        driver.open().wait(0)

        assert driver.coordinator.next_wakeup() == 3 + 2 * 3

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

    def test_is_unknown_again_once_most_devices_are_new(self) -> None:
        grace = GracePeriod(2.0)
        grace.sent([0])
        grace.replied([0], seconds=3)
        assert grace.seconds == 6

        grace.sent([1, 2])
        grace.update()

        assert grace.seconds == math.inf

    def test_ignores_saved_reply_times_without_a_factor(self) -> None:
        saved = GracePeriod(2.0)
        saved.replied([0], seconds=3)
        grace = GracePeriod(None)

        grace.restore(saved.state())
        grace.update()

        assert grace.seconds == math.inf

    def test_is_unknown_without_a_factor(self) -> None:
        driver = Driver(tolerate=1)
        driver.play([1] * 5)

        assert not driver.coordinator.grace_is_known


def test_expects_the_shorter_of_the_last_two_reply_times() -> None:
    times = ReplyTimes()
    expected_s = [times.expected_s(0)]

    for seconds in (50, 2, 30, 40, 7):
        times.replied([0], seconds)
        expected_s.append(times.expected_s(0))

    assert expected_s == [0, 50, 2, 2, 30, 7]


class TestDelayReports:
    def test_do_not_name_a_device_that_has_crashed(self) -> None:
        driver = Driver(7, tolerate=2).open()
        driver.reply(0, 1, 2, 3, 4)
        driver.wait(0)
        driver.leave(5)

        driver.proceeds_at()

        # Device 6 is awaited until its 60 s of silence are over.
        assert driver.actions(outputs.DelayMeasured) == [
            outputs.DelayMeasured([6], seconds=60, others_s=0)
        ]

    def test_name_a_slow_device_whenever_its_delay_has_doubled(self) -> None:
        driver = Driver(tolerate=1)
        for _ in range(9):
            driver.play([1, 1, 6, 1, 1])

        # Each round adds a delay of 5 s to the others' 1 s. Reports start at a delay of 10 s.
        assert driver.actions(outputs.DelayMeasured) == [
            outputs.DelayMeasured([2], seconds=10, others_s=2),
            outputs.DelayMeasured([2], seconds=20, others_s=4),
            outputs.DelayMeasured([2], seconds=40, others_s=8),
        ]
        assert driver.coordinator.delays() == outputs.DelayMeasured([2], seconds=45, others_s=9)

    def test_charge_each_device_until_its_own_reply(self) -> None:
        driver = Driver(7, tolerate=2)

        driver.play([3, 31, 1, 1, 1, 1, 1])

        assert driver.coordinator.delays() == outputs.DelayMeasured([1], seconds=30, others_s=1)

    def test_charge_a_silent_device_until_the_round_closes(self) -> None:
        driver = Driver(tolerate=1)

        driver.play([math.inf, 1, 1, 1, 1])

        # The round closes after 60 s of silence, of which the others needed 1 s.
        assert driver.actions(outputs.DelayMeasured) == [
            outputs.DelayMeasured([0], seconds=59, others_s=1)
        ]

    @pytest.mark.parametrize(("slow_s", "others_s"), [(10.5, 1), (39, 20)])
    def test_omit_a_short_delay(self, slow_s: float, others_s: float) -> None:
        driver = Driver(tolerate=1)

        driver.play([slow_s, *[others_s] * 4])

        assert not driver.actions(outputs.DelayMeasured)
        assert driver.coordinator.delays() is None

    def test_charge_a_round_once_even_if_the_driver_ticks_again(self) -> None:
        driver = Driver(tolerate=1).open()
        driver.reply(1, 2, 3, 4)
        driver.wait(20)
        driver.reply(0)

        assert driver.handle(inputs.Tick()) == [
            outputs.DelayMeasured([0], 20, 0),
            outputs.MayClose(),
        ]
        assert driver.handle(inputs.Tick()) == [outputs.MayClose()]

    def test_state_the_longest_delay_of_several_devices(self) -> None:
        driver = Driver(7, tolerate=2)

        driver.play([0, 0, 0, 25, 0, 10, 0])

        assert driver.actions(outputs.DelayMeasured) == [outputs.DelayMeasured([3, 5], 25, 0)]
        assert driver.coordinator.delays() == outputs.DelayMeasured([3, 5], 25, 0)


def test_repeated_replies_do_not_move_the_median_that_sets_the_number_of_audits() -> None:
    driver = Driver(tolerate=1).open()
    for _ in range(5):  # after an empty reply, a device that rejoins gets the round again
        driver.handle(inputs.ReplyEnded([(4,)], has_parts=False))
        driver.rejoin(4)
    driver.wait(3)

    driver.reply(0, 1, 2, 3)

    # Four of the five devices needed 3 s, although five of the nine replies took no time.
    assert driver.cohort.median_reply_s == 3


def test_a_restored_grace_period_still_counts_the_devices_that_never_replied() -> None:
    saved = GracePeriod(factor=1)
    saved.sent(range(5))
    for device, seconds in enumerate([1, 2, 9]):
        saved.replied([device], seconds)

    restored = GracePeriod(factor=1)
    restored.restore(saved.state())
    restored.update()

    assert restored.seconds == 9  # the median of 1, 2, 9, ∞ and ∞
