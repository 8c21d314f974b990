from typing import Any

import pytest
from expected_errors import raises

from comlad.coordinator import Devices
from comlad.errors import MessageError, Status
from comlad_server._limits import (
    ExponentialBackoff,
    JoinRateLimit,
    RejectionBudget,
    StragglerPolicy,
)


class TestJoinRateLimit:
    def test_is_exceeded_by_one_join_more_than_allowed_in_a_period(self) -> None:
        limit = JoinRateLimit(3, 1.0)

        assert [limit.is_exceeded([7], now) for now in (5.0, 5.2, 5.4, 5.6)] == [*[False] * 3, True]
        assert not limit.is_exceeded([7], 6.0)

    def test_counts_each_device(self) -> None:
        limit = JoinRateLimit(1, 1.0)

        assert not limit.is_exceeded([0, 1], 0.0)
        assert not limit.is_exceeded([2], 0.0)
        assert limit.is_exceeded([3, 1], 0.5)
        assert not limit.is_exceeded([], 0.5)


class TestExponentialBackoff:
    def test_doubles_each_suspension_up_to_the_longest(self) -> None:
        backoff = ExponentialBackoff(1.0, 10.0)
        now = 0.0
        lengths = []

        for _ in range(6):
            backoff.suspend(["a"], now)
            lengths.append(backoff.remaining(["a"], now))
            now += lengths[-1]

        assert lengths == [1, 2, 4, 8, 10, 10]

    def test_suspends_each_key_by_its_own_history(self) -> None:
        backoff = ExponentialBackoff(1.0, 10.0)
        backoff.suspend(["a", "b"], 0.0)
        backoff.suspend(["b"], 2.0)

        assert backoff.remaining(["a"], 2.5) == backoff.remaining(["c"], 2.5) == 0
        assert backoff.remaining(["a", "b", "c"], 2.5) == 1.5

    def test_does_not_prolong_a_suspension(self) -> None:
        backoff = ExponentialBackoff(1.0, 10.0)
        backoff.suspend(["a"], 0.0)
        backoff.suspend(["a"], 0.5)

        assert backoff.remaining(["a"], 0.75) == 0.25

    def test_starts_anew_after_the_longest_time_without_a_suspension(self) -> None:
        backoff = ExponentialBackoff(1.0, 10.0)
        for now in (0.0, 1.0):
            backoff.suspend(["a"], now)
        backoff.suspend(["a"], 3.0 + 10.0)

        assert backoff.remaining(["a"], 13.0) == 1

    def test_frees_the_memory_of_old_suspensions(self) -> None:
        backoff = ExponentialBackoff(1.0, 10.0)
        for now in range(1000):
            backoff.suspend([now], now)

        assert len(backoff._last) <= 22  # they are dropped once per longest suspension


CONNECTED = set(range(10))


def straggler_policy(**devices: Any) -> StragglerPolicy:
    return StragglerPolicy(Devices(count=10, **devices), deadline_s=1.0)


class TestStragglerPolicy:
    def test_excuses_a_late_device_for_the_length_of_a_deadline(self) -> None:
        policy = straggler_policy(byzantine=2)
        policy.deadline_missed([3], 0.0)

        assert policy.awaited(CONNECTED, 0.5) == CONNECTED - {3}
        assert policy.awaited(CONNECTED, 1.0) == CONNECTED

    def test_spends_little_of_a_run_on_a_silent_device(self) -> None:
        policy = straggler_policy(byzantine=2)
        now = 0.0
        waited = 0.0
        while now < 300.0:
            if 3 in policy.awaited(CONNECTED, now):
                now += 1.0
                waited += 1.0
                policy.deadline_missed([3], now)
            now += 0.01  # a round of the others

        assert waited < 12

    def test_excuses_no_more_devices_than_may_be_byzantine(self) -> None:
        policy = straggler_policy(byzantine=2)
        policy.deadline_missed([4], 0.0)
        policy.deadline_missed([1, 2, 3, 4], 1.0)

        # Those with the longest suspension first, then by id.
        assert policy.awaited(CONNECTED, 1.5) == CONNECTED - {1, 4}

    def test_excuses_fewer_if_others_are_not_connected(self) -> None:
        policy = straggler_policy(byzantine=2)
        policy.deadline_missed([3], 0.0)

        assert policy.awaited(CONNECTED - {8}, 0.5) == CONNECTED - {3, 8}
        assert policy.awaited(CONNECTED - {8, 9}, 0.5) == CONNECTED - {8, 9}

    @pytest.mark.parametrize(
        ("devices", "excused"), [({"byzantine": 0}, set()), ({"byzantine": 3, "quorum": 9}, {1})]
    )
    def test_excuses_no_device_that_the_rule_or_the_quorum_needs(
        self, devices: dict[str, Any], excused: set[int]
    ) -> None:
        policy = straggler_policy(**devices)
        policy.deadline_missed([1, 2], 0.0)

        assert policy.awaited(CONNECTED, 0.5) == CONNECTED - excused


class TestRejectionBudget:
    def test_allows_a_rejection_for_each_device_and_round(self) -> None:
        budget = RejectionBudget(devices=3)

        for _ in range(1000):
            budget.round_sent()
            for _ in range(3):
                budget.message_received(rejections=1)

    def test_allows_a_few_more_and_no_others(self) -> None:
        budget = RejectionBudget(devices=1)
        budget.round_sent()

        budget.message_received(rejections=9)
        with raises("unexpected", error=MessageError) as error:
            budget.message_received(rejections=1)

        assert isinstance(error.value, MessageError)
        assert error.value.status == Status.RESOURCE_EXHAUSTED

    def test_ends_a_flood_of_two_rejections_for_each_round(self) -> None:
        budget = RejectionBudget(devices=1)
        for _ in range(8):
            budget.round_sent()
            budget.message_received(rejections=2)

        budget.round_sent()
        with pytest.raises(MessageError):
            budget.message_received(rejections=2)

    def test_allows_late_replies_to_all_rounds_before_the_open_one(self) -> None:
        budget = RejectionBudget(devices=1)
        for _ in range(500):
            budget.round_sent()
        for _ in range(499):
            budget.message_received(rejections=1)

        budget.message_received(rejections=0)  # an accepted reply: no older one will follow

        with pytest.raises(MessageError):
            budget.message_received(rejections=9)

    def test_counts_no_more_rounds_than_a_connection_holds(self) -> None:
        budget = RejectionBudget(devices=2)
        for _ in range(10**4):
            budget.round_sent()

        assert budget.due_replies == 2000
