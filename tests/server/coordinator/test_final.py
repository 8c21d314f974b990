"""The wait for the final model, on a virtual clock."""

import math
from collections.abc import Callable, Iterable
from typing import Any

import pytest
from support.coordinator_driver import Driver

from comlad.experiment import read_experiment
from comlad_server.coordinator import Action, events
from comlad_server.setup import prepare

MODEL_BYTES = 20_000
Behavior = Callable[[int], Iterable[events.Event]]  # the events of each second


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
            self.coordinator.handle(events.Joined((device,), wants_model=True), 0.0)
        self.coordinator.handle(events.Published(needs_reports), 0.0)

    def seconds(self, *behaviors: Behavior) -> int:
        """The duration of the wait for a driver that ticks only when it is asked to."""
        for now in range(3000):
            for behavior in behaviors:
                for event in behavior(now):
                    self.coordinator.handle(event, now)
            while self.coordinator.next_wakeup() <= now:
                self.actions += self.coordinator.handle(events.Tick(), now)
                if events.MayFinish() in self.actions:
                    return now
        raise AssertionError("the wait has no end")


def at(second: int, *happening: events.Event) -> Behavior:
    return lambda now: happening if now == second else ()


def confirm(second: int, *devices: int) -> Behavior:
    return at(second, *(events.Confirmed((device,)) for device in devices))


def work(*devices: int) -> Behavior:
    return lambda now: [events.Working((device,)) for device in devices if now % 10 == 0]


def download(device: int, rate: int, size: int = MODEL_BYTES) -> Behavior:
    return lambda now: [events.Measured({(device,): events.Transfer(rate * now, 2 * size)})]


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
    assert events.Delivering([4]) in delivery.actions
    assert delivery.coordinator.final_missing == {4}


@pytest.mark.parametrize(("rate", "seconds"), [(10, 61), (1000, 100)])
def test_limits_trickling(rate: int, seconds: int) -> None:
    assert Delivery().seconds(OTHERS, download(4, rate)) == seconds


def test_awaits_a_long_download_unless_the_wait_has_an_explicit_limit() -> None:
    slow = [OTHERS, download(4, rate=10**6, size=2 * 10**9), confirm(2000, 4)]

    assert Delivery().seconds(*slow) == 2000
    assert Delivery(final_wait_s=600.0).seconds(*slow) == 600
    assert Delivery(wait_budget=1.0).seconds(*slow) == 2 + 1 + 2


def test_an_endless_download_counts_only_up_to_twice_the_model() -> None:
    trickle = download(4, rate=1000, size=500_000)

    # Twice the model takes 1,000 s. Then a device may be silent for 60 s, or work for 600 s if f is
    # 0.
    assert Delivery().seconds(OTHERS, trickle) == 1000 + 60
    assert Delivery(tolerate=0).seconds(OTHERS, trickle, work(4)) == 1000 + 600


def test_a_long_download_survives_a_disconnect() -> None:
    def until_100(now: int) -> Iterable[events.Event]:
        return download(4, rate=10**6, size=10**9)(now) if now <= 100 else ()

    # After a download of 100 s, only the limit of 60 s of silence ends the wait.
    assert Delivery().seconds(OTHERS, until_100, at(100, events.Left((4,)))) == 100 + 60


def test_limits_claimed_computation_to_ten_times_the_median() -> None:
    # A device may be silent for 60 s, and the median time to confirm is 2 s.
    assert Delivery().seconds(OTHERS, work(4)) == 60 + 10 * 2


def test_attackers_do_not_set_the_median_if_only_they_want_the_model() -> None:
    delivery = Delivery(wanting=[3, 4], tolerate=2)

    # Without a trusted median, computation adds nothing to the 60 s of silence.
    assert delivery.seconds(work(3, 4), confirm(50, 3)) == 60


def test_waits_if_most_devices_evaluate_slowly() -> None:
    assert Delivery().seconds(confirm(0, 4), work(0, 1, 2, 3), confirm(300, 0, 1, 2, 3)) == 300


@pytest.mark.parametrize("devices", [{"tolerate": 0}, {"always_await": [4]}])
def test_awaits_a_trusted_device_while_it_works(devices: dict[str, Any]) -> None:
    # Without final_wait_s, the longest wait is 600 s.
    assert Delivery(wait_budget=1.0, **devices).seconds(OTHERS, work(4)) == 600
    assert Delivery(final_wait_s=200.0, **devices).seconds(OTHERS, work(4)) == 200


def test_keeps_to_the_waiting_budget() -> None:
    assert Delivery(wait_budget=1.0).seconds(OTHERS, work(4)) == 2 + 1 + 2


def test_the_waiting_budget_starts_once_only_f_devices_remain() -> None:
    seconds = Delivery(wait_budget=1.0).seconds(confirm(2, 0, 1, 2), confirm(10, 3), work(4))

    assert seconds == 10 + 1 + 10  # the budget is one second more than the others have needed


def test_awaits_a_disconnected_device_briefly() -> None:
    # A device has 5 s to reconnect.
    assert Delivery().seconds(OTHERS, at(10, events.Left((4,)))) == 15


def test_joining_again_gives_no_more_time() -> None:
    def rejoin(_: int) -> list[events.Event]:
        return [events.Left((4,)), events.Joined((4,), wants_model=True)]

    # The 60 s of silence count from the start of the wait. The other devices confirm at 2 s.
    assert Delivery().seconds(OTHERS, rejoin) == 60
    assert Delivery().seconds(OTHERS, confirm(1, 4), rejoin) == 2


def test_attackers_cannot_take_turns() -> None:
    late = at(59, events.Joined((4,), wants_model=True))

    assert Delivery(wanting=[3], tolerate=2).seconds(late) == 60


@pytest.mark.parametrize(
    "event", [events.Joined((0,), wants_model=True), events.Left((0,)), events.Confirmed((0,))]
)
def test_asks_for_a_tick_after_each_change(event: events.Event) -> None:
    coordinator = Delivery().coordinator
    coordinator.handle(events.Tick(), 0.0)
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

    notices = [events.Delivering([0, 1, 2, 3, 4]), events.Delivering([4])]
    assert delivery.actions == [*notices, events.MayFinish()]


def test_awaits_a_dismissed_device_briefly() -> None:
    # A device has 5 s to reconnect.
    assert Delivery().seconds(OTHERS, at(10, events.Dismissed([4]))) == 15


@pytest.mark.parametrize(("wants_model", "seconds"), [(True, 60), (False, 12)])
def test_the_latest_stream_of_a_device_decides(wants_model: bool, seconds: int) -> None:
    returns = at(12, events.Joined((4,), wants_model=wants_model))

    assert Delivery().seconds(OTHERS, at(10, events.Left((4,))), returns) == seconds


def test_does_not_await_a_device_again_after_giving_it_up() -> None:
    wakes_up = at(70, events.Working((4,)))
    delivery = Delivery(tolerate=0)

    assert delivery.seconds(confirm(2, 0, 1, 2), work(3), wakes_up, confirm(75, 3)) == 75


@pytest.mark.parametrize(("count", "seconds"), [(5, 90), (4, 80), (2, 70)])
def test_uses_the_lower_median(count: int, seconds: int) -> None:
    others = [confirm(device + 1, device) for device in range(count - 1)]

    assert Delivery(wanting=range(count)).seconds(*others, work(count - 1)) == seconds


def test_lets_devices_share_a_slow_server_link() -> None:
    def downloads(now: int) -> list[events.Event]:
        transfer = events.Transfer(200 * now, 2 * MODEL_BYTES)
        return [events.Measured({(device,): transfer for device in range(5)})]

    assert Delivery().seconds(downloads, confirm(150, 0, 1, 2, 3, 4)) == 150


def after_a_round(seconds: float, **devices: Any) -> Driver:
    """A run in which all five devices want the model, after one round of this duration."""
    driver = Driver(tolerate=1, **devices)
    for device in range(5):
        driver.handle(events.Joined((device,), wants_model=True))
        driver.handle(events.Ready([(device,)]))
    driver.play([seconds] * 5)
    return driver


def publish(driver: Driver, others_s: float) -> None:
    """Publish the model, which devices 0 to 3 confirm after these seconds."""
    driver.handle(events.Published())
    driver.wait(others_s)
    for device in range(4):
        driver.handle(events.Confirmed((device,)))


@pytest.mark.parametrize(("round_s", "others_s"), [(4, 2), (2, 4)])
def test_gives_a_straggler_time_to_finish_its_last_round(round_s: float, others_s: float) -> None:
    driver = after_a_round(round_s)
    publish(driver, others_s)

    while driver.wait(10) is None:
        driver.handle(events.Working((4,)))

    # The straggler gets 60 s of silence, plus ten times the larger of round_s and others_s.
    assert driver.now == round_s + 60 + 10 * 4


def test_starts_the_time_for_a_return_with_the_wait() -> None:
    driver = after_a_round(20)
    driver.leave(4)
    driver.now = 100

    publish(driver, others_s=1)

    # The 5 s to reconnect start at 100 s.
    assert driver.proceeds_at() == 105


def test_adds_the_time_of_the_others_to_the_budget_of_the_run() -> None:
    driver = after_a_round(10, wait_budget=1.0)

    publish(driver, others_s=2)

    # The others need 10 + 2 s. The budget is the initial 1 s, plus that time again.
    assert driver.proceeds_at() == 12 + 1 + 12


@pytest.mark.parametrize(
    ("devices", "seconds"), [({}, 5), ({"quorum": 5}, 200), ({"always_await": [4]}, 200)]
)
def test_an_evaluation_awaits_a_required_device_that_has_left(
    devices: dict[str, Any], seconds: int
) -> None:
    others = [events.Confirmed((device,)) for device in range(4)]
    leaves = at(0, *others, events.Left((4,)))
    returns = at(200, events.Joined((4,), wants_model=True), events.Confirmed((4,)))

    assert Delivery(needs_reports=True, **devices).seconds(leaves, returns) == seconds
