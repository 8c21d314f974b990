"""The wait for the final model, on a virtual clock."""

import math
from collections.abc import Callable, Iterable
from typing import Any

import pytest
from support.coordinator_driver import Driver

from comlad.experiment.toml_tables import read_experiment
from comlad_server.coordinator import Action, inputs, outputs
from comlad_server.setup.prepare import prepare

Behavior = Callable[[int], Iterable[inputs.Input]]  # the events of each second


class Delivery:
    """A run of five devices that has published its model at time 0."""

    def __init__(
        self, wanting: Iterable[int] = range(5), *, needs_reports: bool = False, **devices: Any
    ) -> None:
        tables = {
            "name": "final",
            "rounds": 1,
            "devices": {"count": 5, "tolerate": 1, **devices},
            "problem": {"kind": "linear-regression"},
            "aggregator": {"kind": "median"},
            "step": {"learning_rate": 0.1},
        }
        self.coordinator = prepare(read_experiment(tables)).coordinator()
        self.actions: list[Action] = []
        for device in wanting:
            self.coordinator.handle(inputs.DevicesJoined((device,), wants_model=True), 0.0)
        self.coordinator.handle(inputs.Published(needs_reports), 0.0)

    def seconds(self, *behaviors: Behavior) -> int:
        """The duration of the wait for a driver that ticks only when it is asked to."""
        for now in range(3000):
            for behavior in behaviors:
                for event in behavior(now):
                    self.coordinator.handle(event, now)
            while self.coordinator.next_wakeup() <= now:
                self.actions += self.coordinator.handle(inputs.Tick(), now)
                if outputs.MayFinish() in self.actions:
                    return now
        raise AssertionError("the wait has no end")


def at(second: int, *happening: inputs.Input) -> Behavior:
    return lambda now: happening if now == second else ()


def confirm(second: int, *devices: int) -> Behavior:
    return at(second, *(inputs.Confirmed((device,)) for device in devices))


def work(*devices: int) -> Behavior:
    return lambda now: [inputs.Active(devices)] if now % 10 == 0 else []


OTHERS = confirm(2, 0, 1, 2, 3)


def test_ends_once_all_devices_have_confirmed() -> None:
    delivery = Delivery()

    assert delivery.seconds(OTHERS, confirm(3, 4)) == 3
    assert delivery.coordinator.final_received == {0, 1, 2, 3, 4}
    assert not delivery.coordinator.final_missing


@pytest.mark.parametrize("tolerate", [0, 1])
def test_names_a_silent_device_and_gives_it_a_minute(tolerate: int) -> None:
    delivery = Delivery(tolerate=tolerate)

    assert delivery.seconds(OTHERS) == 60
    assert outputs.FinalModelPending([4]) in delivery.actions
    assert delivery.coordinator.final_missing == {4}


@pytest.mark.parametrize(("is_provisional", "seconds"), [(False, 2), (True, 60)])
def test_neither_awaits_nor_names_a_device_once_its_ban_is_final(
    is_provisional: bool, seconds: int
) -> None:
    delivery = Delivery()
    ban = inputs.Banned(4, "a wrong update", first_round=0, is_provisional=is_provisional)

    assert delivery.seconds(at(0, ban), OTHERS) == seconds
    assert (4 in delivery.coordinator.final_missing) == is_provisional


def test_does_not_expect_a_banned_device_whose_process_rejoins() -> None:
    delivery = Delivery()
    ban = inputs.Banned(4, "a wrong update", first_round=0, is_provisional=False)
    rejoins = at(1, inputs.DevicesJoined((3, 4), wants_model=True))

    assert delivery.seconds(at(0, ban), rejoins, OTHERS) == 2
    assert not delivery.coordinator.final_missing


def test_expects_a_rejoining_device_that_may_still_be_acquitted() -> None:
    delivery = Delivery(wanting=range(4))
    ban = inputs.Banned(4, "a wrong update", first_round=0, is_provisional=True)
    rejoins = at(1, inputs.DevicesJoined((4,), wants_model=True))

    assert delivery.seconds(at(0, ban), rejoins, OTHERS, confirm(9, 4)) == 9


def test_awaits_a_working_device_without_limit_if_there_is_no_budget() -> None:
    assert Delivery().seconds(OTHERS, work(4), confirm(700, 4)) == 700


def test_a_long_download_survives_a_disconnect() -> None:
    def until_100(now: int) -> Iterable[inputs.Input]:
        return work(4)(now) if now <= 100 else ()

    # After a download of 100 s, only the limit of 60 s of silence ends the wait.
    assert (
        Delivery().seconds(OTHERS, until_100, at(100, inputs.DevicesDisconnected((4,)))) == 100 + 60
    )


def test_attackers_earn_nothing_if_only_they_want_the_model() -> None:
    delivery = Delivery(wanting=[3, 4], tolerate=2, wait_budget=9.0)

    assert delivery.seconds(work(3, 4), confirm(50, 3)) == 60


def test_expects_all_attackers_even_if_a_round_would_draw_only_one() -> None:
    delivery = Delivery(wanting=[3, 4], tolerate=2, per_round=3, wait_budget=9.0)

    assert delivery.seconds(work(3, 4)) == 60


def test_waits_if_most_devices_evaluate_slowly() -> None:
    slow = [confirm(0, 4), work(0, 1, 2, 3), confirm(300, 0, 1, 2, 3)]

    assert Delivery(wait_budget=0.0).seconds(*slow) == 300


def test_awaits_a_trusted_device_while_it_works() -> None:
    delivery = Delivery(wait_budget=1.0, always_await=[4])

    assert delivery.seconds(OTHERS, work(4), confirm(700, 4)) == 700


def test_spends_the_account_once_the_trusted_device_has_confirmed() -> None:
    delivery = Delivery(wait_budget=0.0, always_await=[0])

    assert delivery.seconds(OTHERS, work(4)) == 2 + 60


def test_awaits_a_required_report_beyond_the_budget() -> None:
    delivery = Delivery(needs_reports=True, quorum=5, wait_budget=0.0)

    assert delivery.seconds(OTHERS, work(4), confirm(700, 4)) == 700


def test_awaits_an_indispensable_device_beyond_the_budget() -> None:
    delivery = Delivery(too_few="wait", quorum=5, wait_budget=0.0)

    assert delivery.seconds(OTHERS, confirm(700, 4)) == 700


def test_spends_the_account_once_only_f_devices_remain() -> None:
    seconds = Delivery(wait_budget=2.0).seconds(confirm(2, 0, 1, 2), confirm(10, 3), work(4))

    # The account has its initial 60 s, and twice the 10 s that the others have needed.
    assert seconds == 10 + 60 + 2 * 10


def test_awaits_a_disconnected_device_briefly() -> None:
    # A device has 5 s to reconnect.
    assert Delivery().seconds(OTHERS, at(10, inputs.DevicesDisconnected((4,)))) == 15


def test_joining_again_gives_no_more_time() -> None:
    def rejoin(_: int) -> list[inputs.Input]:
        return [inputs.DevicesDisconnected((4,)), inputs.DevicesJoined((4,), wants_model=True)]

    # The 60 s of silence count from the start of the wait. The other devices confirm at 2 s.
    assert Delivery().seconds(OTHERS, rejoin) == 60
    assert Delivery().seconds(OTHERS, confirm(1, 4), rejoin) == 2


def test_attackers_cannot_take_turns() -> None:
    late = at(59, inputs.DevicesJoined((4,), wants_model=True))

    assert Delivery(wanting=[3], tolerate=2).seconds(late) == 60


@pytest.mark.parametrize(
    "event",
    [
        inputs.DevicesJoined((0,), wants_model=True),
        inputs.DevicesDisconnected((0,)),
        inputs.Confirmed((0,)),
        inputs.Banned(0, "a wrong update", first_round=0),
    ],
)
def test_asks_for_a_tick_after_each_change(event: inputs.Input) -> None:
    coordinator = Delivery().coordinator
    coordinator.handle(inputs.Tick(), 0.0)
    # The next notice about the awaited devices is due after 30 s.
    assert coordinator.next_wakeup() == 30

    coordinator.handle(event, 7.0)

    assert coordinator.next_wakeup() == 7


def test_asks_for_no_tick_after_the_end() -> None:
    delivery = Delivery(wanting=())

    assert delivery.seconds() == 0
    assert delivery.coordinator.next_wakeup() == math.inf


def test_names_the_awaited_devices_every_30_seconds() -> None:
    delivery = Delivery()

    delivery.seconds(OTHERS)

    notices = [outputs.FinalModelPending([0, 1, 2, 3, 4]), outputs.FinalModelPending([4])]
    assert delivery.actions == [*notices, outputs.MayFinish()]


def test_awaits_a_dismissed_device_briefly() -> None:
    # A device has 5 s to reconnect.
    assert Delivery().seconds(OTHERS, at(10, inputs.Dismissed([4]))) == 15


@pytest.mark.parametrize(("wants_model", "seconds"), [(True, 60), (False, 12)])
def test_the_latest_stream_of_a_device_decides(wants_model: bool, seconds: int) -> None:
    returns = at(12, inputs.DevicesJoined((4,), wants_model=wants_model))

    assert Delivery().seconds(OTHERS, at(10, inputs.DevicesDisconnected((4,))), returns) == seconds


def after_a_round(seconds: float, **devices: Any) -> Driver:
    """A run in which all five devices want the model, after one round of this duration."""
    driver = Driver(tolerate=1, **devices)
    for device in range(5):
        driver.handle(inputs.DevicesJoined((device,), wants_model=True))
        driver.handle(inputs.DevicesReady([(device,)]))
    driver.play([seconds] * 5)
    return driver


def publish(driver: Driver, others_s: float) -> None:
    """Publish the model, which devices 0 to 3 confirm after these seconds."""
    driver.handle(inputs.Published())
    driver.wait(others_s)
    for device in range(4):
        driver.handle(inputs.Confirmed((device,)))


def test_starts_the_time_for_a_return_with_the_wait() -> None:
    driver = after_a_round(20)
    driver.leave(4)
    driver.now = 100

    publish(driver, others_s=1)

    # The 5 s to reconnect start at 100 s.
    assert driver.proceeds_at() == 105


def test_ends_with_the_last_confirmation_even_if_a_round_is_still_open() -> None:
    driver = after_a_round(0)
    driver.open().reply(0, 1, 2, 3)
    publish(driver, others_s=1)

    driver.handle(inputs.Confirmed((4,)))

    assert driver.proceeds_at() == 1


def test_spends_the_savings_of_the_rounds() -> None:
    driver = after_a_round(10, wait_budget=1.0)

    publish(driver, others_s=2)

    # The others need 10 + 2 s. The account has its initial 60 s, plus that time again.
    assert driver.work(4, 1000) == 12 + 60 + 12


@pytest.mark.parametrize(
    ("keys", "replies", "ends_at"),
    [
        ({}, 5, math.inf),
        ({}, 4, 10 + 600),
        ({"always_await": [4]}, 4, math.inf),
        ({"wait_budget": 90.0}, 4, 10 + 60 + 90 * 10),
    ],
    ids=str,
)
def test_limits_the_wait_for_a_device_that_is_stuck_in_a_round(
    keys: dict[str, Any], replies: int, ends_at: float
) -> None:
    driver = after_a_round(10, **keys)
    driver.open().reply(*range(replies))
    driver.close()

    publish(driver, others_s=0)

    assert driver.work(4, 1000) == ends_at


def test_keeps_a_tenth_of_the_earnings_if_an_attacker_uses_up_the_account() -> None:
    driver = after_a_round(0, wait_budget=1.0)
    assert driver.play([100, 100, 100, 100, 10_000]) == 100 + 60 + 90

    publish(driver, others_s=0)

    assert driver.work(4, 1000) == 250 + 10


@pytest.mark.parametrize(
    ("devices", "seconds"), [({}, 5), ({"quorum": 5}, 200), ({"always_await": [4]}, 200)]
)
def test_an_evaluation_awaits_a_required_device_that_has_left(
    devices: dict[str, Any], seconds: int
) -> None:
    others = [inputs.Confirmed((device,)) for device in range(4)]
    leaves = at(0, *others, inputs.DevicesDisconnected((4,)))
    returns = at(200, inputs.DevicesJoined((4,), wants_model=True), inputs.Confirmed((4,)))

    assert Delivery(needs_reports=True, **devices).seconds(leaves, returns) == seconds
