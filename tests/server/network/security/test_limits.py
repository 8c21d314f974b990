import pytest
from support.expected_errors import raises

from comlad.errors import MessageError, Status
from comlad_server.network.security.limits import (
    ExponentialBackoff,
    JoinRateLimit,
    ProgressTimer,
    RejectionBudget,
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

        assert budget.expected_replies == 2000


class TestProgressTimer:
    def test_is_postponed_in_proportion_to_the_bytes(self) -> None:
        timer = ProgressTimer(now=5.0, silence_s=60.0, min_rate=100.0)
        assert timer.expires_at == 65

        timer.advance(300, now=20.0)

        # At 100 bytes per second, 300 bytes add 3 s.
        assert timer.expires_at == 68

    def test_saves_up_no_time(self) -> None:
        timer = ProgressTimer(now=0.0, silence_s=60.0, min_rate=100.0)

        timer.advance(10**9, now=20.0)

        # The timer never expires more than 60 s from now.
        assert timer.expires_at == 80

    def test_is_not_revived_by_late_bytes(self) -> None:
        timer = ProgressTimer(now=0.0, silence_s=60.0, min_rate=100.0)

        timer.advance(500, now=100.0)

        # 500 bytes add 5 s to the old expiry at 60 s.
        assert timer.expires_at == 65


class TestExponentialBackoff:
    def test_doubles_each_suspension_up_to_the_longest(self) -> None:
        backoff = ExponentialBackoff[object](1.0, 10.0)
        now = 0.0
        lengths = []

        for _ in range(6):
            backoff.suspend(["a"], now)
            lengths.append(backoff.remaining(["a"], now))
            now += lengths[-1]

        assert lengths == [1, 2, 4, 8, 10, 10]

    def test_suspends_each_key_by_its_own_history(self) -> None:
        backoff = ExponentialBackoff[object](1.0, 10.0)
        backoff.suspend(["a", "b"], 0.0)
        backoff.suspend(["b"], 2.0)

        assert backoff.remaining(["a"], 2.5) == backoff.remaining(["c"], 2.5) == 0
        assert backoff.remaining(["a", "b", "c"], 2.5) == 1.5

    def test_does_not_prolong_a_suspension(self) -> None:
        backoff = ExponentialBackoff[object](1.0, 10.0)
        backoff.suspend(["a"], 0.0)
        backoff.suspend(["a"], 0.5)

        assert backoff.remaining(["a"], 0.75) == 0.25

    def test_starts_anew_after_the_longest_time_without_a_suspension(self) -> None:
        backoff = ExponentialBackoff[object](1.0, 10.0)
        for now in (0.0, 1.0):
            backoff.suspend(["a"], now)
        backoff.suspend(["a"], 3.0 + 10.0)

        assert backoff.remaining(["a"], 13.0) == 1

    def test_frees_the_memory_of_old_suspensions(self) -> None:
        backoff = ExponentialBackoff[object](1.0, 10.0)
        for now in range(1000):
            backoff.suspend([now], now)

        assert len(backoff.pauses) <= 22  # they are dropped once per longest suspension

    def test_frees_that_memory_once_per_longest_suspension(self) -> None:
        backoff = ExponentialBackoff[str](1.0, 10.0)
        remembered = []
        for key, now in (("a", 0.0), ("b", 10.0), ("c", 19.0), ("d", 21.0)):
            backoff.suspend([key], now)
            remembered.append("".join(backoff.pauses))

        assert remembered == ["a", "ab", "abc", "cd"]
