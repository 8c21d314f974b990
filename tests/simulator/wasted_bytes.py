"""Tactics that inflate an attacker's traffic: it rejoins, pads and refetches.

Each tactic ends with a valid reply, because the medians cover only devices with an accepted update.
"""

import asyncio
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

from google.protobuf.message import Message

from comlad.v1 import training_pb2 as pb
from comlad.wire.pieces import field_head
from simulator.network import Call, Metadata

_SERVICE = "/comlad.v1.TrainingService"
_UNKNOWN_FIELD = 1000
_ROUND_TIMEOUT_S = 2.0


class RoundPiece(NamedTuple):
    """A Round message, or one of its chunks."""

    plan_id: int
    offset: int
    size: int
    is_last: bool


def round_piece(message: bytes) -> RoundPiece | None:
    """Describe a TrainResponse; None if it is not part of a Round."""
    response = pb.TrainResponse.FromString(message)
    if response.HasField("round"):
        return RoundPiece(response.round.plan_id, offset=0, size=len(message), is_last=True)
    if response.HasField("chunk"):
        chunk = response.chunk
        return RoundPiece(chunk.plan_id, chunk.offset, len(chunk.data), chunk.last)
    return None


@dataclass
class _Conversation:
    """The messages of one Train call that an attacker reuses."""

    join: bytes = b""
    ready: bytes = b""
    welcome: pb.Welcome = field(default_factory=pb.Welcome)
    plan_id: int = 0  # of the latest reply
    chunks: list[bytes] = field(default_factory=list)  # of that reply, except for the last one
    diverted: asyncio.Queue[bytes] | None = None  # gets the responses instead of the client


class Waste:
    """The wasteful tactics of one site. Each one gets the last message of a reply."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._conversations = defaultdict[Call, _Conversation](_Conversation)
        self._reconnections = Counter[int]()  # by plan id
        self._denies_model = False  # during the next join

    def filter_request(self, call: Call, message: bytes) -> bytes:
        """Remember a message of the client, and return the message to send."""
        conversation = self._conversations[call]
        request = pb.TrainRequest.FromString(message)
        match request.WhichOneof("event"):
            case "join":
                conversation.join = message
            case "ready":
                conversation.ready = message
                if self._denies_model:
                    self._denies_model = False
                    return _without_model(message)
            case "reply":
                conversation.plan_id = request.reply.plan_id
                conversation.chunks = []
            case "chunk":
                conversation.plan_id = request.chunk.plan_id
                if request.chunk.offset == 0:
                    conversation.chunks = []
                if not request.chunk.last:
                    conversation.chunks.append(message)
        return message

    def filter_response(self, call: Call, message: bytes) -> bytes | None:
        """Remember a message of the server, and return the message for the client, if any."""
        conversation = self._conversations[call]
        response = pb.TrainResponse.FromString(message)
        if response.HasField("welcome"):
            conversation.welcome = response.welcome
            if self._denies_model:
                response.welcome.ClearField("resume")
                message = response.SerializeToString()

        if conversation.diverted is None:
            return message
        conversation.diverted.put_nowait(message)
        return None

    async def reconnect(self, call: Call, message: bytes) -> None:
        """Break the connection several times per round. The client then repeats its reply."""
        plan_id = self._conversations[call].plan_id
        if self._reconnections[plan_id] >= self._rng.choice([1, 5, 5, 9]):
            await call.send(message)
            return
        self._reconnections[plan_id] += 1
        call.connection.cut()

    async def refetch_model(self, call: Call, message: bytes) -> None:
        """Reconnect, and claim to have no model."""
        await self.reconnect(call, message)
        self._denies_model = call.connection.is_broken

    async def reopen_stream(self, call: Call, message: bytes) -> None:
        """Join several times on the same connection, and download the whole model each time."""
        conversation = self._conversations[call]
        for _ in range(self._rng.choice([1, 3, 6])):
            if await _join_again(call, conversation) != conversation.plan_id:
                call.connection.cut()  # the client has missed messages
                return
        for each in [*conversation.chunks, message]:
            await call.send(each)

    async def pad_calls(self, call: Call, message: bytes) -> None:
        """Make needless calls with large metadata, sometimes more than the server allows."""
        metadata = (("padding", "x" * self._rng.choice([100, 4000])),)
        request = self._rng.choice([pb.ReportRetransmissionsRequest(), pb.ReportFailureRequest()])
        for _ in range(self._rng.choice([1, 5, 40])):
            _start_call(call, request, metadata)
        await call.send(message)

    async def pad_reply(self, call: Call, message: bytes) -> None:
        """Append an unknown field that is small enough for the limit on a reply's size."""
        size = self._rng.choice([8, 24])
        await call.send(message + field_head(_UNKNOWN_FIELD, size) + bytes(size))

    async def refetch_dataset(self, call: Call, message: bytes) -> None:
        welcome = self._conversations[call].welcome
        request = pb.FetchDatasetRequest(sha256=welcome.dataset_sha256, token=welcome.token)
        for _ in range(self._rng.choice([1, 4])):
            await _start_call(call, request).code()
        await call.send(message)

    async def refetch_state(self, call: Call, message: bytes) -> None:
        conversation = self._conversations[call]
        request = pb.FetchEstimatorStateRequest(
            device_id=call.connection.devices[0],
            plan_id=conversation.plan_id,
            token=conversation.welcome.token,
        )
        for _ in range(self._rng.choice([1, 3])):
            await _start_call(call, request).code()
        await call.send(message)


WASTEFUL_TACTICS = {
    "reconnect and reply": Waste.reconnect,
    "reopen the stream": Waste.reopen_stream,
    "padded calls": Waste.pad_calls,
    "padded reply": Waste.pad_reply,
    "refetch the dataset": Waste.refetch_dataset,
    "refetch the state": Waste.refetch_state,
    "refetch the model": Waste.refetch_model,
}


async def _join_again(call: Call, conversation: _Conversation) -> int | None:
    """Replace a call's stream; return the plan id of the Round that arrives on it, if any."""
    responses = asyncio.Queue[bytes]()
    conversation.diverted = responses
    call.start()
    try:
        async with asyncio.timeout(_ROUND_TIMEOUT_S):
            await call.send(conversation.join)
            await call.send(_without_model(conversation.ready))
            piece = None
            while piece is None or not piece.is_last:
                piece = round_piece(await responses.get())
    except TimeoutError:
        return None
    conversation.diverted = None
    return piece.plan_id


def _without_model(ready: bytes) -> bytes:
    request = pb.TrainRequest.FromString(ready)
    request.ready.ClearField("resume")
    if request.ready.HasField("model_id"):
        request.ready.model_id = 0
    return request.SerializeToString()


def _start_call(train: Call, request: Message, metadata: Metadata = ()) -> Call:
    """Call the method of a request on the connection of a Train stream."""
    method = request.DESCRIPTOR.name.removesuffix("Request")
    return train.connection.call(f"{_SERVICE}/{method}", request.SerializeToString(), metadata)
