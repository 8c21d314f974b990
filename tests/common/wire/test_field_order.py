"""No message repeats a field that may occur once: many protobuf decoders do not merge these."""

from typing import Any

import numpy as np
import pytest
from google.protobuf.descriptor import Descriptor
from support.reply_samples import chunked_reply_to, messages_to, round_to, shared_run
from support.samples import GOOD, dense_payload, first_plan, small
from support.wire_trees import Nodes, parse

from comlad.rounds.stages.downlink import Downlink
from comlad.v1 import training_pb2 as pb
from comlad_server.training.broadcast import Broadcast

LARGE = 2**13 + 1  # float64 values that need a second chunk


def assert_no_field_twice(nodes: Nodes, kind: Descriptor | None) -> None:
    assert kind is not None
    numbers = [number for number, _, _ in nodes]
    for number in set(numbers):
        field = kind.fields_by_number[number]
        assert field.is_repeated or numbers.count(number) == 1, field.full_name
    for number, _, content in nodes:
        if isinstance(content, tuple):
            assert_no_field_twice(content, kind.fields_by_number[number].message_type)


def assert_one_event(messages: list[bytes], event: Any, chunks: bool) -> None:
    """The messages are one event, or the chunks of one."""
    assert (len(messages) > 1) == chunks
    if chunks:
        for message in messages:
            assert len(parse(message, event.DESCRIPTOR)) == 1
        messages = [b"".join(event.FromString(message).chunk.data for message in messages)]
    nodes = parse(messages[0], event.DESCRIPTOR)
    assert len(nodes) == 1
    assert_no_field_twice(nodes, event.DESCRIPTOR)


@pytest.mark.parametrize(
    ("dimension", "settings"),
    [
        (6, ["compressor.index=common", "estimator={kind='momentum'}"]),
        (LARGE, ["compressor.index=seeded", "downlink.permutation=own"]),
    ],
)
def test_in_a_round(dimension: int, settings: list[str]) -> None:
    prepared = small(*settings, problem={"kind": "quadratic", "dimension": dimension})
    broadcast = Broadcast(first_plan(prepared), prepared.experiment.downlink)

    messages = [message for message, _ in messages_to(broadcast, (4, 1))]

    assert_one_event(messages, pb.TrainResponse, chunks=dimension == LARGE)


@pytest.mark.parametrize(("dimension", "changed"), [(6, 1), (2 * LARGE, LARGE)])
def test_in_a_change_of_the_model(dimension: int, changed: int) -> None:
    plan = first_plan(small(problem={"kind": "quadratic", "dimension": dimension}))
    model = np.zeros(dimension)
    model[:changed] = 1
    after = type(plan)(1, 7, model, plan.permutation, plan.tasks)

    broadcast = Broadcast(after, Downlink(delta=True), plan)
    messages = [message for message, _ in messages_to(broadcast, (4, 1), plan.plan_id)]

    assert_one_event(messages, pb.TrainResponse, chunks=changed == LARGE)
    response = pb.TrainResponse.FromString(round_to(broadcast, (4, 1), plan.plan_id))
    assert response.round.WhichOneof("model") == "model_change"


@pytest.mark.parametrize("dimension", [6, LARGE])
def test_in_a_reply(dimension: int) -> None:
    dense = dense_payload(np.ones(dimension))

    messages = list(chunked_reply_to(first_plan(shared_run()), [dense, GOOD, None]))

    assert_one_event(messages, pb.TrainRequest, chunks=dimension == LARGE)
