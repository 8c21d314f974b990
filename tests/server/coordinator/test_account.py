"""The waiting account: a run takes at most (1 + b) × T + 60 s, and saves up for slow devices."""

import math
from collections.abc import Callable, Sequence
from itertools import cycle
from random import Random
from typing import Any

import pytest
from support.coordinator_driver import Driver

from comlad_server.coordinator import inputs, outputs
from comlad_server.coordinator._account import WaitAccount

# The reply times of three attackers in a round, given a generator.
Attack = Callable[[int, Random], Sequence[float]]
ATTACKS: dict[str, Attack] = {
    "are late": lambda round, rng: [59, 59, 59],
    "are a little late": lambda round, rng: [7, 7, 7],
    "take turns": lambda round, rng: [59 if round % 3 == each else 0 for each in range(3)],
    "alternate": lambda round, rng: [20 * (round % 2)] * 3,
    "slow down": lambda round, rng: [round, 2 * round, 0],
    "never reply": lambda round, rng: [math.inf] * 3,
    "work forever": lambda round, rng: [1e9] * 3,
    "are random": lambda round, rng: [rng.expovariate(0.1) for _ in range(3)],
}


def counted_rounds(driver: Driver, seconds: Sequence[float], rounds: int) -> int:
    """Play these rounds, and return the number of those that count device 0."""
    count = 0
    for _ in range(rounds):
        driver.play(seconds)
        count += 0 in driver.cohort.accepted
    return count


@pytest.mark.parametrize(("attack", "budget"), list(zip(ATTACKS, cycle([1.0, 0.0, 9.0]))))
def test_limits_the_duration_of_a_run(attack: str, budget: float) -> None:
    driver = Driver(10, tolerate=3, wait_budget=budget)
    rng = Random(0)

    for round in range(15):
        driver.play([*ATTACKS[attack](round, rng), *[1] * 7])
        # The seven honest devices need 1 s per round, so T is at most the number of rounds.
        assert driver.now <= (1 + budget) * (round + 1) + 60 + 1e-9


def test_agrees_with_a_timeline_of_single_seconds() -> None:
    rng = Random(0)
    for _ in range(20):
        account = WaitAccount(factor=2.0)
        timeline: list[str] = []  # what the account did in each second

        for _ in range(12):
            now = len(timeline)
            activity = rng.choice(["earn", "spend", "rest", "earn idle time"])
            if activity == "earn idle time":
                since = rng.randint(0, now)
                account.earn_idle_time(since, now)
                for second in reversed(range(since, now)):
                    if timeline[second] != "rest":
                        break
                    timeline[second] = "earn"
                activity = "rest"
            else:
                getattr(account, activity)(now)
            timeline += [activity] * rng.randint(1, 4)
        account.rest(len(timeline))

        earned_s = 2 * timeline.count("earn")
        assert account.balance_s == 60 + earned_s - timeline.count("spend")
        assert account.unreserved_s == pytest.approx(account.balance_s - earned_s / 10)


def test_has_no_limit_without_a_factor() -> None:
    account = WaitAccount(factor=None)

    account.spend(5)

    assert account.unreserved_s == account.empty_at == math.inf


def test_blames_a_device_only_until_the_wait_ends() -> None:
    account = WaitAccount(factor=None)
    account.spend(5)
    account.blame([3], awaited={3}, now=5)

    account.rest(20)

    assert account.new_delays() == outputs.DelayMeasured([3], seconds=15, others_s=0)


def test_starts_with_a_minute() -> None:
    assert Driver(tolerate=1, wait_budget=0.0).play([60.5, 1, 1, 1, 1]) == 60.5
    assert Driver(tolerate=1, wait_budget=0.0).play([61.5, 1, 1, 1, 1]) == 61


def test_gives_up_on_at_most_f_devices() -> None:
    # The round awaits the second slowest device, and then spends the initial 60 s.
    assert Driver(tolerate=1, wait_budget=0.0).play([5000, 400, 1, 1, 1]) == 460


def test_is_not_spent_on_a_device_that_it_cannot_pay_for() -> None:
    driver = Driver(tolerate=1, wait_budget=0.0)

    seconds = [driver.play([41, 1, 1, 1, 1]) for _ in range(3)]

    # The first round costs 40 of the 60 s. The remaining 20 s would not suffice for a second one.
    assert seconds == [41, 1, 1]
    assert driver.cohort.left_out == {0}


def test_is_spent_on_a_device_that_needs_exactly_the_balance() -> None:
    driver = Driver(tolerate=1, wait_budget=0.0)

    assert [driver.play([31, 1, 1, 1, 1]) for _ in range(2)] == [31, 31]


def test_saves_up_for_a_slow_device() -> None:
    driver = Driver(tolerate=1, wait_budget=1.0)
    driver.play([1, 61.9, 1, 1, 1])  # uses up the initial 60 s, and this round's 0.9 s

    count = counted_rounds(driver, [3, 1, 1, 1, 1], rounds=40)

    # A round earns 0.9 s. An update costs 2 s, and up to 3 s more to finish an earlier round.
    assert 36 / 5 <= count <= 36 / 2


def test_pays_for_a_device_that_it_can_only_just_afford() -> None:
    driver = Driver(tolerate=1, wait_budget=1.0)
    driver.play([1, 61.9, 1, 1, 1])  # uses up the initial 60 s, and this round's 0.9 s

    assert counted_rounds(driver, [1.89, 1, 1, 1, 1], rounds=5) == 5


def test_awaits_a_device_again_once_it_has_become_fast() -> None:
    driver = Driver(tolerate=1, wait_budget=1.0)
    counted_rounds(driver, [70, 1, 1, 1, 1], rounds=1)
    counted_rounds(driver, [1.5, 1, 1, 1, 1], rounds=20)  # it ends its slow round, and one more

    assert counted_rounds(driver, [1.5, 1, 1, 1, 1], rounds=10) == 10


@pytest.mark.parametrize("attack", ["are late", "take turns", "are random"])
def test_always_pays_for_an_eightfold_slower_device_with_a_factor_of_nine(attack: str) -> None:
    driver = Driver(10, tolerate=3, wait_budget=9.0)
    rng = Random(0)

    for round in range(15):
        driver.play([8, *ATTACKS[attack](round, rng)[:2], *[1] * 7])
        assert 0 in driver.cohort.accepted


def test_does_not_spend_its_savings_on_a_device_that_hangs() -> None:
    driver = Driver(tolerate=1, wait_budget=9.0)
    counted_rounds(driver, [10] * 5, rounds=10)  # saves 900 s

    seconds = [driver.play([1e9, 10, 10, 10, 10]) for _ in range(2)]

    # The device is expected after 10 s, and gets 60 + 9 * 10 s more.
    assert seconds == [10 + 150, 10]


def test_asks_for_a_tick_when_a_lagging_device_becomes_overdue() -> None:
    driver = Driver(4, tolerate=1, wait_budget=9.0)
    driver.play([100, 100, 100, 20])
    driver.open().reply(0, 1, 2)
    driver.close()

    driver.open().reply(0, 1, 2)

    # Device 3 gets twice its expected 20 s, plus a margin of 10%, for the closed round.
    assert driver.proceeds_at() == pytest.approx(100 + 44)


@pytest.mark.parametrize(("deadline_s", "closes_at"), [(43.0, 20), (45.0, 20 + 44)])
def test_awaits_a_lagging_device_only_if_two_replies_fit_into_the_deadline(
    deadline_s: float, closes_at: float
) -> None:
    driver = Driver(4, tolerate=1, wait_budget=9.0, deadline_s=deadline_s)
    driver.play([20] * 4)
    driver.open().reply(0, 1, 2)
    driver.close()

    driver.open().reply(0, 1, 2)

    assert driver.proceeds_at() == pytest.approx(closes_at)
    assert not driver.cohort.left_out  # a larger budget would not have helped


def test_is_not_spent_on_a_lagging_device_that_has_never_replied() -> None:
    driver = Driver(4, tolerate=1, wait_budget=9.0).open()
    driver.reply(0, 1, 2)
    driver.close()

    driver.open().reply(0, 1, 2)

    assert driver.proceeds_at() == 0


@pytest.mark.parametrize(("deadline_s", "left_out"), [(61.0, {0}), (60.0, set())])
def test_takes_the_blame_for_a_slow_device_if_it_is_empty_before_the_deadline(
    deadline_s: float, left_out: set[int]
) -> None:
    driver = Driver(4, tolerate=1, wait_budget=0.0, deadline_s=deadline_s).open()
    driver.reply(1, 2, 3)
    driver.close()
    driver.now = 150
    driver.reply(0)

    driver.open().reply(1, 2, 3)

    assert driver.proceeds_at() == 150
    assert driver.cohort.left_out == left_out


@pytest.mark.parametrize(("grace", "left_out"), [(60.0, set()), (61.0, {0}), (62.0, {0})])
def test_takes_the_blame_for_a_slow_device_unless_the_grace_period_ends_first(
    grace: float, left_out: set[int]
) -> None:
    driver = Driver(tolerate=1, wait_budget=0.0, grace=grace)

    assert driver.play([100, 1, 1, 1, 1]) == min(grace, 1 + 60)
    assert driver.cohort.left_out == left_out


def test_pays_for_the_rest_of_a_split_reply_that_is_later_than_expected() -> None:
    driver = Driver(tolerate=1, wait_budget=9.0)
    driver.play([10] * 5)
    driver.open().reply(1, 2, 3, 4)
    driver.work(0, 65)  # its allowance would end after 10 + 60 s

    driver.handle(inputs.ReplyEnded([(0,)], has_parts=True))

    assert driver.proceeds_at() == 10 + 65 + 10


def test_pays_for_the_rest_of_a_split_reply() -> None:
    driver = Driver(tolerate=1, wait_budget=1.0, connected=range(3))
    driver.handle(inputs.DevicesReady([(3, 4)]))
    driver.open().reply(0, 1, 2)

    driver.handle(inputs.ReplyAccepted([3]))
    driver.handle(inputs.ReplyEnded([(3, 4)]))

    # The remaining parts of a reply get 10 s.
    assert driver.proceeds_at() == 10


def test_blames_a_straggler_only_until_its_own_timeout() -> None:
    driver = Driver(7, tolerate=2, wait_budget=9.0)
    driver.play([1, *[80] * 6])
    driver.open().reply(2, 3, 4, 5, 6)

    driver.work([0, 1], 1000)

    # Each gets its expected time plus 60 s. Device 0's 61 s are less than the necessary 80 s.
    assert driver.coordinator.delays() == outputs.DelayMeasured([1], 80 + 60, 80)


def test_does_not_blame_a_silent_device_for_a_round_with_too_few_updates() -> None:
    driver = Driver(6, tolerate=1, deadline_s=5.0).open()
    driver.reply(0, 1)
    driver.decline(2, 5)
    driver.work(3, 1000)

    driver.reply(3)
    driver.proceeds_at()

    # The wait is necessary until device 4 falls silent, and then free for ten minutes.
    assert driver.coordinator.delays() == outputs.DelayMeasured([3], 1000 - 60 - 600, 60)


def test_reports_a_silent_device_as_late_instead_of_as_left_out() -> None:
    driver = Driver(tolerate=1, wait_budget=1.0)

    for _ in range(2):
        driver.play([math.inf, 1, 1, 1, 1])
        assert not driver.cohort.left_out

    assert [notice.devices for notice in driver.actions(outputs.DeadlineMissed)] == [[0]]


def test_is_charged_for_a_device_that_joins_at_the_last_moment() -> None:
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

    # The others need 20 s. The rounds may spend nine tenths of that again, plus the initial 60 s.
    assert driver.now == pytest.approx(20 + 18 + 60)
    assert driver.actions(outputs.DelayMeasured)[0].devices == [4]


def test_earns_nothing_while_a_busy_server_could_have_closed_the_round() -> None:
    driver = Driver(tolerate=1, wait_budget=1.0).open()
    driver.now = 10
    driver.reply(1, 2, 3, 4)

    driver.now = 500  # the server was busy with the previous round
    driver.wait(0)

    assert driver.coordinator.fixed_end == 500 + 60 + 9


def test_does_not_blame_itself_for_a_device_that_misses_the_deadline() -> None:
    driver = Driver(tolerate=1, wait_budget=1.0, deadline_s=5.0)

    seconds = [driver.play([20, 1, 1, 1, 1]) for _ in range(2)]

    assert seconds == [5, 1]
    assert not driver.cohort.left_out
    assert driver.times(outputs.DeadlineMissed) == [5]


def test_gives_a_device_that_joins_during_a_round_one_deadline() -> None:
    driver = Driver(tolerate=1, wait_budget=1.0, deadline_s=5.0, connected=range(4)).open()
    driver.join(4)
    driver.reply(0, 1, 2, 3)
    assert driver.proceeds_at() == 0  # it has had only a part of this round
    driver.close()
    driver.now = 0.5  # the server aggregates

    seconds = [driver.play([1, 1, 1, 1, 1e9]) for _ in range(2)]

    # Otherwise the device would miss every round, and the log would never say so.
    assert seconds == [5, 1]
    assert [each.devices for each in driver.actions(outputs.DeadlineMissed)] == [[4]]


@pytest.mark.parametrize(("trusted", "seconds"), [(0, 500), (1, 1 + 60)])
def test_awaits_the_trusted_device_of_the_aggregator(trusted: int, seconds: float) -> None:
    aggregator = {"kind": "fltrust", "trusted": trusted}
    driver = Driver(tolerate=1, wait_budget=0.0, aggregator=aggregator)

    assert driver.play([500, 1, 1, 1, 1]) == seconds


class TestTotals:
    """The necessary and the optional wait. Setting `driver.now` stands for a busy server."""

    def waiting_for_device_0(self, **keys: Any) -> Driver:
        """A round whose four other updates have taken 1 s."""
        driver = Driver(tolerate=1, wait_budget=1.0, **keys).open()
        driver.wait(1)
        driver.reply(1, 2, 3, 4)
        return driver

    def test_end_with_the_decision_to_close(self) -> None:
        driver = self.waiting_for_device_0(deadline_s=5.0)
        driver.proceeds_at()

        driver.now = 100
        driver.handle(inputs.Claimed({}))
        driver.close()

        assert driver.waited_s() == (1, 4)

    def test_include_an_optional_wait_during_which_the_server_is_busy(self) -> None:
        driver = self.waiting_for_device_0()
        driver.wait(9)
        driver.handle(inputs.Claimed({}))

        driver.now = 30
        driver.reply(0)
        driver.close()

        assert driver.waited_s() == (1, 29)

    @pytest.mark.parametrize("keys", [{"quorum": 5}, {"own_processes": [0]}], ids=str)
    def test_include_a_necessary_wait_during_which_the_server_is_busy(
        self, keys: dict[str, Any]
    ) -> None:
        driver = self.waiting_for_device_0(**keys)

        driver.now = 30
        driver.reply(0)

        assert driver.waited_s() == (30, 0)

    def test_do_not_end_with_an_input_whose_time_is_unknown(self) -> None:
        driver = Driver(tolerate=1, wait_budget=1.0).open()
        driver.coordinator.handle(inputs.ReplyAccepted([1, 2, 3, 4]))

        driver.now = 10
        driver.handle(inputs.ReplyEnded([(1,), (2,), (3,), (4,)]))

        assert driver.waited_s() == (10, 0)

    def test_switch_whenever_a_second_awaited_device_comes_or_goes(self) -> None:
        driver = Driver(6, tolerate=1, wait_budget=1.0, connected=range(5)).open()
        driver.reply(1, 2, 3, 4)
        driver.handle(inputs.DevicesJoined((5,)))
        driver.wait(10)
        driver.handle(inputs.DevicesReady([(5,)]))
        driver.wait(5)
        driver.reply(5)
        driver.wait(20)
        driver.reply(0)

        driver.proceeds_at()

        assert driver.coordinator.delays() == outputs.DelayMeasured([0], 10 + 20, others_s=5)

    def test_omit_the_time_in_which_a_needed_device_is_silent(self) -> None:
        driver = self.waiting_for_device_0(quorum=5)
        driver.wait(99)
        driver.join(0)
        driver.wait(20)

        driver.reply(0)

        assert driver.waited_s() == (60 + 20, 0)

    def test_omit_the_time_in_which_nobody_is_connected(self) -> None:
        driver = self.waiting_for_device_0(quorum=5)
        driver.leave(*range(5))
        driver.wait(100)
        driver.join(0)

        driver.reply(0)

        assert driver.waited_s() == (1, 0)

    @pytest.mark.parametrize("keys", [{}, {"too_few": "skip", "own_processes": [0]}], ids=str)
    def test_include_all_the_work_of_a_device_that_cannot_be_given_up(
        self, keys: dict[str, Any]
    ) -> None:
        driver = self.waiting_for_device_0(quorum=5, **keys)
        assert driver.work(0, 700) == math.inf

        driver.reply(0)

        assert driver.waited_s() == (701, 0)

    def test_omit_the_pause_between_an_abandoned_round_and_the_final_wait(self) -> None:
        driver = Driver(tolerate=1).open()
        driver.handle(inputs.DevicesJoined((0,), wants_model=True))
        driver.wait(3)
        driver.handle(inputs.Published())

        driver.now = 10
        driver.proceeds_at()

        # Device 0 is silent 60 s after the model was published.
        assert driver.waited_s() == (3, 63 - 10)


class TestADrawThatMayConsistOfAttackers:
    def test_counts_all_devices_of_similar_speed(self) -> None:
        driver = Driver(20, tolerate=4, per_round=4, wait_budget=9.0)

        for _ in range(20):
            driver.play([100 + device for device in range(20)])

            assert len(driver.cohort.accepted) == 4

    def test_earns_at_most_ten_minutes_from_an_outage(self) -> None:
        driver = Driver(20, tolerate=4, per_round=4, wait_budget=1.0).open()
        drawn = driver.cohort.devices
        driver.wait(0)
        driver.now = 36_000
        driver.reply(*drawn[:3])

        assert driver.work(drawn[3], 5000) == 36_000 + 60 + 540

    def test_earns_only_until_its_first_reply(self) -> None:
        driver = Driver(20, tolerate=4, per_round=4, wait_budget=1.0).open()
        drawn = driver.cohort.devices
        for index in range(3):
            driver.work(drawn[index:], 100)
            driver.reply(drawn[index])

        # A tenth of the 100 s is reserved.
        assert driver.work(drawn[3], 1000) == 300 + 60 + 90


class TestCrash:
    """Device 0 is an attacker that only claims to work, and the honest device 1 crashes."""

    def opened(self) -> Driver:
        """A round whose four other updates have taken 1 s, so the balance is 60 + 9 s."""
        driver = Driver(6, tolerate=1, wait_budget=9.0).open()
        driver.wait(1)
        driver.reply(2, 3, 4, 5)
        return driver

    def test_earns_nothing_if_the_attacker_fakes_an_outage(self) -> None:
        driver = self.opened()
        driver.leave(0)
        driver.rejoin(0)

        driver.leave(1)

        # A round leaves a tenth of the earnings for the end of the run.
        assert driver.work(0, 10_000) == pytest.approx(1 + 60 + 0.9 * 9)

    def test_earns_nothing_in_a_round_that_may_be_skipped(self) -> None:
        driver = Driver(4, tolerate=1, wait_budget=9.0, too_few="skip").open()
        driver.wait(1)
        driver.reply(2, 3)
        driver.leave(0)
        driver.rejoin(0)

        driver.leave(1)

        # The first ten minutes of an ambiguous round are free.
        assert driver.work(0, 10_000) == pytest.approx(1 + 600 + 60 + 0.9 * 9)

    def test_stops_earning_while_the_server_is_busy(self) -> None:
        driver = self.opened()
        driver.wait(0)

        driver.leave(1)
        driver.now += 30  # the driver sends no tick

        assert driver.work(0, 10_000) == pytest.approx(31 + 60 + 0.9 * 9)

    def test_earns_nothing_after_the_last_round(self) -> None:
        driver = Driver(6, tolerate=1, wait_budget=9.0)
        for device in (0, 1):
            driver.handle(inputs.DevicesJoined((device,), wants_model=True))
        driver.leave(1)

        driver.handle(inputs.Published())

        assert driver.work(0, 10_000) == 60


class TestOwnProcesses:
    """A local launcher has started all devices except device 4."""

    def local_run(self, **keys: Any) -> Driver:
        return Driver(tolerate=1, wait_budget=0.0, own_processes=range(4), **keys)

    def test_are_awaited_beyond_the_budget(self) -> None:
        assert self.local_run().play([500, 1, 1, 1, 1]) == 500

    def test_do_not_extend_the_wait_for_an_external_device(self) -> None:
        assert self.local_run().play([1, 1, 1, 1, 500]) == 1 + 60

    def test_lose_their_exemption_once_they_are_silent(self) -> None:
        # After 60 s of silence, the account pays for its initial 60 s, as for any other device.
        assert self.local_run().play([math.inf, 1, 1, 1, 1]) == 60 + 60

    def test_are_not_exempt_from_the_deadline(self) -> None:
        assert self.local_run(deadline_s=100.0).play([500, 1, 1, 1, 1]) == 100
