"""The limits on the size of a device's messages, from both sides."""

from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest
from support.reply_samples import reply_to, shared_run
from support.samples import first_plan, open_inbox, payloads_for, reject, replies_to

from comlad.algorithms.compression import PayloadSize, expected_size
from comlad.errors import Status
from comlad.rounds.plan import LastAccepted
from comlad.v1 import training_pb2 as pb
from comlad.wire.pieces import MAX_MESSAGE_BYTES, as_field
from comlad_server.training.inbox import (
    expected_reply_size,
    plan_bound,
    reply_bound,
    reply_size,
    transport_bound,
)

DENSE = 'compressor={kind="identity", dtype="float64"}'
LONG = 'problem={kind="quadratic", dimension=17000}', DENSE
WARM = 'estimator={kind="ef21", start="warm"}'


def padded(data: bytes, size: int) -> bytes:
    """The message with an unknown field that makes it this long."""
    return data + b"".join(as_field(15, [bytes(size - len(data) - 2)]))


@pytest.mark.parametrize("settings", [(), LONG], ids=["short", "long"])
def test_a_reply_may_have_the_size_of_its_bound(settings: tuple[str, ...]) -> None:
    prepared = shared_run(*settings)
    inbox, plan, _ = open_inbox(prepared)
    data = reply_to(plan, payloads_for(prepared, plan)[:1])
    bound = reply_bound(prepared.method, 1)

    assert inbox.receive((0,), padded(data, bound)) == []
    assert reject(inbox, (1,), padded(data, bound + 1)).status == Status.RESOURCE_EXHAUSTED


def test_the_bound_of_a_reply_follows_from_the_experiment() -> None:
    method = shared_run().method
    replies = replies_to(shared_run(), first_plan(shared_run()))
    replies.method = replace(method, claim_bytes=8)

    # One byte of indices and four float32. Each part and the Reply have 64 bytes of framing.
    assert reply_bound(method, 3) == 3 * (17 + 64) + 64
    assert plan_bound(replies, [4, 1]) == reply_bound(replies.method, 2) == 2 * (25 + 64) + 64


def test_the_bound_of_a_round_allows_only_expected_uncompressed_vectors() -> None:
    prepared = shared_run(WARM)
    plan = replace(first_plan(prepared), last_accepted=(LastAccepted(), *[LastAccepted(1)] * 4))

    replies = replies_to(prepared, plan)

    # Device 0 must send six float32, and the others 17 bytes.
    assert plan_bound(replies, [0]) == reply_bound(prepared.method, 1) == 24 + 2 * 64
    assert plan_bound(replies, [1, 0]) == 17 + 24 + 3 * 64


class TestTheLimitOfGrpc:
    def method(self, devices: int, payload_bytes: int = 17) -> Any:
        return Mock(device_count=devices, max_payload_bytes=payload_bytes)

    def test_admits_slightly_larger_replies_so_that_they_are_rejected_with_a_reason(self) -> None:
        assert transport_bound(self.method(5)) == 2**16

    def test_admits_a_reply_of_all_devices_unless_it_needs_chunks(self) -> None:
        method = self.method(50, 80_000)

        assert transport_bound(method) == reply_bound(method, 50) > 2**21
        assert transport_bound(self.method(50, 90_000)) == MAX_MESSAGE_BYTES


@pytest.mark.parametrize(
    "compressor",
    [
        '{kind="random-sparsification", keep=0.9}',
        '{kind="qsgd", levels=4}',
        '[{kind="top-k", keep=20}, {kind="terngrad"}]',
    ],
)
def test_honest_replies_are_not_far_below_their_bound(compressor: str) -> None:
    prepared = shared_run("problem.dimension=2000", f"compressor={compressor}")
    plan = first_plan(prepared)

    size = reply_size(plan, payloads_for(prepared, plan))

    # The bound limits what a Byzantine device can make the server read.
    assert size <= reply_bound(prepared.method, 5) <= 3.5 * size + 200


@pytest.mark.parametrize("settings", [(WARM,), ('estimator={kind="byz-vr-marina"}',)])
def test_predicts_the_size_of_a_compressed_reply(settings: tuple[str, ...]) -> None:
    method = replace(shared_run(*settings).method, claim_bytes=8)
    part = pb.DevicePart(
        values=bytes(16),  # four float32
        indices=bytes(expected_size(method.compressor, 6).indices),
        buffers=bytes(200),
        buffer_indices=bytes(3),
        samples=5,
    )
    request = pb.TrainRequest(reply=pb.Reply(round=300, plan_id=9, parts=[part]))

    assert expected_reply_size(method, 300, PayloadSize(200, 3)) == request.ByteSize()
