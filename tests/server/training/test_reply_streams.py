"""Streams with more than one reply: repeated, of several devices, or without end."""

from typing import Any

import numpy as np
import pytest
from support.reply_samples import reply_to, shared_run
from support.samples import (
    GOOD,
    accepted_vectors,
    dense,
    open_inbox,
    reject,
    sparse_payload,
)

from comlad.errors import Status
from comlad.v1 import training_pb2 as pb
from comlad_server.coordinator import inputs
from comlad_server.training.inbox import is_empty_reply

EXISTS = Status.ALREADY_EXISTS


class TestASecondReply:
    OTHER = sparse_payload(6, np.arange(4), np.full(4, 9, np.float32))

    def test_is_rejected(self) -> None:
        inbox, plan, _ = open_inbox(shared_run())
        inbox.receive((2,), reply_to(plan, [GOOD]))

        rejection = reject(inbox, (2,), reply_to(plan, [self.OTHER]))

        assert "device 2" in rejection.reason
        assert rejection.status == EXISTS
        assert inbox.replies.stray == [(2, rejection.reason)]
        assert accepted_vectors(inbox.replies)[2].tobytes() == dense(GOOD).tobytes()

    def test_is_rejected_in_the_same_message(self) -> None:
        inbox, plan, _ = open_inbox(shared_run())
        request = pb.TrainRequest.FromString(reply_to(plan, [GOOD, self.OTHER]))
        request.reply.parts[1].slot = 0

        rejection = reject(inbox, (2,), request.SerializeToString())

        assert rejection.status == EXISTS
        assert accepted_vectors(inbox.replies)[2].tobytes() == dense(GOOD).tobytes()


class TestASharedStream:
    def test_loses_only_the_invalid_parts_of_a_reply(self) -> None:
        inbox, plan, _ = open_inbox(shared_run())
        bad = sparse_payload(6, GOOD.indices, np.full(4, np.nan, np.float32))

        rejection = reject(inbox, (4, 1, 3), reply_to(plan, [GOOD, bad, GOOD]))

        assert sorted(inbox.replies.cohort.accepted) == [3, 4]
        assert list(inbox.replies.cohort.rejected) == [1]
        assert rejection.slot == 1

    def test_loses_all_replies_with_an_unreadable_message(self) -> None:
        inbox, _, _ = open_inbox(shared_run())

        rejection = reject(inbox, (4, 1, 3), b"\xff")

        assert sorted(inbox.replies.cohort.rejected) == [1, 3, 4]
        assert not rejection.HasField("slot")

    def test_cannot_reply_for_other_devices(self) -> None:
        inbox, plan, _ = open_inbox(shared_run())

        reject(inbox, (4, 1), reply_to(plan, [GOOD, GOOD, GOOD]))

        assert sorted(inbox.replies.cohort.accepted) == [1, 4]


class TestAFlood:
    @pytest.mark.parametrize(("stream", "limit"), [((2,), 8), ((4, 1, 0), 16)])
    def test_has_more_than_four_rejections_per_device_and_four_more(
        self, stream: tuple[int, ...], limit: int
    ) -> None:
        inbox, plan, _ = open_inbox(shared_run())

        for _ in range(limit):
            inbox.receive(stream, reply_to(plan, []))
        assert not inbox.is_flooding(stream)
        inbox.receive(stream, reply_to(plan, []))

        assert inbox.is_flooding(stream)
        assert not inbox.is_flooding((3,))

    @pytest.mark.parametrize(("parts", "rejections", "is_flood"), [(8, 8, False), (9, 1, True)])
    def test_may_be_one_message_with_many_parts(
        self, parts: int, rejections: int, is_flood: bool
    ) -> None:
        inbox, plan, _ = open_inbox(shared_run())
        reply = pb.Reply(round=plan.round, plan_id=plan.plan_id, parts=[pb.DevicePart()] * parts)

        sent = inbox.receive((2,), pb.TrainRequest(reply=reply).SerializeToString())

        assert len(sent) == rejections
        assert inbox.is_flooding((2,)) == is_flood


def test_each_fault_is_taken_once_except_an_exclusion() -> None:
    inbox, plan, _ = open_inbox(shared_run())
    stray = reject(inbox, (4, 2), reply_to(plan, [])).reason
    malformed = reject(inbox, (3,), b"\xff").reason
    assert (inbox.take_rejected(), inbox.take_strays()) == ([(3, malformed)], [(4, stray)])
    assert inbox.take_rejected() == inbox.take_strays() == []

    inbox.replies.coordinator.handle(inputs.Excluded(0, "banned"))
    reject(inbox, (1,), reply_to(plan, []))
    reject(inbox, (1,), b"\xff")

    assert (inbox.take_rejected(), inbox.take_strays()) == ([(1, malformed)], [(1, stray)])


def test_only_a_reply_without_parts_is_empty() -> None:
    def request(**fields: Any) -> bytes:
        return pb.TrainRequest(reply=pb.Reply(**fields)).SerializeToString()

    longest = request(round=2**32 - 1, plan_id=1)

    assert is_empty_reply(longest)
    assert not is_empty_reply(longest + b"\x78\x00")  # an unknown field
    assert not is_empty_reply(longest[:-1])
    assert not is_empty_reply(request(parts=[{}]))
    assert not is_empty_reply(b"")
