import pytest
from support.expected_errors import raises

from comlad.errors import MessageError, Status
from comlad_server.security.limits import JoinRateLimit, RejectionBudget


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
