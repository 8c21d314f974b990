"""Bans, revocations and suspensions, and their effect on the open and on later rounds."""

import math

import pytest
from support.coordinator_driver import Driver

from comlad_server.coordinator import ReplyStatus, Tally, TooFew, events


def ban(device: int, first_round: int = 0) -> events.Banned:
    return events.Banned(device, "failed an audit", first_round)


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
        driver.handle(events.Revoked(1, "revoked"))
        for device in (1, 2):
            driver.handle(ban(device))
            driver.handle(events.Revoked(device, "revoked"))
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

    def test_of_all_devices_stops_the_run(self) -> None:
        driver = Driver(3)
        driver.play([1] * 3)
        for device in range(3):
            driver.handle(ban(device))
            driver.handle(events.Dismissed([device]))

        assert "all devices have been banned" in str(driver.error().error)


class TestRevocation:
    def test_lasts_from_the_next_round_until_the_device_joins_again(self) -> None:
        driver = Driver(tolerate=1).open()
        driver.reply(0, 1, 2, 3, 4)

        driver.handle(events.Revoked(2, "revoked"))

        assert driver.close() == Tally((0, 1, 2, 3, 4), 1)
        driver.open().reply(0, 1, 2, 3, 4)
        assert driver.close() == Tally((0, 1, 3, 4), 0)
        driver.join(2)
        driver.open().reply(0, 1, 2, 3, 4)
        assert driver.close() == Tally((0, 1, 2, 3, 4), 1)

    def test_is_neither_a_ban_nor_a_departure(self) -> None:
        driver = Driver(tolerate=1, connected=[0, 1, 3])
        roster = driver.coordinator.roster

        driver.handle(events.Revoked(2, "revoked"))

        assert ([*roster.excluded], roster.banned, roster.departed(9)) == ([2], {}, set())
        assert driver.coordinator.absent() == [4]


class TestSuspension:
    def test_drops_an_accepted_reply_without_lowering_f(self) -> None:
        driver = Driver(tolerate=1).open()
        driver.reply(0, 1, 2, 3, 4)

        driver.handle(events.Suspended(2))

        assert driver.close() == Tally((0, 1, 3, 4), 1)
        assert (driver.cohort.missing, driver.cohort.rejected) == ({2}, {})

    def test_stops_the_open_round_from_waiting_for_the_device(self) -> None:
        driver = Driver(tolerate=1).open()
        driver.reply(0, 1, 2, 3)

        driver.handle(events.Suspended(4))
        driver.handle(events.Accepted([4]))

        assert driver.proceeds_at() == 0
        assert driver.close() == Tally((0, 1, 2, 3), 1)

    def test_lasts_until_the_round_after_the_reinstatement(self) -> None:
        driver = Driver(tolerate=1)
        driver.handle(events.Suspended(2))
        driver.join(2)

        assert driver.play([1] * 5) == 1
        assert driver.cohort.sent == driver.cohort.accepted == {0, 1, 3, 4}

        driver.handle(events.Reinstated(2))
        driver.play([1] * 5)

        assert len(driver.cohort.accepted) == 5

    def test_ends_within_a_round_that_was_not_sent_to_the_device(self) -> None:
        driver = Driver(tolerate=2)
        driver.handle(events.Suspended(2))
        driver.open().reply(0, 1, 3, 4)

        driver.handle(events.Reinstated(2))

        assert driver.handle(events.Tick()) == [events.Send([(2,)])]
        driver.reply(2)
        assert driver.close() == Tally((0, 1, 2, 3, 4), 2)

    def test_restores_a_reply_that_the_open_round_had_accepted(self) -> None:
        driver = Driver(tolerate=2).open()
        driver.reply(0, 1, 2, 3, 4)

        driver.handle(events.Suspended(2))
        driver.handle(events.Reinstated(2))

        assert driver.handle(events.Tick()) == [events.MayClose()]
        assert driver.close() == Tally((0, 1, 2, 3, 4), 2)

    def test_awaits_a_reply_that_is_still_on_its_way(self) -> None:
        driver = Driver(tolerate=1).open()
        driver.reply(0, 1, 3, 4)

        driver.handle(events.Suspended(2))
        driver.handle(events.Reinstated(2))

        assert driver.handle(events.Tick()) == []
        assert driver.cohort.status(2) is ReplyStatus.BUSY

    def test_sends_the_round_again_if_the_reply_was_ignored(self) -> None:
        driver = Driver(tolerate=1).open()
        driver.handle(events.Suspended(2))
        driver.reply(2)
        driver.wait(5)

        driver.handle(events.Reinstated(2))
        driver.wait(0)

        assert driver.log[-1] == (5, events.Send([(2,)]))
        assert 2 in driver.coordinator.awaited
        assert not driver.cohort.arrived

    @pytest.mark.parametrize("is_reinstated_in_the_round", [False, True])
    def test_lasts_until_the_reply_to_an_earlier_round_has_arrived(
        self, is_reinstated_in_the_round: bool
    ) -> None:
        driver = Driver(tolerate=1, grace=1.5).open()
        driver.handle(events.Suspended(2))
        driver.reply(0, 1, 3, 4)
        driver.close()
        if is_reinstated_in_the_round:
            driver.open()
        driver.handle(events.Reinstated(2))
        if not is_reinstated_in_the_round:
            driver.open()

        driver.wait(0)
        assert driver.cohort.status(2) is ReplyStatus.SUSPENDED

        driver.reply(2)
        driver.wait(0)
        assert driver.cohort.status(2) is ReplyStatus.BUSY
        assert driver.coordinator.owed[(2,)].round == 1

    def test_continues_if_it_is_renewed_before_the_next_tick(self) -> None:
        driver = Driver(tolerate=1).open()

        for event in (events.Suspended(2), events.Reinstated(2), events.Suspended(2)):
            driver.handle(event)
        driver.wait(0)

        assert driver.cohort.status(2) is ReplyStatus.SUSPENDED

    def test_does_not_add_a_device_that_was_not_drawn(self) -> None:
        driver = Driver(tolerate=1, per_round=4)
        driver.handle(events.Suspended(2))
        driver.open()

        driver.handle(events.Reinstated(2))

        assert driver.handle(events.Tick()) == []
        assert driver.cohort.status(2) is ReplyStatus.IDLE

    def test_does_not_hide_a_rejection(self) -> None:
        driver = Driver(tolerate=1).open()
        driver.reject(2)

        driver.handle(events.Suspended(2))

        assert driver.cohort.status(2) is ReplyStatus.REJECTED

    def test_gives_way_to_a_ban(self) -> None:
        driver = Driver(tolerate=2).open()

        for event in (events.Suspended(1), ban(1), ban(2), events.Suspended(2)):
            driver.handle(event)

        assert not driver.coordinator.roster.suspended
        assert driver.cohort.excluded == {1, 2}

    def test_removes_the_device_from_the_draw(self) -> None:
        driver = Driver(tolerate=1, per_round=4)
        driver.handle(events.Suspended(2))

        for _ in range(5):
            driver.play([1] * 5)
            assert driver.cohort.participants == (0, 1, 3, 4)
            assert not driver.cohort.missing

    def test_leaves_the_other_devices_of_a_process_in_the_round(self) -> None:
        driver = Driver(3, connected=())
        driver.handle(events.Ready([(0, 1, 2)]))
        driver.handle(events.Suspended(2))

        driver.open()

        assert driver.coordinator.awaited == {0, 1}
        assert driver.actions(events.Send) == [events.Send([(0, 1, 2)])]
        assert driver.proceeds_at(5) == math.inf

    @pytest.mark.parametrize(("quorum", "outcome"), [(3, Tally), (4, TooFew)])
    def test_costs_the_round_if_it_ends_after_the_process_has_replied(
        self, quorum: int, outcome: type
    ) -> None:
        driver = Driver(4, tolerate=1, quorum=quorum, connected=[0, 1])
        driver.handle(events.Ready([(2, 3)]))
        driver.handle(events.Suspended(3))
        driver.open().reply(0, 1)
        driver.handle(events.Accepted([2]))
        driver.handle(events.Replied([(2, 3)]))

        driver.handle(events.Reinstated(3))

        assert driver.wait() == events.MayClose()
        assert len(driver.actions(events.Send)) == 1
        assert driver.cohort.missing == {3}
        assert isinstance(driver.close(), outcome)
