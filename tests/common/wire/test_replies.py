import tracemalloc
from dataclasses import replace
from itertools import product
from typing import Any

import numpy as np
import pytest
from support.reply_samples import chunked_reply_to, reply_to
from support.samples import GOOD, dense_payload, draws, first_plan, fresh_rng, open_inbox, small

from comlad.algorithms.compression import Identity, Payload
from comlad.v1 import training_pb2 as pb
from comlad_server.messages._inbox import _payload_sizes, part_size, view_reply


def test_has_no_part_for_a_device_that_sends_nothing() -> None:
    _, plan, _ = open_inbox(small())

    request = pb.TrainRequest.FromString(reply_to(plan, [None, GOOD, None, GOOD]))

    assert [part.slot for part in request.reply.parts] == [1, 3]


def test_leaves_such_a_device_missing() -> None:
    inbox, plan, _ = open_inbox(small())

    rejections = inbox.receive((4, 0, 2), reply_to(plan, [None, GOOD, None]))

    assert rejections == []
    assert sorted(inbox.replies.cohort.missing) == [1, 2, 3, 4]
    assert not inbox.replies.cohort.rejected


def test_writes_and_counts_random_replies_as_protobuf_does() -> None:
    rng = fresh_rng()
    first = first_plan(small())
    for _ in range(200):
        round, plan_id = rng.choice([0, 1, 127, 128, 2**32 - 1], 2).tolist()
        payloads: list[Payload | None] = [None] * 129
        expected = pb.Reply(round=round, plan_id=plan_id)
        for slot in (0, 1, 128):
            values, indices = map(rng.bytes, rng.choice([0, 1, 127, 128, 2**14], 2))
            attached: dict[str, Any] = {
                "steps": int(rng.choice([0, 200])),
                "buffers": rng.bytes(rng.choice([0, 200])),
                "samples": int(rng.choice([0, 1, 2**53])),
            }
            payloads[slot] = replace(GOOD, value_bytes=values, index_bytes=indices, **attached)
            part = expected.parts.add(slot=slot, values=values, indices=indices, **attached)
            assert part_size(slot, _payload_sizes(payloads[slot])).bytes == part.ByteSize()

        data = reply_to(replace(first, round=round, plan_id=plan_id), payloads)

        assert data == pb.TrainRequest(reply=expected).SerializeToString()


def test_adds_at_most_26_bytes_to_the_values() -> None:
    plan = replace(first_plan(small()), round=2**32 - 1, plan_id=2**32 - 1)

    for count in (1, 30, 10_000, 500_000):
        assert 0 < len(reply_to(plan, [dense_payload(np.ones(count))])) - 8 * count <= 26


def test_does_not_copy_large_vectors() -> None:
    vector = np.zeros(10**6)
    _, plan, _ = open_inbox(small())
    tracemalloc.start()
    try:
        for _ in chunked_reply_to(plan, [Identity().compress(vector, draws())]):
            pass
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()

    assert peak < 8e6 / 3


@pytest.mark.long
def test_views_of_a_mutated_reply_have_what_protobuf_reads() -> None:
    parts = [pb.DevicePart(slot=i, values=bytes(130 * i + 3), indices=b"ab") for i in range(2)]
    message = pb.TrainRequest(reply=pb.Reply(round=300, plan_id=9, parts=parts)).SerializeToString()
    positions = [*range(32), *range(-6, 0)]
    viewed = 0

    for position, byte in product(positions, range(256)):
        mutated = bytearray(message)
        mutated[position] = byte
        if (found := view_reply(bytes(mutated), 2)) is not None:
            for part, read in zip(found[0].parts, found[1], strict=True):
                part.values = bytes(read.values)
                part.indices = read.indices
                part.buffers = read.attached.buffers
                part.buffer_indices = read.attached.buffer_indices
            assert found[0] == pb.TrainRequest.FromString(bytes(mutated)).reply
            viewed += 1

    assert 1000 < viewed < 256 * len(positions)
    assert view_reply(message, 1) is view_reply(message[:-1], 2) is None
