"""Rounds with models that are sent in chunks."""

import tracemalloc
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from support.reply_samples import messages_to, round_to, sample_welcome
from support.samples import fresh_rng

from comlad.rounds.plan import Assignment, RoundPlan
from comlad.rounds.stages.downlink import Downlink
from comlad.v1 import training_pb2 as pb
from comlad.wire.chunks import Assembly
from comlad.wire.control import parse_response
from comlad_device.connection.round_decoder import RoundDecoder
from comlad_server.ledger.byte_count import ByteCount
from comlad_server.training.broadcast import Broadcast

N = 300
Q = 2**14 + 1  # three chunks


def plan_of(number: int = 7, dimension: int = Q, **fields: Any) -> RoundPlan:
    model = fresh_rng().normal(0, 1, dimension)
    order = fresh_rng(1).permutation(N)
    return RoundPlan(0, number, model, order, order[::-1].copy(), **fields)


def sent(
    plan: RoundPlan, devices: tuple[int, ...] = (3, 1), downlink: Downlink | None = None
) -> list[bytes]:
    return [message for message, _ in messages_to(Broadcast(plan, downlink or Downlink()), devices)]


def chunk_of(message: bytes) -> pb.Chunk:
    response = parse_response(message)
    assert response.WhichOneof("event") == "chunk"
    return response.chunk


def downloaded(messages: list[bytes]) -> memoryview | None:
    *first, last = [chunk_of(message) for message in messages]
    download = Assembly(last.plan_id, max_bytes=2**20)
    assert [download.add(chunk) for chunk in first] == [None] * len(first)
    return download.add(last)


@pytest.mark.parametrize("devices", [(3,), (3, 1)])
def test_decodes_a_round_sent_in_chunks(devices: tuple[int, ...]) -> None:
    plan = plan_of()

    decoder = RoundDecoder(sample_welcome(N, Q, len(devices)))

    *others, received = [decoder.decode(message) for message in sent(plan, devices)]

    assert not any(others)
    assert isinstance(received, Assignment)
    assert received.model.tobytes() == plan.model.tobytes()
    assert received.tasks.tolist() == plan.tasks[list(devices)].tolist()


def test_sends_float32_in_one_message() -> None:
    assert len(sent(plan_of(dimension=10_000), downlink=Downlink(dtype="float32"))) == 1


@pytest.mark.parametrize("dimension", [10, Q])
def test_marks_the_last_message(dimension: int) -> None:
    *first, last = messages_to(Broadcast(plan_of(dimension=dimension), Downlink()), (3,))

    assert not any(is_last for _, is_last in first)
    assert last[1]


def test_does_not_copy_the_model() -> None:
    plan = replace(plan_of(dimension=1), model=np.zeros(2**21))
    tracemalloc.start()
    try:
        broadcast = Broadcast(plan, Downlink())
        streams = [messages_to(broadcast, (device,)) for device in range(2)]
        for messages in zip(*streams, strict=True):
            del messages
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()

    assert peak < plan.model.nbytes / 2


def test_shares_chunks_between_streams_whose_own_fields_differ_in_size() -> None:
    plan = plan_of(dimension=2**16)
    broadcast = Broadcast(plan, Downlink())
    streams = [(3,), (4, 1), tuple(range(5, N))]

    first, *others = [[each for each, _ in messages_to(broadcast, stream)] for stream in streams]

    for stream, messages in zip(streams[1:], others, strict=True):
        assert [a is b for a, b in zip(first, messages, strict=True)] == [False, *[True] * 7, False]
        assert messages == sent(plan, stream)


@pytest.mark.parametrize("offset", [2**14, 2**16 - 1, 2**17, 2**19 + 7])
def test_continues_a_round_from_an_offset(offset: int) -> None:
    broadcast = Broadcast(plan_of(dimension=2**16), Downlink())
    count = ByteCount(N)
    whole = bytes(downloaded([each for each, _ in messages_to(broadcast, (3,))]) or b"")
    start = pb.TrainResponse(chunk=pb.Chunk(plan_id=7, data=whole[:offset])).SerializeToString()

    messages = broadcast.messages((3,), None, lambda sent: sent.add_to(count), offset)
    rest = [message for message, _ in messages]

    assert downloaded([start, *rest]) == memoryview(whole)
    assert broadcast.size((3,), None) == len(whole)
    assert count.total().bytes["down"]["payload"] == len(whole) - offset  # the framing counts first


@pytest.mark.parametrize(
    ("devices", "change"), [((3,), {}), ((3, 1), {"mask_keys": (bytes(16),) * N})]
)
class TestCountedBytes:
    def test_equal_the_size_of_all_messages(
        self, devices: tuple[int, ...], change: dict[str, Any]
    ) -> None:
        plan = plan_of(**change)
        all_bytes = ByteCount(N)

        Broadcast(plan, Downlink()).count_simulated([devices], {}, all_bytes)

        chunks = [pb.TrainResponse.FromString(each).chunk.data for each in sent(plan, devices)]
        assert all_bytes.total().bytes["down"]["message"] == sum(map(len, chunks))
        keys = 16 * len(devices) if change else 0
        assert all_bytes.total().bytes["down"]["payload"] == 8 * Q + 2 * N + keys

    def test_are_counted_when_each_message_is_sent(
        self, devices: tuple[int, ...], change: dict[str, Any]
    ) -> None:
        broadcast = Broadcast(plan_of(**change), Downlink())
        all_bytes = ByteCount(N)
        both = ByteCount(N)
        now = ByteCount(N)
        then = ByteCount(N)
        broadcast.count_simulated([devices], {}, all_bytes)
        byte_counts = iter([now, now])

        for number, (message, _) in enumerate(
            broadcast.messages(devices, None, lambda sent: sent.add_to(next(byte_counts, then)))
        ):
            if number == 0:
                chunk = pb.TrainResponse.FromString(message).chunk
                assert now.total().bytes["down"]["message"] == len(chunk.data)

        for byte_count in (now, then):
            down = byte_count.total().bytes["down"]
            assert 0 < down["payload"] <= down["message"]
        list(broadcast.messages(devices, None, lambda sent: sent.add_to(both)))
        assert both.accounts() == all_bytes.accounts()


@pytest.mark.parametrize("devices", [1, 40])
def test_bounds_the_size_of_rounds(devices: int) -> None:
    subsets = np.tile(np.arange(N), (N, 1))
    plan = plan_of(dimension=10, common_mask_key=bytes(16), mask_keys=(bytes(16),) * N)
    own = RoundPlan(0, 2**32 - 1, plan.model, None, plan.tasks, subsets, bytes(16), plan.mask_keys)

    for each in (plan, own):
        size = len(round_to(Broadcast(each, Downlink()), range(devices)))
        assert size <= RoundDecoder(sample_welcome(N, 10, devices)).max_bytes


def test_receives_a_whole_model_in_the_memory_of_the_last(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("comlad.arrays.memory._free_blocks", [])
    monkeypatch.setattr("comlad.arrays.memory.MAX_KEPT_BYTES", 2**16)
    decoder = RoundDecoder(sample_welcome(N, Q, 2))

    def address(plan: RoundPlan) -> int:
        *_, received = map(decoder.decode, sent(plan))
        assert isinstance(received, Assignment)
        return received.model.ctypes.data

    assert address(plan_of(7)) == address(plan_of(8))


def test_builds_no_delta_if_nearly_all_coordinates_have_changed() -> None:
    previous = plan_of(number=1, dimension=2**18)
    plan = replace(previous, plan_id=2, model=previous.model + 1)
    plan.model[:1000] = previous.model[:1000]

    tracemalloc.start()
    try:
        broadcast = Broadcast(plan, Downlink(delta=True), previous)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak < plan.model.nbytes / 10
    assert broadcast.size((0,), previous.plan_id) == broadcast.size((0,), None)
