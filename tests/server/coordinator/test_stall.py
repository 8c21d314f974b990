"""The devices that a run needs for its next step, and the absences that it can spare."""

from typing import Any

import pytest
from support.coordinator_driver import TRIM_ONE, Driver

from comlad_server.coordinator import inputs, outputs


def awaited(driver: Driver) -> tuple[int, list[int]] | None:
    """How many of which devices the run needs now."""
    driver.handle(inputs.Tick())
    stall = driver.coordinator.stall()
    return None if stall is None else (stall.needed, stall.devices)


@pytest.mark.parametrize(
    ("keys", "gone", "expected"),
    [
        # A round needs 2f + 1 replies.
        ({"tolerate": 3}, [2], (1, [2])),
        ({"tolerate": 3}, [2, 5], (2, [2, 5])),
        ({"tolerate": 2}, [2, 5], None),
        ({"tolerate": 2}, [2, 5, 6], (1, [2, 5, 6])),
        ({"tolerate": 2}, range(7), (5, [*range(7)])),
        ({"tolerate": 0}, range(6), None),
        ({"tolerate": 0}, range(7), (1, [*range(7)])),
        ({"tolerate": 3, "missing": "fault"}, [2], None),
        ({"tolerate": 3, "too_few": "skip"}, [2], (1, [2])),
        # Krum needs 2f + 3 replies, and trimming one at each end needs three.
        ({"tolerate": 2, "aggregator": "krum"}, [2], (1, [2])),
        ({"tolerate": 0, "aggregator": TRIM_ONE}, range(4), None),
        ({"tolerate": 0, "aggregator": TRIM_ONE}, range(5), (1, [*range(5)])),
        ({"tolerate": 1, "quorum": 6}, [2], None),
        ({"tolerate": 1, "quorum": 6}, [2, 5], (1, [2, 5])),
        ({"tolerate": 1, "always_await": [5], "too_few": "wait"}, [2, 5], (1, [5])),
    ],
)
def test_names_the_needed_devices_before_any_other_has_replied(
    keys: dict[str, Any], gone: list[int], expected: object
) -> None:
    driver = Driver(7, **keys).open()
    assert awaited(driver) is None

    driver.leave(*gone)

    assert awaited(driver) == expected


@pytest.mark.parametrize("keys", [{}, {"deadline_s": 30.0}])
def test_ends_when_the_device_returns_even_before_it_replies(keys: dict[str, Any]) -> None:
    driver = Driver(7, tolerate=3, **keys).open()
    driver.reply(0, 1, 3, 4, 5, 6)
    driver.leave(2)
    driver.wait(100)
    assert awaited(driver) == (1, [2])

    driver.join(2)

    assert awaited(driver) is None


def test_a_device_that_has_replied_is_needed_only_in_the_next_round() -> None:
    driver = Driver(7, tolerate=3).open()
    driver.reply(2)
    driver.leave(2)
    assert awaited(driver) is None
    driver.reply(0, 1, 3, 4, 5, 6)
    driver.tally()

    driver.open()

    assert awaited(driver) == (1, [2])
    stall = driver.coordinator.stall()
    assert stall is not None
    assert stall.reason.startswith("at most 6 of 7 devices can reply, but f = 3 requires 7")


@pytest.mark.parametrize("f", [0, 3])  # with f = 0, a round waits for every connected device
def test_names_a_silent_device_after_two_missed_signs_of_life(f: int) -> None:
    driver = Driver(7, tolerate=f).open()
    driver.reply(0, 1, 3, 4, 5)

    driver.work(6, seconds=24)
    assert awaited(driver) is None
    driver.work(6, seconds=1)
    assert awaited(driver) == (1, [2])
    assert driver.coordinator.silent == {2}

    driver.work([2, 6], seconds=1000)
    assert awaited(driver) is None


def test_an_attacker_that_keeps_rejoining_causes_no_stall_if_the_others_suffice() -> None:
    driver = Driver(4, tolerate=1).open()

    for _ in range(10):
        driver.leave(3)
        assert awaited(driver) is None
        driver.join(3)
        driver.work(range(3), seconds=30)
        assert awaited(driver) is None


def test_a_device_that_declines_cannot_save_a_round() -> None:
    driver = Driver(4, tolerate=1).open()
    driver.leave(2)

    driver.decline(3)

    assert awaited(driver) == (1, [2])
    assert not driver.coordinator.silent


def test_never_names_a_banned_or_retired_device() -> None:
    driver = Driver(6, tolerate=2, retired=[5], uses_scripts=True, connected=range(5))
    driver.handle(inputs.Banned(0, "wrong", 0))
    driver.leave(0)
    driver.open()

    driver.leave(1)  # the ban has lowered f to 1, so three replies suffice
    assert awaited(driver) is None
    driver.leave(2)
    assert awaited(driver) == (1, [1, 2])


@pytest.mark.parametrize(("gone", "expected"), [(4, None), (1, (1, [1]))])
def test_needs_a_device_whose_weight_outweighs_the_attackers(gone: int, expected: object) -> None:
    # The attacker may hold 100 samples, so a round needs more than 200.
    samples = [100, 100, 30, 30, 20]
    driver = Driver(5, tolerate=1, is_weighted=True, samples=samples).open()
    driver.handle(inputs.Claimed(dict(enumerate(samples))))

    driver.leave(gone)

    assert awaited(driver) == expected


@pytest.mark.parametrize(
    ("keys", "gone", "needed"), [({}, range(7), 3), ({"per_round": 4}, range(5), 1)]
)
def test_names_the_devices_without_which_no_round_opens(
    keys: dict[str, Any], gone: range, needed: int
) -> None:
    driver = Driver(7, tolerate=1, **keys)
    driver.play([1] * 7)

    driver.leave(*gone)

    assert awaited(driver) == (needed, list(gone))


def test_a_resumed_run_names_its_absent_devices_long_before_a_deadline() -> None:
    driver = Driver(7, tolerate=3, deadline_s=600.0, connected=range(6), was_absent=set())

    driver.wait(10)

    assert [notice.devices for notice in driver.actions(outputs.DevicesAwaited)] == [[6]]
