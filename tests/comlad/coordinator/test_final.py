"""The wait for the final model, on a virtual clock."""

from collections.abc import Callable, Iterable
from typing import Any

import pytest

from comlad.coordinator import Action, events
from comlad.experiment import prepare, read_experiment

MODEL_BYTES = 20_000
Behavior = Callable[[int], Iterable[events.Event]]  # the events of each second


class Delivery:
    """A run of five devices that has published its model at time 0."""

    def __init__(self, wanting: Iterable[int] = range(5), **devices: Any) -> None:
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
        self.coordinator.handle(events.Published(), 0.0)

    def seconds(self, *behaviors: Behavior) -> int:
        """The duration of the wait for a driver that ticks only when it is asked to."""
        for now in range(1000):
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


def download(device: int, rate: int) -> Behavior:
    return lambda now: [events.Measured({(device,): events.Transfer(rate * now, 2 * MODEL_BYTES)})]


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


def test_limits_claimed_computation_to_ten_times_the_median() -> None:
    assert Delivery().seconds(OTHERS, work(4)) == 60 + 10 * 2


def test_attackers_do_not_set_the_median_if_only_they_want_the_model() -> None:
    delivery = Delivery(wanting=[3, 4], tolerate=2)

    assert delivery.seconds(work(3, 4), confirm(50, 3)) == 60


def test_waits_if_most_devices_evaluate_slowly() -> None:
    assert Delivery().seconds(confirm(0, 4), work(0, 1, 2, 3), confirm(300, 0, 1, 2, 3)) == 300


@pytest.mark.parametrize("devices", [{"tolerate": 0}, {"always_await": [4]}])
def test_awaits_a_trusted_device_while_it_works(devices: dict[str, Any]) -> None:
    assert Delivery(wait_budget=1.0, **devices).seconds(OTHERS, work(4)) == 600
    assert Delivery(final_wait_s=200.0, **devices).seconds(OTHERS, work(4)) == 200


def test_keeps_to_the_waiting_budget() -> None:
    assert Delivery(wait_budget=1.0).seconds(OTHERS, work(4)) == 2 + 1 + 2


def test_awaits_a_disconnected_device_briefly() -> None:
    assert Delivery().seconds(OTHERS, at(10, events.Left((4,)))) == 15


def test_joining_again_gives_no_more_time() -> None:
    def rejoin(_: int) -> list[events.Event]:
        return [events.Left((4,)), events.Joined((4,), wants_model=True)]

    assert Delivery().seconds(OTHERS, rejoin) == 60
    assert Delivery().seconds(OTHERS, confirm(1, 4), rejoin) == 2


def test_attackers_cannot_take_turns() -> None:
    late = at(59, events.Joined((4,), wants_model=True))

    assert Delivery(wanting=[3], tolerate=2).seconds(late) == 60
