"""Random and mutated messages are accepted or rejected, without exceptions.

See tests/support/tools/fuzz.py.
"""

import hashlib
import random
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from google.protobuf.message import DecodeError
from support.samples import open_inbox, small
from support.tools.fuzz import STREAMS, Fuzz, Server, setups
from support.wire_trees import broken, parse, write

from comlad.errors import MessageError
from comlad.v1 import training_pb2 as pb
from comlad.wire.arrays import decode_dataset, decode_estimator_state, encode_arrays, encode_dataset
from comlad.wire.control import (
    ReadyClaims,
    encode_join,
    encode_ready,
    encode_report,
    parse_join,
    parse_ready,
    parse_report,
)
from comlad.wire.pieces import parse_request
from comlad.wire.welcome import decode_welcome
from comlad_server.network.connections.welcome import encode_welcome

pytestmark = pytest.mark.central

PREPARED = small()


@pytest.fixture(scope="module")
def servers() -> dict[str, Server]:
    return {name: Server(prepared) for name, prepared in setups().items()}


@pytest.mark.long
def test_survives_mutated_messages() -> None:
    fuzz = Fuzz(1)

    fuzz.run(5000)

    for outcomes in fuzz.outcomes.values():
        assert outcomes.accepted > 100  # some mutations have no effect
        assert outcomes.rejected > 500
        assert len(outcomes.reasons) > 20


@pytest.mark.long
def test_accepts_the_messages_that_are_mutated(servers: dict[str, Server]) -> None:
    rng = random.Random(0)

    for server in servers.values():
        for messages in server.honest[:2]:
            assert [write(parse(data, server.event.DESCRIPTOR)) for data in messages] == messages
        outcomes = {server.take(messages, rng) for messages in server.honest[:2] for _ in range(8)}
        assert "accepted" in outcomes


def test_survives_random_bytes() -> None:
    rng = random.Random(0)
    inbox, _, counted = open_inbox(PREPARED)
    messages = [rng.randbytes(rng.randrange(200)) for _ in range(100)]

    for data in messages:
        inbox.receive(rng.choice(STREAMS), data)

    assert not inbox.replies.cohort.accepted
    assert counted.total().bytes["up"]["message"] == sum(map(len, messages))


@pytest.mark.long
def test_survives_random_values_of_the_right_length(servers: dict[str, Server]) -> None:
    rng = random.Random(0)
    for server in [*servers.values()] * 10:
        request = pb.TrainRequest.FromString(server.honest[0][0])
        part = request.reply.parts[0]
        part.values = rng.randbytes(len(part.values))

        assert server.take([request.SerializeToString()], rng)


def join(data: bytes) -> None:
    assert set(parse_join(parse_request(data, 1000), 5)) <= set(range(5))


def welcome(data: bytes) -> None:
    decode_welcome(pb.TrainResponse.FromString(data).welcome)


def dataset(data: bytes) -> None:
    decode_dataset(data, hashlib.sha256(data).digest())


def estimator_state(data: bytes) -> None:
    for vector in decode_estimator_state(data, 6).values():
        assert vector.shape == (6,)
        assert np.isfinite(vector).all()


DATASET = encode_dataset(PREPARED.data.train)
# A table, integers with an offset, and labels that mostly repeat those integers.
PACKED = {
    "features": np.tile([[0.5, 1.5], [2.5, 3.5]], (100, 1)),
    "ids": np.arange(-50, 250),
    "labels": np.append(np.arange(-49, 200), [-100] * 51),
}
DECODERS: dict[str, tuple[bytes, Callable[[bytes], Any]]] = {
    "join": (encode_join([4, 1]), join),
    "ready": (
        encode_ready(ReadyClaims((7, 300))),
        lambda data: parse_ready(data, 2, needs_samples=True),
    ),
    "report": (
        encode_report(5, [{"loss": 0.1, "accuracy": 1.0}, {"loss": 2.0}]),
        lambda data: parse_report(data, (4, 1)),
    ),
    "welcome": (encode_welcome(PREPARED, [4, 1], DATASET.digest()), welcome),
    "dataset": (b"".join(DATASET.pieces), dataset),
    "packed_dataset": (b"".join(encode_dataset(PACKED).pieces), dataset),
    "estimator_state": (
        b"".join(encode_arrays({"estimate": np.arange(6.0)}).pieces),
        estimator_state,
    ),
}


@pytest.mark.parametrize(("good", "decode"), DECODERS.values(), ids=DECODERS)
def test_rejects_damaged_messages_of_other_types(
    good: bytes, decode: Callable[[bytes], Any]
) -> None:
    rng = random.Random(0)
    rejected = 0

    for _ in range(120):
        data = good
        for _ in range(rng.randint(1, 4)):
            data = broken(data, good, rng)
        try:
            decode(data)
        except MessageError, DecodeError:
            rejected += 1

    assert rejected > 12
