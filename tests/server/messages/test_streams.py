"""Streams with more than one reply: repeated, of several devices, or without end."""

import numpy as np
from support.reply_samples import reply_to
from support.samples import (
    GOOD,
    accepted_vectors,
    dense,
    dense_payload,
    open_inbox,
    payloads_for,
    reject,
    rejections_of,
    small,
    sparse_payload,
)

from comlad.errors import Status
from comlad.v1 import training_pb2 as pb
from comlad_server.messages import reply_bound

EXISTS = Status.ALREADY_EXISTS
TOO_LARGE = Status.RESOURCE_EXHAUSTED


class TestASecondReply:
    OTHER = sparse_payload(6, np.arange(4), np.full(4, 9, np.float32))

    def test_is_rejected(self) -> None:
        inbox, plan, _ = open_inbox(small())
        inbox.receive((2,), reply_to(plan, [GOOD]))

        rejection = reject(inbox, (2,), reply_to(plan, [self.OTHER]))

        assert "device 2" in rejection.reason
        assert rejection.status == EXISTS
        assert inbox.replies.stray == [(2, rejection.reason)]
        assert accepted_vectors(inbox.replies)[2].tobytes() == dense(GOOD).tobytes()

    def test_is_rejected_in_the_same_message(self) -> None:
        inbox, plan, _ = open_inbox(small())
        request = pb.TrainRequest.FromString(reply_to(plan, [GOOD, self.OTHER]))
        request.reply.parts[1].slot = 0

        rejection = reject(inbox, (2,), request.SerializeToString())

        assert rejection.status == EXISTS
        assert accepted_vectors(inbox.replies)[2].tobytes() == dense(GOOD).tobytes()


class TestASharedStream:
    def test_loses_only_the_invalid_parts_of_a_reply(self) -> None:
        inbox, plan, _ = open_inbox(small())
        bad = sparse_payload(6, GOOD.indices, np.full(4, np.nan, np.float32))

        rejection = reject(inbox, (4, 1, 3), reply_to(plan, [GOOD, bad, GOOD]))

        assert sorted(inbox.replies.cohort.accepted) == [3, 4]
        assert list(inbox.replies.cohort.rejected) == [1]
        assert rejection.slot == 1

    def test_loses_all_replies_with_an_unreadable_message(self) -> None:
        inbox, _, _ = open_inbox(small())

        rejection = reject(inbox, (4, 1, 3), b"\xff")

        assert sorted(inbox.replies.cohort.rejected) == [1, 3, 4]
        assert not rejection.HasField("slot")

    def test_cannot_reply_for_other_devices(self) -> None:
        inbox, plan, _ = open_inbox(small())

        reject(inbox, (4, 1), reply_to(plan, [GOOD, GOOD, GOOD]))

        assert sorted(inbox.replies.cohort.accepted) == [1, 4]

    def test_may_send_more_bytes_than_a_single_device(self) -> None:
        prepared = small()
        inbox, plan, _ = open_inbox(prepared)
        data = reply_to(plan, payloads_for(prepared, plan) * 2)
        assert reply_bound(prepared.method, 1) < len(data)

        rejection = reject(inbox, (2,), data)
        assert inbox.receive((0, 1, 3, 4), reply_to(plan, [GOOD] * 4)) == []

        assert rejection.status == TOO_LARGE


class TestAFlood:
    def test_is_detected(self) -> None:
        inbox, plan, _ = open_inbox(small())

        for _ in range(8):
            inbox.receive((2,), reply_to(plan, []))
        assert not inbox.is_flooding((2,))
        inbox.receive((2,), reply_to(plan, []))

        assert inbox.is_flooding((2,))
        assert not inbox.is_flooding((3,))

    def test_in_one_message_causes_few_rejections(self) -> None:
        large = {"kind": "linear-regression", "dimension": 30_000}
        inbox, plan, counted = open_inbox(small(problem=large, compressor={"kind": "identity"}))
        reply = pb.Reply(round=plan.round, plan_id=plan.plan_id, parts=[pb.DevicePart()] * 50_000)
        data = pb.TrainRequest(reply=reply).SerializeToString()

        rejections = rejections_of(inbox, (2,), data)

        assert len(rejections) < 20
        assert len(inbox.replies.stray) < 20
        assert counted.total().bytes["up"]["message"] == len(data)

    def test_is_not_one_rejection_for_each_device(self) -> None:
        inbox, plan, _ = open_inbox(small("devices.count=100", "devices.byzantine=0"))

        rejections = rejections_of(
            inbox, tuple(range(100)), reply_to(plan, [dense_payload(np.zeros(2))] * 100)
        )

        assert len(rejections) == 100
        assert not inbox.is_flooding(tuple(range(100)))
