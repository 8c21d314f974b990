"""Bans and revocations, and their effect on the open and on later rounds."""

from typing import Any

import pytest
from support.coordinator_driver import TRIM_ONE, Driver

from comlad_server.coordinator import Tally, inputs


def ban(device: int, first_round: int = 0) -> inputs.Banned:
    return inputs.Banned(device, "failed an audit", first_round)


class TestBan:
    def test_drops_a_reply_that_the_open_round_has_accepted(self) -> None:
        driver = Driver(tolerate=1).open()
        driver.reply(0, 1, 2, 3, 4)

        driver.handle(ban(2))

        assert driver.close() == Tally((0, 1, 3, 4), 0)
        assert driver.cohort.rejected == {2: "failed an audit"}
        assert driver.cohort.excluded == {2}
        assert driver.coordinator.roster.banned == {2: ("failed an audit", 0, False)}

    def test_stops_the_open_round_from_waiting_for_the_device(self) -> None:
        driver = Driver(tolerate=1).open()
        driver.reply(0, 1, 2, 3)
        assert driver.wait(1) is None
        assert not driver.cohort.all_replied(range(5))

        driver.handle(ban(4))

        assert driver.proceeds_at() == 1
        assert driver.cohort.all_replied(range(5))
        assert not driver.cohort.any_replied([4])

    def test_does_not_change_a_closed_round(self) -> None:
        driver = Driver(tolerate=1)
        driver.play([1] * 5)

        driver.handle(ban(2, first_round=1))

        assert len(driver.cohort.accepted) == 5
        assert not driver.cohort.excluded
        assert driver.open().cohort.excluded == {2}

    def test_outlasts_revocation_and_readmission(self) -> None:
        driver = Driver(tolerate=1)
        driver.handle(inputs.CertificateRevoked(1, "revoked"))
        for device in (1, 2):
            driver.handle(ban(device))
            driver.handle(inputs.CertificateRevoked(device, "revoked"))
        driver.join(2)

        assert driver.open().cohort.rejected == dict.fromkeys((1, 2), "failed an audit")

    def test_removes_the_device_from_the_draw_after_its_first_round(self) -> None:
        driver = Driver(tolerate=1, per_round=4)
        device = Driver(tolerate=1, per_round=4).open().cohort.devices[0]
        roster = driver.coordinator.roster

        driver.handle(ban(device))

        assert (roster.departed(0), roster.departed(1)) == (set(), {device})
        driver.play([1] * 5)
        assert device in driver.cohort.rejected
        for _ in range(5):
            driver.play([1] * 5)
            assert {*driver.cohort.devices} == {*range(5)} - {device}

    def test_ends_the_rounds_of_a_process_once_it_covers_all_of_its_devices(self) -> None:
        driver = Driver(7, tolerate=3, connected=range(3))
        driver.handle(inputs.DevicesReady([(3, 4), (5, 6)]))
        for device in (4, 5, 6):
            driver.handle(ban(device))
        driver.round = 1

        assert driver.open().cohort.sent == {0, 1, 2, 3, 4}

    def test_is_lifted_from_the_next_round_on(self) -> None:
        driver = Driver(tolerate=1).open()
        driver.handle(ban(2))

        driver.handle(inputs.Cleared(2))

        assert driver.cohort.excluded == {2}
        driver.close()
        assert not driver.open().cohort.excluded

    def test_of_all_devices_stops_the_run(self) -> None:
        driver = Driver(3)
        driver.play([1] * 3)
        for device in range(3):
            driver.handle(ban(device))
            driver.handle(inputs.Dismissed([device]))

        assert "all devices have been banned" in str(driver.error().error)


@pytest.mark.parametrize(
    ("keys", "banned", "accused", "is_spared"),
    [
        # A ban lowers f by one, so a majority needs two updates fewer.
        ({}, (), {0}, True),
        ({}, (), {0, 1}, True),
        ({}, (0,), {0}, True),
        ({}, (0,), {1}, True),
        ({}, (0, 1), {2}, False),  # f is already 0
        ({"aggregator": TRIM_ONE, "tolerate": 1}, (), {0}, False),
        ({"quorum": 6}, (), {0}, False),
        ({"quorum": 7}, (), {0}, True),  # it refers to the devices that are not banned
        ({"quorum": 6}, (1,), {0}, True),
        ({"aggregator": {"kind": "fltrust", "trusted": 0}}, (), {0}, False),
        ({"too_few": "wait", "always_await": [0]}, (), {0}, False),
    ],
    ids=str,
)
def test_a_run_can_spare_devices_if_their_ban_lowers_the_required_updates(
    keys: dict[str, Any], banned: tuple[int, ...], accused: set[int], is_spared: bool
) -> None:
    driver = Driver(7, **{"tolerate": 2, **keys})
    for device in banned:
        driver.handle(ban(device))

    assert driver.coordinator.can_spare(accused) == is_spared


class TestRevocation:
    def test_lasts_from_the_next_round_until_the_device_joins_again(self) -> None:
        driver = Driver(tolerate=1).open()
        driver.reply(0, 1, 2, 3, 4)

        driver.handle(inputs.CertificateRevoked(2, "revoked"))

        assert driver.close() == Tally((0, 1, 2, 3, 4), 1)
        driver.open().reply(0, 1, 2, 3, 4)
        assert driver.close() == Tally((0, 1, 3, 4), 0)
        driver.join(2)
        driver.open().reply(0, 1, 2, 3, 4)
        assert driver.close() == Tally((0, 1, 2, 3, 4), 1)

    def test_is_neither_a_ban_nor_a_departure(self) -> None:
        driver = Driver(tolerate=1, connected=[0, 1, 3])
        roster = driver.coordinator.roster

        driver.handle(inputs.CertificateRevoked(2, "revoked"))

        assert ([*roster.excluded], roster.banned, roster.departed(9)) == ([2], {}, set())
        assert driver.coordinator.absent() == [4]
