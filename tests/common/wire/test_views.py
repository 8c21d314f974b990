"""Messages above protobuf's limit of 2 GiB. Their zeros are holes in a file, and use no memory."""

import mmap
import os
from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np
import pytest
from support.reply_samples import sample_welcome, shared_run
from support.samples import first_plan

from comlad.algorithms.compression import Buffer, Payload
from comlad.errors import MessageError
from comlad.rounds.plan import Assignment
from comlad.v1 import dataset_pb2
from comlad.v1 import training_pb2 as pb
from comlad.wire.arrays import _decode, encode_arrays
from comlad.wire.pieces import as_field, total_size
from comlad.wire.replies import encode_reply
from comlad.wire.views import MIN_VIEWED_BYTES, parse_large, parse_with_views
from comlad_device.connection.round_decoder import RoundDecoder
from comlad_server.training.broadcast import _change_field
from comlad_server.training.inbox import view_reply

HUGE = 2**32 + 8
Join = Callable[[Sequence[Buffer]], memoryview]


def zeros(path: Path, size: int) -> memoryview:
    if os.name != "posix":
        pytest.skip("needs Linux or macOS: sparse files; Windows would write 17 GB of zeros")
    with path.open("w+b") as file:
        file.truncate(size)
        return memoryview(mmap.mmap(file.fileno(), size))


@pytest.fixture
def vector(tmp_path: Path) -> memoryview:
    """The bytes of HUGE float32 zeros."""
    return zeros(tmp_path / "vector", 4 * HUGE)


@pytest.fixture
def join(tmp_path: Path) -> Join:
    """Concatenates pieces, of which the huge ones must be zero."""

    def join(pieces: Sequence[Buffer]) -> memoryview:
        message = zeros(tmp_path / "message", total_size(pieces))
        start = 0
        for piece in pieces:
            if len(piece) < HUGE:
                message[start : start + len(piece)] = piece
            start += len(piece)
        return message

    return join


def test_reads_a_huge_reply(vector: memoryview, join: Join) -> None:
    payload = Payload(np.empty(0), vector, index_bytes=b"ab", buffers=b"cd", samples=2**53)

    viewed = view_reply(join(encode_reply(first_plan(shared_run()), [(0, payload)])), devices=1)

    assert viewed is not None
    [part] = viewed[1]
    assert (len(part.values), part.indices) == (4 * HUGE, b"ab")
    assert part.attached == payload.attachments


def test_reads_a_huge_dense_round(vector: memoryview, join: Join) -> None:
    decoder = RoundDecoder(sample_welcome(5, HUGE), np.float32)
    model = as_field(pb.Round.MODEL_FLOAT32_FIELD_NUMBER, [vector])
    rest = pb.Round(round=7, tasks=[0]).SerializeToString()

    event = decoder.decode(join(as_field(pb.TrainResponse.ROUND_FIELD_NUMBER, [*model, rest])))

    assert isinstance(event, Assignment)
    assert (event.round, event.model.shape) == (7, (HUGE,))


def test_reads_a_huge_delta(vector: memoryview, join: Join) -> None:
    data = join(_change_field(base_plan_id=5, indices=b"ab", values=vector, dtype="float32"))

    message, views = parse_large(pb.Round, data, max_fields=4)

    change = message.model_change
    assert (change.base_plan_id, views.of(change.indices)) == (5, b"ab")
    assert len(views.of(change.float32)) == 4 * HUGE


def test_reads_huge_missed_updates(vector: memoryview, join: Join) -> None:
    count = pb.ModelUpdate(count=HUGE).SerializeToString()
    update = [*as_field(pb.ModelUpdate.VALUES_FIELD_NUMBER, [vector[:HUGE]]), count]
    updates = 3 * as_field(pb.ModelUpdates.UPDATES_FIELD_NUMBER, update)
    data = join(as_field(pb.Round.MODEL_UPDATES_FIELD_NUMBER, updates))

    message, views = parse_large(pb.Round, data, max_fields=10)

    sizes = [(each.count, len(views.of(each.values))) for each in message.model_updates.updates]
    assert sizes == [(HUGE, HUGE)] * 3


def test_reads_a_huge_array_without_copying_it(vector: memoryview, join: Join) -> None:
    # With a name of this length, the array is aligned.
    pieces = encode_arrays({"estimates": np.frombuffer(vector, np.float32)}).pieces
    data = join(pieces)

    [array] = _decode(data).values()

    assert array.shape == (HUGE,)
    assert np.may_share_memory(array, np.frombuffer(data, np.uint8))
    assert not array.flags.writeable


def test_the_last_of_two_values_counts_as_in_protobuf() -> None:
    first = dataset_pb2.Array(data=b"first").SerializeToString()
    second = dataset_pb2.Array(data=b"second").SerializeToString()

    viewed = parse_with_views(dataset_pb2.Array, first + second, max_fields=2)

    assert viewed is not None
    array, views = viewed
    assert views.of(array.data) == b"second"


def test_keeps_empty_unknown_and_mistyped_fields_as_protobuf_does() -> None:
    others = bytes.fromhex("1200 1807 7a0178")  # empty values, indices as a varint, and field 15
    data = bytearray(pb.DevicePart(values=b"first", buffers=b"cd").SerializeToString() + others)

    viewed = parse_with_views(pb.DevicePart, memoryview(data), max_fields=5)

    assert viewed is not None
    part, views = viewed
    assert views.of(part.values) == views.of(part.indices) == b""
    assert memoryview(views.of(part.buffers)).readonly
    part.buffers = bytes(views.of(part.buffers))
    assert part == pb.DevicePart.FromString(bytes(data))


def test_gives_up_on_a_message_with_too_many_fields() -> None:
    data = pb.Reply(parts=[pb.DevicePart(values=b"a")] * 3).SerializeToString()

    assert parse_with_views(pb.Reply, data, max_fields=6) is not None
    assert parse_with_views(pb.Reply, data, max_fields=5) is None


def test_refuses_a_length_that_exceeds_the_message(vector: memoryview) -> None:
    head, _ = as_field(pb.Round.MODEL_FLOAT32_FIELD_NUMBER, [vector])

    with pytest.raises(MessageError, match="not a valid Round"):
        parse_large(pb.Round, bytes(head) + bytes(MIN_VIEWED_BYTES), max_fields=10)
