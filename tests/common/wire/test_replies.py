import tracemalloc
from dataclasses import replace
from itertools import product
from typing import Any

import numpy as np
import pytest
from support.reply_samples import chunked_reply_to, reply_to, shared_run
from support.samples import GOOD, draws, first_plan, fresh_rng

from comlad.algorithms.compression import Identity, Payload
from comlad.v1 import training_pb2 as pb
from comlad.wire.replies import reply_messages
from comlad_server.training.inbox import _payload_sizes, part_size, view_reply

pytestmark = pytest.mark.central


@pytest.mark.parametrize(("slots", "replying"), [(None, [0, 2]), ((1, 4, 5), [1, 5])])
def test_has_a_part_for_each_participant_that_replies(slots: Any, replying: list[int]) -> None:
    assignment = replace(first_plan(shared_run()).assignment_for([0]), slots=slots)

    [message] = reply_messages(assignment, [GOOD, None, GOOD])

    assert [part.slot for part in pb.TrainRequest.FromString(message).reply.parts] == replying


def test_writes_and_counts_random_replies_as_protobuf_does() -> None:
    rng = fresh_rng()
    first = first_plan(shared_run())
    for _ in range(25):
        round, plan_id = rng.choice([0, 1, 127, 128, 2**32 - 1], 2).tolist()
        payloads: list[Payload | None] = [None] * 129
        expected = pb.Reply(round=round, plan_id=plan_id)
        for slot in (0, 1, 128):
            values, indices = map(rng.bytes, rng.choice([0, 1, 127, 128, 2**14], 2).tolist())
            attached: dict[str, Any] = {
                "steps": int(rng.choice([0, 200])),
                "buffers": rng.bytes(int(rng.choice([0, 200]))),
                "buffer_indices": rng.bytes(int(rng.choice([0, 3]))),
                "samples": int(rng.choice([0, 1, 2**53])),
            }
            payloads[slot] = replace(GOOD, value_bytes=values, index_bytes=indices, **attached)
            part = expected.parts.add(slot=slot, values=values, indices=indices, **attached)
            size = part_size(slot, _payload_sizes(payloads[slot]))
            attached_bytes = len(part.buffers + part.buffer_indices) + (8 if part.samples else 0)
            payload_bytes = len(values + indices) + attached_bytes
            assert size == (slot, payload_bytes, part.ByteSize(), attached_bytes)

        data = reply_to(replace(first, round=round, plan_id=plan_id), payloads)

        assert data == pb.TrainRequest(reply=expected).SerializeToString()


def test_does_not_copy_large_vectors() -> None:
    vector = np.zeros(10**5)
    plan = first_plan(shared_run())
    tracemalloc.start()
    try:
        for _ in chunked_reply_to(plan, [Identity("float64").compress(vector, draws())]):
            pass
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()

    assert peak < vector.nbytes / 3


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
