import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace

import numpy as np
from support.reply_samples import messages_to

from comlad.rounds.plan import RoundPlan
from comlad.rounds.stages.downlink import Downlink, SentModel
from comlad.v1 import training_pb2 as pb
from comlad.wire.control import encode_checkpoints
from comlad.wire.pieces import MAX_MESSAGE_BYTES
from comlad_server.ledger.byte_count import ByteCount
from comlad_server.network.connections.streams import Stream
from comlad_server.training.broadcast import Broadcast

Q = MAX_MESSAGE_BYTES // 8 + 1


class Peer:
    """A device process that reads a message only when the test says so."""

    def __init__(self) -> None:
        self.taken: list[bytes] = []
        self._turns = asyncio.Semaphore(0)

    async def write(self, message: bytes) -> None:
        await self._turns.acquire()
        self.taken.append(message)

    async def take(self, count: int) -> list[bytes]:
        """The next messages."""
        for _ in range(count):
            self._turns.release()
        while len(self.taken) < count:
            await asyncio.sleep(0)
        taken = self.taken[:count]
        self.taken = self.taken[count:]
        await asyncio.sleep(0)  # lets the stream begin its next message
        return taken


def broadcast(plan_id: int, dimension: int = Q, base: RoundPlan | None = None) -> Broadcast:
    return Broadcast(plan(plan_id, dimension), Downlink(delta=base is not None), base)


def with_updates(plan_id: int, dimension: int = Q) -> Broadcast:
    whole = plan(plan_id, dimension)
    return Broadcast(replace(whole, sent=SentModel(whole.model, 7)), Downlink(bits=2))


def plan(plan_id: int, dimension: int = Q) -> RoundPlan:
    return RoundPlan(0, plan_id, np.zeros(dimension), np.arange(1), np.arange(1))


def responses(messages: list[bytes]) -> list[pb.TrainResponse]:
    return [pb.TrainResponse.FromString(message) for message in messages]


def run(scene: Callable[[Stream, Peer], Awaitable[None]]) -> None:
    async def play() -> None:
        peer = Peer()
        stream = Stream((0,), peer.write)
        await scene(stream, peer)
        stream.outbox.discard_unsent()

    asyncio.run(play())


MESSAGES = len(list(messages_to(broadcast(1), (0,))))
counted = ByteCount(1)


def send(stream: Stream, round: Broadcast) -> None:
    stream.send_round(round, lambda sent: sent.add_to(counted), stream.outbox.base_id_for(round))


def test_drops_a_half_sent_round_for_a_newer_one() -> None:
    first = ByteCount(1)
    second = ByteCount(1)

    async def scene(stream: Stream, peer: Peer) -> None:
        stream.send_round(broadcast(1), lambda sent: sent.add_to(first))
        half = await peer.take(2)
        stream.send_round(broadcast(2), lambda sent: sent.add_to(second))
        rest = responses(await peer.take(MESSAGES + 1))

        assert [response.chunk.plan_id for response in rest] == [1] + [2] * MESSAGES
        assert rest[1].chunk.offset == 0
        # One more chunk was being written when the newer round came.
        sent = sum(len(response.chunk.data) for response in [*responses(half), rest[0]])
        assert first.total().bytes["down"]["message"] == sent

    run(scene)

    whole = ByteCount(1)
    broadcast(2).count_simulated([(0,)], {}, whole)
    assert second.total().bytes == whole.total().bytes


def test_sends_whole_models_to_a_device_that_takes_no_updates() -> None:
    async def scene(stream: Stream, peer: Peer) -> None:
        for plan_id in (1, 2):
            send(stream, with_updates(plan_id, 10))

            assert responses(await peer.take(1))[0].round.model_float64

    run(scene)


def test_sends_small_messages_between_chunks() -> None:
    async def scene(stream: Stream, peer: Peer) -> None:
        stream.send_round(broadcast(1), lambda sent: sent.add_to(counted))
        await peer.take(1)
        stream.outbox.send(pb.TrainResponse(rejection=pb.Rejection(round=5)).SerializeToString())
        chunk, rejection, *rest = responses(await peer.take(MESSAGES))

        assert rejection.rejection.round == 5
        assert [one.chunk.plan_id for one in (chunk, *rest)] == [1] * (MESSAGES - 1)

    run(scene)


def test_sends_the_newest_list_of_checkpoints_before_the_next_round() -> None:
    async def scene(stream: Stream, peer: Peer) -> None:
        stream.send_round(broadcast(1, 10), lambda sent: sent.add_to(counted))
        await asyncio.sleep(0)  # lets the stream begin to write
        for round in (3, 6):
            stream.outbox.send_checkpoints(encode_checkpoints([round]))
        stream.send_round(broadcast(2, 10), lambda sent: sent.add_to(counted))
        first, checkpoints, second = responses(await peer.take(3))

        assert (first.round.plan_id, second.round.plan_id) == (1, 2)
        assert checkpoints.checkpoints.rounds == [6]

    run(scene)


def test_sends_a_model_change_only_after_a_complete_round() -> None:
    small = 100

    async def scene(stream: Stream, peer: Peer) -> None:
        stream.send_round(broadcast(1), lambda sent: sent.add_to(counted))
        await peer.take(1)
        send(stream, broadcast(2, small, base=plan(1, small)))
        _, second = responses(await peer.take(2))
        send(stream, broadcast(3, small, base=plan(2, small)))
        (third,) = responses(await peer.take(1))

        assert second.round.WhichOneof("model") == "model_float64"
        assert third.round.model_change.base_plan_id == 2

    run(scene)


def test_finishes_without_the_rest_of_a_round() -> None:
    async def scene(stream: Stream, peer: Peer) -> None:
        stream.send_round(broadcast(1), lambda sent: sent.add_to(counted))
        await peer.take(1)
        end = asyncio.ensure_future(stream.flush_and_end(b"the end"))
        _, last = await peer.take(2)
        await end

        assert last == b"the end"
        assert peer.taken == []

    run(scene)
