"""Replies to a plan as bytes, and the Welcome that a device process receives."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cache
from typing import Any

from comlad.algorithms.coding import Cyclic
from comlad.algorithms.compression import Payload
from comlad.rounds.plan import Assignment, RoundPlan
from comlad.v1 import training_pb2 as pb
from comlad.wire.arrays import encode_dataset
from comlad.wire.control import parse_response
from comlad.wire.replies import encode_reply, reply_messages
from comlad.wire.welcome import Welcome, decode_welcome
from comlad_server.network.connections.welcome import encode_welcome
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.broadcast import Broadcast
from support.samples import FLOAT64, small

# `small`, prepared only once for the same assignments. A test must not change the result.
shared_run = cache(small)
# A Declined message without a reason.
DECLINED = pb.TrainRequest(declined=pb.Declined()).SerializeToString()


def reply_to(plan: RoundPlan | Assignment, payloads: Sequence[Payload | None]) -> bytes:
    """The reply of a process with a device for each payload."""
    return b"".join(encode_reply(plan, enumerate(payloads)))


def chunked_reply_to(plan: RoundPlan, payloads: Sequence[Payload | None]) -> Iterator[bytes]:
    """The reply of `reply_to`, split into messages."""
    return reply_messages(plan.assignment_for([0] * len(payloads)), payloads)


def messages_to(
    broadcast: Broadcast, devices: Sequence[int], last_sent: int | None = None
) -> Iterator[tuple[bytes, bool]]:
    """The messages of a round for a process, each with whether it is the last one."""
    return broadcast.messages(tuple(devices), last_sent, count=lambda _: None)


def round_to(broadcast: Broadcast, devices: Sequence[int], last_sent: int | None = None) -> bytes:
    """The same round as one message of any size."""
    sent = [message for message, _ in messages_to(broadcast, devices, last_sent)]
    return sent[0] if len(sent) == 1 else b"".join(parse_response(m).chunk.data for m in sent)


def welcome_to(prepared: PreparedRun, devices: Sequence[int]) -> Welcome:
    """The Welcome that the process of these devices receives."""
    data = encode_welcome(prepared, devices, encode_dataset(prepared.data.train).digest())
    return decode_welcome(parse_response(data).welcome)


def sample_welcome(device_count: int, dimension: int, devices: int = 1, **changes: Any) -> Welcome:
    """A Welcome with these numbers; by default stateless and without compression."""
    return replace(
        _uncompressed_welcome(),
        device_count=device_count,
        dimension=dimension,
        devices=tuple(range(devices)),
        coding=Cyclic(min(2, device_count)),
        **changes,
    )


@cache
def _uncompressed_welcome() -> Welcome:
    return welcome_to(small(compressor=FLOAT64), (0,))
