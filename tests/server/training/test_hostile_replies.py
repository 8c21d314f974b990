"""Invalid messages: each is rejected with its status, and a reason that names the problem."""

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from support.reply_samples import reply_to, shared_run
from support.samples import GOOD, accepted_vectors, dense, open_inbox, reject, sparse_payload

from comlad.algorithms.compression import Payload
from comlad.errors import Status
from comlad.rounds.plan import RoundPlan
from comlad.v1 import training_pb2 as pb
from comlad.wire.control import encode_join

INVALID = Status.INVALID_ARGUMENT
PRECONDITION = Status.FAILED_PRECONDITION
NOT_FOUND = Status.NOT_FOUND
EXISTS = Status.ALREADY_EXISTS
TOO_LARGE = Status.RESOURCE_EXHAUSTED


def edited(edit: Callable[[pb.Reply], Any]) -> Callable[[RoundPlan], bytes]:
    """A valid reply after one change."""

    def make(plan: RoundPlan) -> bytes:
        request = pb.TrainRequest.FromString(reply_to(plan, [GOOD]))
        edit(request.reply)
        return request.SerializeToString()

    return make


def sent(payload: Payload) -> Callable[[RoundPlan], bytes]:
    return lambda plan: reply_to(plan, [payload])


def spoil(name: str, value: Any) -> Callable[[RoundPlan], bytes]:
    """A message with another value in a field of the device's part."""
    return edited(lambda reply: setattr(reply.parts[0], name, value))


# Messages of device 2, alone on its stream; why each is rejected, and with which status.
# Of Q = 6 coordinates 4 are kept, in float32.
REJECTED: dict[str, tuple[Callable[[RoundPlan], bytes], str, Status]] = {
    "nothing": (lambda _: b"", "Reply", INVALID),
    "no protobuf": (lambda _: b"\xff" * 20, "TrainRequest", INVALID),
    "cut off": (lambda plan: sent(GOOD)(plan)[:-1], "TrainRequest", INVALID),
    "oversize": (lambda _: bytes(1000), "1000 bytes", TOO_LARGE),
    "a second join": (lambda _: encode_join([1]), "Reply", INVALID),
    "an index out of range": (spoil("indices", b"\x47"), "index 6", INVALID),
    "fewer indices": (spoil("indices", b"\7"), "indices", INVALID),
    "no indices": (spoil("indices", b""), "indices", INVALID),
    "long indices": (spoil("indices", b"\7\1"), "indices", INVALID),
    "not a number": (
        sent(sparse_payload(6, GOOD.indices, np.array([1, np.nan, 1, 1], np.float32))),
        "finite",
        INVALID,
    ),
    "infinity": (
        sent(sparse_payload(6, GOOD.indices, np.array([1, 1, 1, -np.inf], np.float32))),
        "finite",
        INVALID,
    ),
    "a signalling NaN": (
        spoil("values", bytes(12) + bytes.fromhex("010080ff")),
        "finite",
        INVALID,
    ),
    "half a value": (spoil("values", bytes(15)), "16 bytes", INVALID),
    "no values": (spoil("values", b""), "16 bytes", INVALID),
}
# Messages that are not a reply to this round, so that the device can still reply.
STRAY: dict[str, tuple[Callable[[RoundPlan], bytes], str, Status]] = {
    "a round that is over": (
        edited(lambda reply: setattr(reply, "round", 6)),
        "round 6",
        PRECONDITION,
    ),
    "another plan": (
        edited(lambda reply: setattr(reply, "plan_id", reply.plan_id ^ 1)),
        "plan",
        PRECONDITION,
    ),
    "a slot past the stream": (
        edited(lambda reply: setattr(reply.parts[0], "slot", 1)),
        "slot 1",
        NOT_FOUND,
    ),
    "no parts": (
        edited(lambda reply: reply.ClearField("parts")),
        "parts",
        INVALID,
    ),
}


@pytest.mark.parametrize(("make", "reason", "status"), REJECTED.values(), ids=REJECTED)
def test_a_rejected_message_is_the_reply_of_its_device_unless_that_has_replied(
    make: Callable[[RoundPlan], bytes], reason: str, status: Status
) -> None:
    inbox, plan, _ = open_inbox(shared_run())
    inbox.receive((4,), reply_to(plan, [GOOD]))

    rejection = reject(inbox, (2,), make(plan))
    second_attempt = reject(inbox, (2,), reply_to(plan, [GOOD]))
    reject(inbox, (4,), make(plan))

    assert reason in rejection.reason
    assert (rejection.status, rejection.round) == (status, plan.round)
    assert second_attempt.status == EXISTS
    assert inbox.replies.cohort.rejected == {2: rejection.reason}
    assert inbox.replies.cohort.missing == {0, 1, 3}
    assert [device for device, _ in inbox.replies.stray] == [2, 4]
    assert accepted_vectors(inbox.replies)[4].tobytes() == dense(GOOD).tobytes()


@pytest.mark.parametrize(("make", "reason", "status"), STRAY.values(), ids=STRAY)
def test_accepts_a_reply_after_a_stray_message(
    make: Callable[[RoundPlan], bytes], reason: str, status: Status
) -> None:
    inbox, plan, _ = open_inbox(shared_run())

    rejection = reject(inbox, (2,), make(plan))

    assert reason in rejection.reason
    assert rejection.status == status
    assert not rejection.HasField("slot")
    assert inbox.replies.stray == [(2, rejection.reason)]
    assert sorted(inbox.replies.cohort.missing) == [0, 1, 2, 3, 4]
    assert inbox.receive((2,), reply_to(plan, [GOOD])) == []
