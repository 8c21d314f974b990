"""When a round closes, is extended or skipped, or ends the run."""

import math
from collections.abc import Callable
from typing import Any

import pytest
from support.coordinator_driver import Driver

from comlad_server.coordinator import SILENCE_S, ReplyStatus, Tally, inputs, outputs


def waiting_for_device_0(tolerate: int = 1, **keys: Any) -> Driver:
    """A round in which four of five devices have replied at once."""
    driver = Driver(tolerate=tolerate, **keys).open()
    driver.reply(1, 2, 3, 4)
    return driver


def test_closes_with_the_last_reply() -> None:
    driver = Driver(tolerate=1)

    assert driver.play([1, 2, 3, 4, 5]) == 5
    assert driver.actions(outputs.DeadlineMissed) == []


def test_does_not_wait_for_a_device_that_is_not_connected() -> None:
    assert Driver(tolerate=1, connected=range(4)).play([1] * 5) == 1


class TestTicks:
    def test_are_not_requested_after_each_of_many_replies(self) -> None:
        driver = Driver(7, tolerate=1).open()
        driver.wait(1)

        driver.reply(0, 1, 2, 3, 4)

        assert driver.coordinator.next_wakeup() == 30  # for the first notice

    def test_are_not_requested_after_a_sign_of_life(self) -> None:
        driver = waiting_for_device_0()
        driver.wait(1)

        driver.handle(inputs.Active([0]))

        assert driver.coordinator.next_wakeup() == 30

    def test_follow_the_reply_that_fixes_the_grace_period(self) -> None:
        driver = Driver(7, tolerate=1, grace=1.5).open()
        driver.wait(2)

        driver.reply(0, 1, 2, 3)

        assert driver.proceeds_at() == 3


class TestFixedDeadline:
    def test_closes_a_round_with_enough_replies_despite_progress(self) -> None:
        driver = waiting_for_device_0(deadline_s=25.0)

        assert driver.work(0, 100) == 25
        assert driver.coordinator.fixed_end == 25
        assert driver.actions(outputs.DeadlineMissed) == [outputs.DeadlineMissed(0, [0], 25)]
        assert driver.close() == Tally((1, 2, 3, 4), 1)
        assert driver.coordinator.fixed_end == math.inf

    def test_reports_a_process_that_has_only_begun_its_split_reply(self) -> None:
        driver = Driver(tolerate=1, deadline_s=5.0)
        driver.now = 100
        driver.open().reply(1, 2, 3, 4)
        driver.handle(inputs.ReplyEnded([(0,)], has_parts=True))

        driver.proceeds_at()

        assert driver.actions(outputs.DeadlineMissed) == [outputs.DeadlineMissed(0, [0], 5)]

    def test_is_not_reported_again_once_the_last_awaited_device_has_replied(self) -> None:
        driver = Driver(tolerate=1, quorum=4, deadline_s=5.0, connected=range(4)).open()
        driver.reply(0, 1, 2)
        driver.wait(7)

        driver.reply(3)

        assert driver.proceeds_at() == 7
        assert driver.times(outputs.DeadlineMissed) == [5]

    def test_applies_even_if_f_is_zero(self) -> None:
        assert waiting_for_device_0(tolerate=0, deadline_s=5.0).proceeds_at() == 5

    def test_runs_from_the_first_tick(self) -> None:
        driver = waiting_for_device_0(deadline_s=5.0)

        driver.now = 7  # the server was busy with the previous round

        assert driver.proceeds_at() == 12

    def test_does_not_await_a_device_that_joins_during_the_round(self) -> None:
        driver = Driver(tolerate=1, deadline_s=5.0, connected=range(4)).open()

        assert driver.join(4) == [outputs.Send([(4,)])]
        assert driver.coordinator.awaited == {0, 1, 2, 3}


class TestWithoutDeadlineOrBudget:
    """The settings of a local run, which waits for its own processes."""

    def test_waits_a_minute_for_a_silent_device(self) -> None:
        driver = waiting_for_device_0()

        assert driver.proceeds_at() == SILENCE_S
        assert driver.coordinator.fixed_end == math.inf
        assert driver.actions(outputs.DeadlineMissed) == [outputs.DeadlineMissed(0, [0], 60)]

    def test_waits_for_as_long_as_a_device_shows_signs_of_life(self) -> None:
        driver = waiting_for_device_0()

        assert driver.work(0, 1000) == math.inf
        assert driver.proceeds_at() == 1000 + SILENCE_S

    def test_does_not_wait_for_more_than_f_silent_devices_either(self) -> None:
        driver = Driver(7, tolerate=1)

        assert driver.play([math.inf, math.inf, 1, 1, 1, 1, 1]) == SILENCE_S

    @pytest.mark.parametrize("keys", [{}, {"deadline_s": 100.0}])
    def test_waits_for_a_silent_device_only_once(self, keys: dict[str, Any]) -> None:
        driver = Driver(tolerate=1, **keys)

        seconds = [driver.play([math.inf, 1, 1, 1, 1]) for _ in range(3)]

        assert seconds == [keys.get("deadline_s", SILENCE_S), 1, 1]
        assert len(driver.actions(outputs.DeadlineMissed)) == 1

    def test_awaits_a_device_that_still_works_on_an_earlier_round(self) -> None:
        driver = waiting_for_device_0()
        driver.wait(5)
        driver.close()

        driver.open().reply(1, 2, 3, 4)
        driver.decline(0)  # refers to the closed round

        assert driver.proceeds_at() == SILENCE_S

    def test_does_not_wait_after_a_reply_without_an_update(self) -> None:
        driver = waiting_for_device_0()
        driver.wait(5)

        driver.handle(inputs.ReplyEnded([(0,)]))

        assert driver.proceeds_at() == 5

    def test_waits_ten_seconds_after_a_misaddressed_reply(self) -> None:
        driver = waiting_for_device_0()

        driver.handle(inputs.ReplyEnded([(0,)], has_parts=True))

        assert driver.proceeds_at() == 10

    def test_awaits_a_device_that_joins_during_the_round(self) -> None:
        driver = Driver(tolerate=1, connected=range(4)).open()
        driver.wait(5)
        driver.join(4)
        driver.reply(0, 1, 2, 3)

        assert driver.proceeds_at() == 5 + SILENCE_S

    def test_does_not_await_a_process_that_joins_again_after_a_part_of_its_reply(self) -> None:
        driver = Driver(tolerate=1, connected=range(3))
        driver.handle(inputs.DevicesReady([(3, 4)]))
        driver.open().handle(inputs.ReplyAccepted([3]))
        driver.handle(inputs.Dismissed([3, 4]))

        driver.handle(inputs.DevicesReady([(3, 4)]))

        assert driver.coordinator.awaited == {0, 1, 2}

    def test_gives_the_rest_of_a_split_reply_ten_seconds(self) -> None:
        driver = Driver(tolerate=1, connected=range(3))
        driver.handle(inputs.DevicesReady([(3, 4)]))
        driver.open().reply(0, 1, 2)
        driver.wait(5)

        driver.handle(inputs.ReplyAccepted([3]))
        driver.handle(inputs.ReplyEnded([(3, 4)]))

        assert driver.cohort.status(4) is ReplyStatus.SILENT
        assert driver.proceeds_at() == 15


class TestWithoutToleratedAttackers:
    def test_waits_for_a_connected_device_and_reports_the_wait(self) -> None:
        driver = Driver()
        driver.now = 7

        assert driver.play([1000, 1, 1, 1, 1]) == 1000
        # A long round is reported every 30 s. Device 0 needs 999 s more than the others' 1 s.
        assert driver.actions(outputs.RoundStillOpen)[:2] == [
            outputs.RoundStillOpen(0, [0], 30),
            outputs.RoundStillOpen(0, [0], 60),
        ]
        assert driver.actions(outputs.DelayMeasured) == [outputs.DelayMeasured([0], 999, 1)]
        assert len(driver.cohort.accepted) == 5

    def test_does_not_apply_before_a_grace_period_is_known(self) -> None:
        driver = Driver(2, tolerate=0, grace=1.5)

        assert driver.play([math.inf, 1]) == SILENCE_S

    def test_never_gives_up_a_needed_device_that_owes_a_reply(self) -> None:
        driver = waiting_for_device_0(tolerate=0, quorum=5)

        assert driver.wait(1000) is None

    def test_gives_up_a_needed_device_after_its_empty_reply(self) -> None:
        driver = waiting_for_device_0(tolerate=0, quorum=5)
        driver.handle(inputs.ReplyEnded([(0,)]))

        driver.error()

        assert driver.now == 600

    def test_blames_no_budget_for_a_lagging_device_that_the_grace_period_omits(self) -> None:
        driver = Driver(2, grace=1.5).open()
        driver.reply(1)
        driver.close()

        driver.open().reply(1)

        assert driver.proceeds_at() == 0
        assert not driver.cohort.left_out

    def test_does_not_wait_for_a_device_that_has_left(self) -> None:
        driver = waiting_for_device_0(tolerate=0)
        assert driver.wait(500) is None

        driver.leave(0)

        assert driver.proceeds_at() == 500  # it has long been silent


class TestAlwaysAwait:
    @pytest.mark.parametrize("keys", [{}, {"deadline_s": 2.0}, {"grace": 1.5}])
    def test_overrides_every_limit_for_the_listed_device_only(self, keys: dict[str, Any]) -> None:
        driver = Driver(7, tolerate=1, always_await=[0], **keys)

        for _ in range(2):
            assert driver.play([900, math.inf, 1, 1, 1, 1, 1]) == 900
            assert driver.cohort.missing == {1}

    def test_overrides_the_waiting_account_for_the_listed_device_only(self) -> None:
        driver = Driver(7, tolerate=1, always_await=[0], wait_budget=0.0)

        seconds = [driver.play([900, 1e9, 1, 1, 1, 1, 1]) for _ in range(2)]

        assert seconds == [900 + 60, 900]
        assert driver.cohort.missing == {1}

    def test_gives_a_round_too_few_replies_while_the_device_is_absent(self) -> None:
        driver = Driver(tolerate=1, always_await=[0], connected=[1, 2, 3, 4]).open()
        driver.reply(1, 2, 3, 4)

        assert "device 0 has not replied, and is in [devices] always_await" in str(driver.error())

    def test_skips_such_a_round_on_request(self) -> None:
        driver = waiting_for_device_0(always_await=[0], too_few="skip", deadline_s=5.0)
        driver.leave(0)

        assert driver.proceeds_at() == 5
        assert "always_await" in driver.too_few().reason

    @pytest.mark.parametrize("leaves_at", [1, 7])
    def test_suspends_the_deadline_only_until_the_device_leaves(self, leaves_at: int) -> None:
        driver = Driver(tolerate=1, always_await=[0], too_few="skip", deadline_s=5.0).open()
        assert driver.wait(leaves_at) is None

        driver.leave(0)

        assert driver.proceeds_at() == max(leaves_at, 5)

    @pytest.mark.parametrize(
        "answer", [inputs.ReplyAccepted([0]), inputs.ReplyEnded([(0,)])], ids=str
    )
    def test_suspends_the_deadline_only_until_the_device_answers(
        self, answer: inputs.Input
    ) -> None:
        keys: dict[str, Any] = {"always_await": [0], "too_few": "skip", "deadline_s": 5.0}
        driver = Driver(tolerate=1, connected=[1], **keys).open()
        driver.join(0)
        assert driver.wait(7) is None

        driver.handle(answer)

        assert driver.proceeds_at() == 7

    def test_accepts_an_empty_reply_of_the_device(self) -> None:
        driver = waiting_for_device_0(always_await=[0])

        driver.handle(inputs.ReplyEnded([(0,)]))

        assert driver.proceeds_at() == 0

    def test_does_not_hold_up_a_round_that_more_than_f_scripts_decline(self) -> None:
        driver = Driver(6, tolerate=1, always_await=[0], connected=range(1, 6)).open()
        driver.reply(1, 2, 3)

        driver.decline(4, 5)

        assert driver.proceeds_at() == 0
        assert "always_await" in driver.too_few().reason

    def test_accepts_that_the_device_declines(self) -> None:
        driver = waiting_for_device_0(always_await=[0])

        driver.decline(0)

        assert driver.proceeds_at() == 0
        assert driver.tally().devices == (1, 2, 3, 4)


class TestDisconnectedDevice:
    @pytest.mark.parametrize(("worked_s", "until"), [(0, 0), (1, 2), (5, 10), (200, 260)])
    def test_is_awaited_as_long_as_it_has_worked(self, worked_s: int, until: float) -> None:
        driver = Driver(tolerate=1)
        driver.now = 1000
        driver.open().reply(1, 2, 3, 4)
        driver.work(0, worked_s)

        driver.leave(0)

        assert driver.proceeds_at() == 1000 + until

    def test_is_not_awaited_if_it_would_need_longer_to_reconnect_than_to_work(self) -> None:
        driver = waiting_for_device_0()
        driver.wait(0.5)

        driver.leave(0)

        assert driver.proceeds_at() == 0.5

    def test_is_not_awaited_for_the_rest_of_a_split_reply(self) -> None:
        driver = waiting_for_device_0()
        driver.wait(5)
        driver.handle(inputs.ReplyEnded([(0,)], has_parts=True))

        driver.leave(0)

        assert driver.proceeds_at() == 5

    def test_shows_a_sign_of_life_by_returning(self) -> None:
        driver = waiting_for_device_0()
        driver.wait(30)
        driver.leave(0)
        driver.wait(20)

        driver.rejoin(0)

        assert driver.proceeds_at() == 50 + SILENCE_S

    def test_is_awaited_again_once_a_second_one_suggests_an_outage(self) -> None:
        driver = Driver(7, tolerate=1).open()
        driver.reply(2, 3, 4, 5, 6)
        driver.leave(0)
        driver.wait(5)

        driver.leave(1)
        driver.rejoin(1)
        driver.reply(1)

        assert driver.proceeds_at() == SILENCE_S

    def test_has_its_own_minute_to_return_in_an_outage(self) -> None:
        driver = Driver(7, tolerate=1, deadline_s=500.0).open()
        driver.reply(3, 4, 5, 6)
        driver.leave(0, 1)
        driver.wait(30)
        driver.leave(2)

        driver.wait(30)

        assert driver.coordinator.awaited == {2}
        assert driver.proceeds_at() == 30 + 60

    def test_is_awaited_as_usual_after_its_return(self) -> None:
        driver = waiting_for_device_0(deadline_s=40.0)
        driver.wait(5)
        driver.leave(0)
        driver.wait(2)

        driver.rejoin(0)

        assert driver.proceeds_at() == 40

    def test_is_not_awaited_after_an_empty_reply(self) -> None:
        driver = waiting_for_device_0()
        driver.wait(5)
        driver.handle(inputs.ReplyEnded([(0,)]))

        driver.leave(0)

        assert driver.proceeds_at() == 5

    def test_is_not_awaited_after_a_dismissal(self) -> None:
        driver = waiting_for_device_0()
        driver.wait(5)

        assert driver.handle(inputs.Dismissed([0])) == [outputs.Abandon((0,))]
        assert driver.proceeds_at() == 5
        assert driver.coordinator.absent() == [0]

    @pytest.mark.parametrize(
        ("keys", "closes_at"),
        [({"tolerate": 1}, 40), ({"tolerate": 2}, 3), ({"tolerate": 1, "quorum": 3}, 3)],
    )
    def test_is_awaited_until_the_deadline_only_in_an_outage(
        self, keys: dict[str, Any], closes_at: float
    ) -> None:
        driver = Driver(7, deadline_s=40.0, **keys).open()
        for device in (0, 1):
            driver.leave(device)
            driver.wait(0)
        driver.wait(3)
        assert (0 in driver.coordinator.awaited) == (closes_at == 40)

        driver.reply(2, 3, 4, 5, 6)

        assert driver.proceeds_at() == closes_at


class TestTooFewReplies:
    def opened(self, **keys: Any) -> Driver:
        """A round with f = 1 and only two replies."""
        driver = Driver(tolerate=1, **keys).open()
        driver.reply(0, 1)
        return driver

    @pytest.mark.parametrize(("keys", "first_s"), [({"deadline_s": 5.0}, 5), ({}, 60)])
    def test_stop_the_run_after_ten_silent_minutes(
        self, keys: dict[str, Any], first_s: int
    ) -> None:
        driver = self.opened(**keys)

        assert driver.error().error.code == "too-few-replies"
        # The log names the devices at the deadline, or once they are silent, and then every minute.
        assert driver.times(outputs.DeadlineMissed) == [*range(first_s, 600, 60), 600]
        extensions = driver.actions(outputs.RoundExtended)
        assert [each.extensions_left for each in extensions[-3:]] == [2, 1, 0]
        assert extensions[0].devices == [2, 3, 4]

    def test_are_explained_once_per_long_deadline(self) -> None:
        driver = self.opened(deadline_s=250.0)

        driver.error()

        assert driver.times(outputs.RoundExtended) == [250, 500]
        # An explanation postpones the next of the shorter notices.
        assert driver.times(outputs.RoundStillOpen)[7:9] == [240, 250 + 30]

    def test_are_explained_after_ten_seconds_if_no_missing_device_is_connected(self) -> None:
        driver = self.opened(connected=range(2))

        driver.wait(20)

        assert driver.times(outputs.RoundExtended) == [10]

    def test_stop_the_run_no_earlier_than_a_deadline_above_ten_minutes(self) -> None:
        driver = self.opened(deadline_s=700.0)

        driver.error()

        assert driver.now == 700

    def test_announce_no_extension_of_a_round_that_is_skipped_early(self) -> None:
        driver = self.opened(too_few="skip", connected=range(3))
        driver.wait(0.5)
        driver.leave(2)

        assert driver.proceeds_at() == SILENCE_S
        assert not driver.actions(outputs.RoundExtended)

    def test_close_the_round_with_a_reply_right_after_the_deadline(self) -> None:
        driver = self.opened(deadline_s=5.0)
        driver.wait(5)

        driver.reply(2)

        assert driver.proceeds_at() == 5

    def test_get_ten_new_minutes_once_an_honest_device_has_been_at_work(self) -> None:
        keys: dict[str, Any] = {"quorum": 4, "too_few": "skip", "wait_budget": 0.0}
        driver = self.opened(connected=range(3), **keys)
        driver.work(2, 500)
        driver.join(3)  # devices 2 and 3 cannot both be attackers
        driver.work([2, 3], 50)

        driver.reply(3)

        assert driver.work(2, 1000) == 550 + 600 + 60

    def test_stop_the_run_on_request_even_if_a_script_declines(self) -> None:
        driver = waiting_for_device_0(quorum=5, too_few="stop")

        driver.decline(0)

        assert "the quorum is 5" in str(driver.error().error)

    def test_skip_a_declined_round_that_lacks_only_its_quorum(self) -> None:
        driver = self.opened(quorum=5)
        driver.reply(2)
        driver.decline(3)

        assert driver.proceeds_at() == 600
        assert "the quorum is 5" in driver.too_few().reason

    def test_close_an_extended_round_as_soon_as_there_are_enough(self) -> None:
        driver = self.opened(deadline_s=5.0)
        driver.wait(7)

        driver.reply(2)

        assert driver.proceeds_at() == 7

    def test_close_the_round_without_the_devices_that_are_still_silent(self) -> None:
        driver = self.opened()
        driver.wait(70)

        driver.reply(2)

        assert driver.proceeds_at() == 70

    @pytest.mark.parametrize("keys", [{}, {"deadline_s": 0.5}, {"wait_budget": 0.0}])
    def test_do_not_stop_the_run_while_a_missing_device_is_active(
        self, keys: dict[str, Any]
    ) -> None:
        driver = self.opened(**keys)

        assert driver.work(2, 1000) == math.inf
        driver.error()

        assert driver.now == 1000 + 600

    def test_stop_the_run_even_if_a_device_is_active_after_its_empty_reply(self) -> None:
        driver = self.opened()
        driver.handle(inputs.ReplyEnded([(2,)]))

        driver.work(2, 1000)

        # Devices 3 and 4, which have yet to answer, have been silent from the start.
        assert driver.times(outputs.Stop) == [600]

    def test_stop_the_run_at_the_first_deadline_on_request(self) -> None:
        driver = self.opened(deadline_s=5.0, too_few="stop")

        driver.error()

        assert driver.now == 5

    def test_stop_the_run_at_once_if_nobody_can_reply_any_more(self) -> None:
        driver = self.opened(quorum=3)
        driver.reject(2, 3, 4)

        driver.error()

        assert driver.now == 0
        assert not driver.actions(outputs.DeadlineMissed)

    @pytest.mark.parametrize("keys", [{"too_few": "skip"}, {"per_round": 5}])
    @pytest.mark.parametrize(("deadline_s", "closes_at"), [(5.0, 5), (None, 10)])
    def test_skip_a_round_no_earlier_than_its_deadline(
        self, keys: dict[str, Any], deadline_s: float | None, closes_at: float
    ) -> None:
        deadline = {} if deadline_s is None else {"deadline_s": deadline_s}
        driver = self.opened(quorum=3, **keys, **deadline)
        driver.reject(2, 3, 4)

        assert driver.proceeds_at() == closes_at
        assert "quorum" in driver.too_few().reason

    def test_extend_a_sampled_round_that_needs_a_slow_device(self) -> None:
        """Otherwise one silent attacker could use up the rounds."""
        driver = Driver(count=4, tolerate=1, per_round=4).open()
        driver.reply(0, 1)

        driver.work(2, 200)
        assert not driver.actions(outputs.MayClose)
        driver.reply(2)

        driver.proceeds_at()
        assert driver.tally().devices == (0, 1, 2)

    def test_skip_a_sampled_round_a_minute_after_the_last_sign_of_life(self) -> None:
        driver = Driver(count=4, tolerate=1, per_round=4).open()
        driver.reply(0, 1)

        driver.work(2, 200)

        assert driver.proceeds_at() == 200 + SILENCE_S
        driver.too_few()

    # An attacker that feigns work also gets the account's initial 60 s.
    @pytest.mark.parametrize(("feigns_work", "skipped_at"), [(False, 600), (True, 660)])
    def test_an_attacker_cannot_hold_up_a_round_that_a_script_declines(
        self, feigns_work: bool, skipped_at: float
    ) -> None:
        driver = Driver(count=4, tolerate=1, wait_budget=9.0).open()
        driver.reply(0, 1)
        driver.decline(2)

        assert driver.work([3] if feigns_work else [], 5000) == skipped_at
        driver.too_few()

    @pytest.mark.parametrize("pause", ["silence", "rejoin"])
    def test_an_attacker_gains_nothing_from_a_pause(self, pause: str) -> None:
        driver = Driver(count=4, tolerate=1, wait_budget=9.0).open()
        driver.reply(0, 1)
        driver.decline(2)
        driver.work(3, 300)

        if pause == "rejoin":
            driver.leave(3)
        driver.wait(100)
        if pause == "rejoin":
            driver.join(3)

        assert driver.work(3, 5000) == 600 + 60

    def test_an_attacker_can_spend_the_savings_on_only_one_declined_round(self) -> None:
        driver = Driver(count=4, tolerate=1, wait_budget=9.0)
        driver.play([1000] * 4)

        stalls_s = []
        for _ in range(2):
            driver.join(2, 3)  # ends their exchanges of the skipped round
            opened_at = driver.open().now
            driver.reply(0, 1)
            driver.decline(2)
            stalls_s.append(driver.work(3, 10_000) - opened_at)
            driver.too_few()

        # The balance is 60 s plus nine tenths of the 9,000 s that the first round has earned.
        assert stalls_s == [600 + 60 + 8100, 600]
        assert driver.coordinator.delays() == outputs.DelayMeasured([3], 60 + 8100, others_s=1000)

    @pytest.mark.parametrize(("per_round", "attackers"), [(1, 1), (2, 2), (3, 2)])
    def test_skip_a_draw_that_may_have_more_attackers_than_its_f(
        self, per_round: int, attackers: int
    ) -> None:
        driver = Driver(7, tolerate=2, per_round=per_round, wait_budget=9.0).open()
        drawn = driver.cohort.devices
        driver.reply(*drawn[attackers:])

        assert driver.work(drawn[:attackers], 5000) == 600 + 60
        driver.too_few()

    def test_skip_a_round_at_once_if_all_other_scripts_decline(self) -> None:
        driver = self.opened()
        driver.decline(2, 3)
        assert driver.wait(1) is None

        driver.decline(4)

        assert driver.proceeds_at() == 1
        driver.too_few()

    def test_skip_a_round_that_only_the_last_script_declines(self) -> None:
        driver = waiting_for_device_0(quorum=5)

        driver.decline(0)

        assert driver.proceeds_at() == 0
        driver.too_few()

    def test_pause_the_deadline_while_nobody_is_connected(self) -> None:
        driver = self.opened(deadline_s=5.0)
        driver.leave(*range(5))

        assert driver.wait(1000) is None
        assert driver.times(outputs.DevicesAwaited)[:3] == [0, 60, 120]
        assert driver.actions(outputs.DevicesAwaited)[0] == outputs.DevicesAwaited([0, 1, 2, 3, 4])

        driver.rejoin(2)
        assert driver.wait(4) is None
        driver.reply(2)
        assert driver.proceeds_at() <= 1006
        assert driver.close() == Tally((0, 1, 2), 1)

    def test_report_every_pause_at_once(self) -> None:
        driver = self.opened(connected=range(2))
        for _ in range(2):
            driver.leave(0, 1)
            driver.wait(5)
            driver.join(0, 1)
            driver.wait(5)

        assert driver.times(outputs.DevicesAwaited) == [0, 10]

    def test_restart_the_deadline_with_the_first_device_that_returns(self) -> None:
        driver = self.opened(deadline_s=5.0, too_few="stop")
        driver.leave(*range(5))
        driver.wait(2)

        driver.rejoin(2)
        driver.error()

        # The deadline of 5 s starts again at 2 s.
        assert driver.now == 7


def computes_undisturbed(driver: Driver, device: int, seconds: int) -> bool:
    """Let a device compute; return False if the round closes or the run stops in the meantime."""
    return driver.work(device, seconds) == math.inf


# Ways in which device 3 can withhold its update.
WITHHOLDING: dict[str, Callable[[Driver], object]] = {
    "declines": lambda driver: driver.decline(3),
    "is silent": lambda driver: None,
    "leaves": lambda driver: driver.leave(3),
    "replies without an update": lambda driver: driver.handle(inputs.ReplyEnded([(3,)])),
}


class TestNeededSlowDevice:
    """Devices 0 and 1 reply at once, device 2 is slow, and device 3 sends no update."""

    def opened(self, count: int = 4, **keys: Any) -> Driver:
        driver = Driver(count, tolerate=1, **keys).open()
        driver.reply(0, 1)
        return driver

    @pytest.mark.parametrize("attack", WITHHOLDING)
    @pytest.mark.parametrize("keys", [{}, {"deadline_s": 0.5}], ids=str)
    def test_is_awaited_while_it_computes(self, attack: str, keys: dict[str, Any]) -> None:
        driver = self.opened(**keys)
        WITHHOLDING[attack](driver)

        assert computes_undisturbed(driver, 2, 780)
        driver.reply(2)

        assert driver.proceeds_at() <= 780 + SILENCE_S
        assert driver.tally().devices == (0, 1, 2)

    @pytest.mark.parametrize("attack", sorted(WITHHOLDING.keys() - {"declines"}))
    def test_is_awaited_even_if_the_account_is_empty(self, attack: str) -> None:
        driver = self.opened(wait_budget=0.0)
        WITHHOLDING[attack](driver)

        assert computes_undisturbed(driver, 2, 780)

    @pytest.mark.parametrize(("others_s", "closes_at"), [(10, 670 + 81), (1000, 1660 + 8100)])
    def test_gets_ten_minutes_and_the_balance_if_the_attacker_declines(
        self, others_s: int, closes_at: float
    ) -> None:
        driver = Driver(4, tolerate=1, wait_budget=9.0).open()
        driver.decline(3)
        driver.work([0, 1, 2], others_s)
        driver.reply(0, 1)

        # A round may spend nine tenths of the earnings: 0.9 * 9 * 1000 s in the second case.
        assert driver.work(2, 10_000) == closes_at
        driver.too_few()

    @pytest.mark.parametrize("keys", [{}, {"deadline_s": 4.0}])
    def test_is_awaited_even_if_an_honest_script_declines_too(self, keys: dict[str, Any]) -> None:
        driver = self.opened(count=5, **keys)
        driver.decline(3, 4)

        assert computes_undisturbed(driver, 2, 780)
        driver.reply(2)

        assert driver.proceeds_at() == 780
        assert driver.tally().devices == (0, 1, 2)

    def test_is_awaited_while_it_computes_an_earlier_round(self) -> None:
        driver = self.opened()
        driver.reply(3)
        driver.wait()
        driver.close()
        driver.open().reply(0, 1)

        for _ in range(2):  # the closed round, and then the open round
            assert computes_undisturbed(driver, 2, 780)
            driver.reply(2)

        assert driver.tally().devices == (0, 1, 2)

    # Device 3 falls silent after 60 s, which earns 54 s. Device 2 may then be the attacker. It
    # gets ten minutes, these earnings and the initial 60 s.
    @pytest.mark.parametrize(
        ("keys", "decision", "seconds"),
        [
            ({"too_few": "skip", "wait_budget": 1.0}, outputs.MayClose, 774),
            ({"too_few": "stop", "wait_budget": 1.0}, outputs.Stop, 774),
            ({"per_round": 4, "wait_budget": 1.0}, outputs.MayClose, 774),
            ({"per_round": 4, "deadline_s": 25.0}, outputs.MayClose, 25),
        ],
    )
    def test_is_given_up_if_a_setting_limits_the_wait(
        self, keys: dict[str, Any], decision: type, seconds: float
    ) -> None:
        driver = self.opened(**keys)

        assert not computes_undisturbed(driver, 2, 780)
        assert driver.times(decision) == [seconds]
        driver.too_few()

    @pytest.mark.parametrize(
        "keys", [{"per_round": 4, "too_few": "wait", "wait_budget": 1.0}, {"per_round": 4}]
    )
    def test_is_awaited_if_the_limit_does_not_apply(self, keys: dict[str, Any]) -> None:
        assert computes_undisturbed(self.opened(**keys), 2, 780)

    def test_is_not_awaited_if_its_update_could_not_save_the_round(self) -> None:
        driver = Driver(4, tolerate=1, wait_budget=1.0).open()
        driver.reply(0)
        driver.decline(1, 3)

        assert driver.work(2, 780) == 60  # like any straggler, it gets only the balance
        driver.too_few()

    def test_is_given_up_ten_minutes_after_its_last_sign_of_work(self) -> None:
        driver = self.opened()
        driver.decline(3)
        computes_undisturbed(driver, 2, 780)

        assert driver.proceeds_at() == 780 + 600
        driver.too_few()

    def test_is_named_while_it_is_awaited(self) -> None:
        driver = self.opened()
        driver.decline(3)
        driver.wait(100)
        notice = driver.actions(outputs.RoundExtended)[-1]
        assert notice.devices == [2]

    def test_is_not_awaited_if_rounds_may_be_skipped(self) -> None:
        driver = self.opened(too_few="skip")
        driver.decline(3)

        assert driver.proceeds_at() == SILENCE_S
        driver.too_few()


class TestAModelThatABannedDeviceMayHaveRuined:
    """The honest updates overflow, and the rollback happens only when the round closes."""

    def test_has_its_round_skipped_at_once(self) -> None:
        driver = Driver(tolerate=1, quorum=4)
        driver.handle(inputs.Banned(0, "failed an audit", first_round=0))
        driver.open().handle(inputs.RollbackPending(is_pending=True))

        driver.reply(1)
        driver.reject(2, 3, 4, code="not-finite")

        assert driver.proceeds_at() == 0
        assert "the quorum is 4" in driver.too_few().reason

    @pytest.mark.parametrize("has_rolled_back", [False, True])
    def test_is_not_assumed_without_a_pending_rollback(self, has_rolled_back: bool) -> None:
        driver = Driver(tolerate=1)
        driver.handle(inputs.Banned(0, "failed an audit", first_round=1))
        driver.round = 1
        if has_rolled_back:  # a server learns that only after it has opened the next round
            driver.open().handle(inputs.RollbackPending(is_pending=True))
            driver.handle(inputs.RollbackPending(is_pending=False))
        else:
            driver.open()

        driver.reject(1, 2, 3, 4, code="not-finite")

        assert driver.error().error.code == "diverged"


class TestSilentAttackers:
    """N = 9 and f = 2. Devices 7 and 8 are connected, but never reply."""

    # The reserve is N − 3f − 1 = 2. Beyond it, the round waits through ten silent minutes.
    @pytest.mark.parametrize(
        ("declined", "closes_at", "has_step"), [(2, 60, True), (3, 600, False)]
    )
    def test_cause_a_skip_only_if_declining_scripts_exceed_the_reserve(
        self, declined: int, closes_at: float, has_step: bool
    ) -> None:
        driver = Driver(9, tolerate=2).open()

        driver.decline(*range(declined))
        driver.reply(*range(declined, 7))

        assert driver.proceeds_at() == closes_at
        assert isinstance(driver.close(), Tally) == has_step

    @pytest.mark.parametrize(("quorum", "decision"), [(7, outputs.MayClose), (8, outputs.Stop)])
    def test_stop_the_run_only_with_a_quorum_above_n_minus_f(
        self, quorum: int, decision: type
    ) -> None:
        driver = Driver(9, tolerate=2, quorum=quorum).open()

        driver.reply(*range(7))

        assert isinstance(driver.wait(), decision)


def test_attackers_cannot_train_alone_while_the_honest_host_is_offline() -> None:
    driver = Driver(10, tolerate=3)
    driver.play([1] * 10)
    driver.leave(*range(3, 10))
    driver.open().reply(0, 1, 2)

    assert driver.wait(300) is None
    assert driver.actions(outputs.RoundExtended)[-1].devices == [*range(3, 10)]

    driver.join(*range(3, 10))
    driver.reply(*range(3, 10))

    # The first round took 1 s, and the outage 300 s.
    assert driver.proceeds_at() == 301
    assert driver.close() == Tally(tuple(range(10)), f=3)
