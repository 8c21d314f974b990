"""Which processes are sent a round, which replies count in it, and how a run continues."""

import math
from typing import Any

import pytest
from support.coordinator_driver import TRIM_ONE, Driver

from comlad_server.coordinator import Membership, ReplyStatus, Tally, inputs, outputs


class TestParticipants:
    def test_are_all_devices_by_default_even_if_some_are_not_connected(self) -> None:
        driver = Driver(connected=[1]).open()

        assert (driver.cohort.participants, driver.cohort.missing) == (None, {0, 1, 2, 3, 4})
        assert driver.actions(outputs.Send) == [outputs.Send([(1,)])]

    def test_are_drawn_from_the_connected_devices(self) -> None:
        driver = Driver(per_round=4, connected=[4, 0, 1, 3]).open()

        assert driver.cohort.participants == (0, 1, 3, 4)
        assert driver.join(2) == []
        assert driver.cohort.status(2) is ReplyStatus.IDLE

    def test_are_drawn_from_the_recorded_devices_in_a_replay(self) -> None:
        coordinator = Driver(per_round=2).coordinator

        cohort = coordinator.open(0, candidates=[3, 1], absent_at_draw=1)

        assert (cohort.participants, cohort.absent_at_draw) == ((1, 3), 1)

    def test_lack_no_device_if_all_are_connected(self) -> None:
        assert Driver(per_round=2).open().cohort.absent_at_draw == 0

    def test_follow_the_membership_of_a_replayed_round(self) -> None:
        driver = Driver(names=list("abcde"))

        driver.handle(inputs.MembershipChanged(Membership(count=4, retired=(1,))))

        assert driver.open().cohort.participants == (0, 2, 3)
        assert driver.coordinator.devices.names == ("a", "b", "c", "d")

    def test_share_the_round_of_their_process(self) -> None:
        driver = Driver(per_round=2, connected=())
        everyone = (0, 1, 2, 3, 4)
        driver.handle(inputs.DevicesReady([everyone]))

        driver.open()

        assert driver.actions(outputs.Send) == [outputs.Send([everyone])]
        assert driver.coordinator.owed[everyone].devices == driver.cohort.participants

    @pytest.mark.parametrize(
        ("keys", "connected", "event", "opens"),
        [
            ({}, 0, None, False),
            ({}, 1, None, True),
            ({"per_round": 4}, 2, None, False),
            ({"per_round": 4}, 3, None, True),
            ({"per_round": 4}, 3, inputs.CertificateRevoked(0, "revoked"), False),
            ({"per_round": 4}, 3, inputs.CertificateRevoked(4, "revoked"), True),
        ],
    )
    def test_must_be_enough_to_open_a_round(
        self, keys: dict[str, Any], connected: int, event: inputs.Input | None, opens: bool
    ) -> None:
        driver = Driver(tolerate=1, aggregator=TRIM_ONE, **keys)
        driver.play([1] * 5)
        driver.leave(*range(connected, 5))
        if event is not None:
            driver.handle(event)

        assert driver.proceeds_at(100) == (1 if opens else math.inf)
        # The first round ends at 1 s, and the notice is repeated after a minute.
        assert driver.times(outputs.DevicesAwaited) == ([] if opens else [1, 61])

    def test_stop_the_run_if_bans_have_left_too_few(self) -> None:
        driver = Driver(tolerate=1, per_round=4, aggregator=TRIM_ONE)
        driver.play([1] * 5)

        for device in (2, 3, 4):
            driver.handle(inputs.Banned(device, "failed an audit", 0))
        driver.handle(inputs.Dismissed([3, 4]))

        assert "too few devices are left" in str(driver.error().error)


def without_device_4(**keys: Any) -> Driver:
    """A run whose first round has closed while device 4 was still busy."""
    driver = Driver(tolerate=1, **keys).open()
    driver.reply(0, 1, 2, 3)
    driver.close()
    return driver


class TestBusyProcess:
    def test_is_sent_no_round_until_it_replies(self) -> None:
        driver = without_device_4().open()
        assert driver.cohort.sent == {0, 1, 2, 3}
        assert driver.cohort.status(4) is ReplyStatus.UNSENT

        assert driver.reply(4) == [outputs.Send([(4,)])]
        assert driver.cohort.status(4) is ReplyStatus.BUSY
        assert not driver.cohort.arrived

    def test_is_sent_nothing_if_it_has_left_since_its_reply(self) -> None:
        driver = without_device_4().open()
        driver.leave(4)

        assert driver.reply(4) == []

    @pytest.mark.parametrize(("keys", "too_late"), [({}, {}), ({"grace": 2.0}, {4: 0})])
    def test_is_recorded_as_too_late_only_with_a_grace_period(
        self, keys: dict[str, Any], too_late: dict[int, int]
    ) -> None:
        driver = without_device_4(**keys).open()

        driver.reply(4)

        assert driver.cohort.too_late == too_late

    def test_is_catching_up_from_its_late_join_until_it_replies_in_time(self) -> None:
        driver = Driver(tolerate=1, connected=range(4)).open()
        driver.join(4)

        def catching_up() -> list[int]:
            owed = driver.coordinator.owed
            return [process[0] for process in owed if owed[process].is_catching_up]

        assert catching_up() == [4]
        driver.close()
        driver.open().reply(3, 4)  # both are too late, and get the new round
        assert catching_up() == [4]
        driver.reply(4)
        driver.close()
        driver.open()
        assert catching_up() == []

    def test_may_reply_between_rounds(self) -> None:
        driver = without_device_4()

        assert driver.handle(inputs.ReplyEnded([(0,), (4,)])) == []
        assert driver.open().cohort.sent == {0, 1, 2, 3, 4}

    @pytest.mark.parametrize("keys", [{}, {"grace": 2.0}])
    def test_has_no_update_in_the_round_in_which_its_late_reply_arrives(
        self, keys: dict[str, Any]
    ) -> None:
        driver = without_device_4(**keys).open()

        driver.reply(0, 1, 2, 3, 4)

        assert driver.close() == Tally((0, 1, 2, 3), f=1)


class TestReturningProcess:
    def returning(self, **keys: Any) -> Driver:
        driver = Driver(tolerate=1, **keys).open()
        driver.leave(0)
        assert driver.handle(inputs.DevicesJoined((0,), is_returning=True)) == [
            outputs.OfferResume((0,))
        ]
        return driver

    @pytest.mark.parametrize("transfer", ["download", "reply"])
    def test_continues_its_transfer(self, transfer: Any) -> None:
        assert self.returning().handle(inputs.DevicesReady([(0,)], transfer)) == [
            outputs.Resume((0,))
        ]

    def test_begins_again_if_it_refuses_the_offer(self) -> None:
        actions = self.returning().handle(inputs.DevicesReady([(0,)]))

        assert actions == [outputs.Abandon((0,)), outputs.Send([(0,)])]

    @pytest.mark.parametrize(
        ("transfer", "actions"),
        [
            ("download", [outputs.Abandon((0,)), outputs.Send([(0,)])]),
            ("reply", [outputs.Resume((0,))]),
        ],
    )
    def test_continues_only_a_reply_if_the_round_has_closed_since_the_offer(
        self, transfer: Any, actions: list[outputs.Action]
    ) -> None:
        driver = self.returning()
        driver.close()
        driver.open()

        assert driver.handle(inputs.DevicesReady([(0,)], transfer)) == actions

    @pytest.mark.parametrize("is_open", [False, True])
    def test_is_offered_no_round_that_has_closed(self, is_open: bool) -> None:
        driver = without_device_4()
        if is_open:
            driver.open()

        assert driver.handle(inputs.DevicesJoined((4,), is_returning=True)) == [
            outputs.Abandon((4,))
        ]
        assert driver.coordinator.absent() == [4]  # until it is ready

    def test_is_offered_nothing_without_proof_that_it_has_the_round(self) -> None:
        driver = Driver().open()

        assert driver.handle(inputs.DevicesJoined((0,))) == [outputs.Abandon((0,))]
        assert driver.cohort.status(0) is ReplyStatus.UNSENT

    def test_is_offered_nothing_after_an_empty_reply(self) -> None:
        driver = Driver().open()
        driver.handle(inputs.ReplyEnded([(0,)]))

        assert driver.handle(inputs.DevicesJoined((0,), is_returning=True)) == [
            outputs.Abandon((0,))
        ]

    def test_has_nothing_to_abandon_if_it_has_finished_an_earlier_round(self) -> None:
        driver = Driver()
        driver.play([1] * 5)
        driver.leave(0)

        assert driver.open().join(0) == [outputs.Send([(0,)])]

    def test_is_offered_nothing_if_it_has_different_devices(self) -> None:
        driver = Driver().open()

        actions = driver.handle(inputs.DevicesJoined((0, 1), is_returning=True))

        assert actions == [outputs.Abandon((0,)), outputs.Abandon((1,))]

    @pytest.mark.parametrize(
        "verdict", [inputs.ReplyAccepted([0]), inputs.ReplyRejected(0, "invalid")]
    )
    def test_gets_no_second_attempt(self, verdict: inputs.Input) -> None:
        driver = Driver().open()
        driver.handle(verdict)

        assert driver.handle(inputs.DevicesJoined((0,), is_returning=True)) == [
            outputs.Abandon((0,))
        ]
        assert driver.handle(inputs.DevicesReady([(0,)])) == []

    def test_is_sent_the_round_again_after_an_empty_reply(self) -> None:
        driver = Driver().open()
        driver.handle(inputs.ReplyEnded([(0,)]))

        assert driver.join(0)[-1] == outputs.Send([(0,)])
        assert driver.cohort.status(0) is ReplyStatus.BUSY


class TestVerdicts:
    def test_the_first_one_counts(self) -> None:
        driver = Driver().open()
        driver.reply(0)
        driver.reject(1)

        driver.handle(inputs.ReplyRejected(0, "a duplicate"))
        driver.handle(inputs.ReplyAccepted([1]))
        driver.decline(0, 1)

        assert (driver.cohort.accepted, driver.cohort.rejected) == ({0}, {1: "fault of 1"})

    def test_are_recorded_with_shortened_steps_and_recovered_states(self) -> None:
        driver = Driver().open()

        driver.handle(inputs.Shortened(1, steps=3))
        driver.handle(inputs.Recovered(2))

        assert (driver.cohort.steps, driver.cohort.recovered) == ({1: 3}, {2})


@pytest.mark.parametrize("keys", [{}, {"deadline_s": 4.0}, {"wait_budget": 0.5}, {"grace": 3.0}])
def test_a_restored_coordinator_continues_as_if_it_had_never_stopped(keys: dict[str, Any]) -> None:
    def run(*, restarts: bool) -> list[object]:
        driver = Driver(7, tolerate=2, **keys)
        outcomes: list[object] = []
        for round in range(10):
            seconds = [70, 9, 2, 2, 2, 1, 1] if round % 3 else [3] * 7
            outcomes += [driver.play(seconds), driver.cohort.accepted, driver.cohort.sent]
            if restarts:
                driver.restart()
        return [*outcomes, driver.log, driver.coordinator.delays()]

    assert run(restarts=True) == run(restarts=False)


def test_a_restored_exchange_keeps_its_last_sign_of_life() -> None:
    driver = Driver(tolerate=1).open()
    driver.reply(0, 1, 2, 3)
    driver.work(4, 20)
    driver.close()

    driver.restart()

    # Device 4 falls silent 60 s after its last sign of life.
    driver.open().reply(0, 1, 2, 3)
    assert driver.proceeds_at() == 20 + 60


def test_keeps_the_last_time_for_an_event_without_one() -> None:
    driver = Driver(tolerate=1, deadline_s=5.0)
    driver.now = 3
    driver.open()

    driver.coordinator.handle(inputs.Tick())

    # The round opened at 3 s, and its deadline is 5 s.
    assert driver.coordinator.next_wakeup() == 8


def test_begins_at_time_zero_and_asks_for_a_tick() -> None:
    coordinator = Driver(deadline_s=5.0, connected=()).coordinator
    assert coordinator.next_wakeup() == 0

    coordinator.handle(inputs.Tick())

    assert coordinator.next_wakeup() == 5  # for the first notice


def test_asks_for_a_tick_after_a_round() -> None:
    driver = Driver(deadline_s=5.0).open()
    driver.reply(0)
    driver.proceeds_at()

    driver.close()

    assert driver.coordinator.next_wakeup() == 5


@pytest.mark.parametrize("too_few", ["repeat", "wait"])
def test_reports_every_outage_between_rounds_at_once(too_few: str) -> None:
    driver = Driver(2, too_few=too_few)
    driver.proceeds_at()

    for _ in range(2):
        driver.leave(0, 1)
        driver.wait(5)
        driver.join(0, 1)
        driver.proceeds_at()
        driver.open().reply(0, 1)
        driver.close()

    assert driver.times(outputs.DevicesAwaited) == [0, 5]


def test_has_a_cohort_only_while_a_round_is_open() -> None:
    driver = Driver().open()
    assert driver.coordinator.cohort is driver.cohort
    assert driver.coordinator.absent() == []

    driver.close()

    assert driver.coordinator.cohort is None
    assert not driver.coordinator.awaited
    assert driver.handle(inputs.Active((9,))) == []


def test_a_restored_coordinator_does_not_wait_for_all_devices() -> None:
    driver = Driver(tolerate=1, connected=range(4))

    driver.restart()

    assert driver.proceeds_at() == 0
