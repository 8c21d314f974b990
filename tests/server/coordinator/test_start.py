"""When the first round of a new or a resumed run may open."""

import math
from typing import Any

import pytest
from support.coordinator_driver import Driver

from comlad_server.coordinator import inputs, outputs


def advice(driver: Driver) -> str:
    return driver.actions(outputs.DevicesAwaited)[-1].advice


class TestFirstStart:
    def test_is_immediate_once_all_devices_are_connected(self) -> None:
        driver = Driver(tolerate=1, connected=range(4))
        assert driver.wait(3) is None

        driver.join(4)

        assert driver.proceeds_at() == 3
        assert not driver.actions(outputs.DevicesAwaited)

    def test_waits_for_all_devices_and_says_so(self) -> None:
        driver = Driver(tolerate=1, connected=range(4))

        assert driver.wait(1000) is None
        assert driver.times(outputs.DevicesAwaited)[:3] == [10, 20, 30]
        assert driver.actions(outputs.DevicesAwaited)[0].devices == [4]
        assert "[devices] quorum and always_await" in advice(driver)

    @pytest.mark.parametrize("budget", [0.0, 9.0])
    def test_gives_the_last_devices_ten_minutes_and_the_earnings(self, budget: float) -> None:
        driver = Driver(tolerate=1, wait_budget=budget, connected=range(3))
        driver.now = 1000  # the wait begins with the first tick
        assert driver.wait(50) is None

        driver.join(3)

        assert driver.proceeds_at() == 1050 + 600 + budget * 50

    @pytest.mark.parametrize(
        ("count", "keys"),
        [
            (5, {"tolerate": 0}),
            (5, {"tolerate": 1, "too_few": "wait"}),
            (5, {"tolerate": 1, "quorum": 5}),
            (5, {"tolerate": 1, "always_await": [0]}),
            (5, {"tolerate": 1, "own_processes": [0]}),
            (5, {"tolerate": 1, "aggregator": {"kind": "fltrust", "trusted": 0}}),
            (3, {"tolerate": 1}),  # a round needs three updates
        ],
    )
    def test_keeps_waiting_for_a_required_device(self, count: int, keys: dict[str, Any]) -> None:
        driver = Driver(count, wait_budget=1.0, connected=range(1, count), **keys)

        assert driver.wait(700) is None

    @pytest.mark.parametrize(("absent", "seconds"), [(0, math.inf), (4, 600)])
    def test_needs_twice_the_largest_verified_weight(self, absent: int, seconds: float) -> None:
        driver = Driver(
            tolerate=1,
            wait_budget=1.0,
            is_weighted=True,
            samples=[400, 400, 100, 100, 100],
            connected=set(range(5)) - {absent},
        )

        assert driver.proceeds_at(1000) == seconds

    @pytest.mark.parametrize(
        ("keys", "seconds"),
        [
            ({"is_weighted": True, "samples": [400, 200, 100, 100, 100]}, math.inf),
            ({"is_weighted": True, "samples": [400, 200, 101, 100, 100]}, 600),
            ({"is_weighted": True}, 600),
        ],
        ids=["exactly twice", "more than twice", "unverified"],
    )
    def test_weighs_the_connected_devices_only_by_verified_counts(
        self, keys: dict[str, Any], seconds: float
    ) -> None:
        driver = Driver(tolerate=1, wait_budget=1.0, connected=range(4), **keys)

        assert driver.proceeds_at(700) == seconds

    def test_does_not_count_an_excluded_device_toward_a_round(self) -> None:
        driver = Driver(tolerate=1, quorum=4, connected=range(4))

        driver.handle(inputs.CertificateRevoked(0, "revoked"))

        assert driver.wait(100) is None

    def test_is_not_postponed_by_a_device_that_reconnects(self) -> None:
        driver = Driver(tolerate=1, wait_budget=9.0, connected=range(4))
        driver.wait(300)
        driver.leave(3)
        driver.wait(5)
        driver.join(3)

        assert driver.proceeds_at() == 600

    def test_neither_fills_nor_drains_the_account(self) -> None:
        driver = Driver(tolerate=1, wait_budget=1.0, connected=range(3))
        for device in (3, 4):
            driver.wait(500)
            driver.join(device)
        driver.wait(0)

        assert driver.play([0, 0, 0, 0, 500]) == 60

    def test_does_not_wait_for_an_excluded_device(self) -> None:
        driver = Driver(tolerate=2, connected=range(4))
        driver.handle(inputs.CertificateRevoked(3, "revoked"))
        assert driver.wait(5) is None

        driver.handle(inputs.CertificateRevoked(4, "revoked"))

        assert driver.proceeds_at() == 5

    @pytest.mark.parametrize(("keys", "seconds"), [({}, 10), ({"deadline_s": 3.0}, 3)])
    def test_follows_a_quorum_after_one_deadline(self, keys: dict[str, Any], seconds: int) -> None:
        driver = Driver(quorum=3, connected=range(2), **keys)
        assert driver.wait(25) is None
        assert driver.times(outputs.DevicesAwaited)[0] == seconds

        driver.join(2)

        assert driver.proceeds_at() == 25 + seconds

    def test_waits_for_the_devices_that_the_aggregator_needs_beyond_the_quorum(self) -> None:
        driver = Driver(7, aggregator="krum", tolerate=1, quorum=4, connected=range(4))
        assert driver.wait(1000) is None

        driver.join(4)  # Krum needs 2f + 3 updates

        assert driver.proceeds_at() == 1000 + 10

    def test_needs_the_quorum_without_interruption(self) -> None:
        driver = Driver(quorum=3, connected=range(3))
        driver.wait(8)
        driver.leave(2)
        driver.wait(1)
        driver.join(2)

        # The quorum must last for 10 s, and is restored at 9 s. The notice is from 10 s.
        assert driver.proceeds_at() == 19
        assert advice(driver) == "the run starts in at most 9 s"

    def test_does_not_apply_to_later_rounds(self) -> None:
        driver = Driver(tolerate=1)
        driver.play([1] * 5)

        driver.leave(4)

        assert driver.proceeds_at() == 1


class TestResume:
    @pytest.mark.parametrize(
        ("keys", "was_absent", "connected", "seconds"),
        [
            ({"tolerate": 2}, (), 7, 0),
            ({"tolerate": 2}, (6,), 6, 10),
            ({"tolerate": 2}, (5, 6), 6, 10),
            ({"tolerate": 2}, (0,), 6, 60),
            ({"tolerate": 2}, (), 5, 60),
            ({"tolerate": 2}, (), 4, math.inf),
            ({"tolerate": 2}, (6,), 4, math.inf),  # f = 2 requires five updates
            ({"tolerate": 1}, (), 3, 60),  # more than f devices are absent, but a round could close
            ({"tolerate": 1}, (), 2, math.inf),
            ({"tolerate": 0}, (), 6, 60),
            ({"tolerate": 2, "deadline_s": 500.0, "wait_budget": 1.0}, (), 5, 60),
            ({"tolerate": 2, "deadline_s": 20.0}, (), 5, 20),
            ({"tolerate": 2, "deadline_s": 4.0}, (), 5, 10),
            ({"tolerate": 2, "deadline_s": 4.0}, (6,), 6, 10),
            ({"tolerate": 2, "quorum": 7}, (6,), 6, math.inf),
            ({"tolerate": 1, "quorum": 3}, (), 3, 10),
            ({"quorum": 3, "too_few": "wait", "always_await": [6]}, (), 3, 10),
        ],
    )
    def test_starts_without_dead_devices(
        self, keys: dict[str, Any], was_absent: tuple[int, ...], connected: int, seconds: float
    ) -> None:
        driver = Driver(7, connected=range(connected), was_absent=set(was_absent), **keys)

        assert driver.proceeds_at(1000) == seconds

    def test_counts_an_absent_and_excluded_device_once(self) -> None:
        driver = Driver(7, tolerate=2, connected=range(5), was_absent={6})
        driver.handle(inputs.CertificateRevoked(6, "revoked"))

        # Device 5 is still missing, so the resumed run waits for 60 s.
        assert driver.proceeds_at() == 60

    def test_cannot_be_postponed_by_an_attacker_that_comes_and_goes(self) -> None:
        driver = Driver(7, tolerate=2, connected=range(5), was_absent={6})
        while driver.now < 1000 and driver.wait(4) is None:
            if 5 in driver.coordinator.connected:
                driver.leave(5)
            else:
                driver.join(5)

        # A resumed run starts once enough devices for a round have been connected for 60 s.
        assert driver.now == 60

    def test_waits_for_enough_devices_for_a_round(self) -> None:
        driver = Driver(tolerate=1, connected=range(2), was_absent=set())

        assert driver.wait(100) is None

    def test_announces_the_earliest_start(self) -> None:
        driver = Driver(tolerate=1, connected=range(3), was_absent={4})
        driver.wait(0.5)

        driver.join(3)

        assert driver.proceeds_at() == 10.5
        assert advice(driver) == "the run starts in at most 1 s"

    def test_is_charged_only_while_it_could_start(self) -> None:
        driver = Driver(tolerate=1, connected=range(3), was_absent=set())
        driver.wait(20)
        driver.leave(2)
        driver.wait(100)
        driver.join(2)

        assert driver.proceeds_at() == 120 + 60
        assert driver.waited_s() == (0, 20 + 60)

    def test_is_not_charged_while_a_draw_lacks_devices(self) -> None:
        driver = Driver(tolerate=1, per_round=4, connected=range(2), was_absent={2, 3, 4})
        driver.wait(100)

        driver.join(2)

        # Devices 0 and 1 were the only ones at the checkpoint, so the others get 10 s.
        assert driver.proceeds_at() == 100
        assert driver.waited_s() == (0, 10)

    def test_is_paid_from_the_waiting_account(self) -> None:
        driver = Driver(tolerate=1, wait_budget=1.0, connected=range(4), was_absent=set())
        driver.wait(45)
        driver.join(4)
        driver.wait(0)

        # The absent device has used 45 of the initial 60 s. The others reply at once.
        assert driver.play([0, 0, 0, 0, 50]) == 15
