"""A device process that has lost its estimator state recovers the server's copy."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any

import grpc
import grpc.aio
import numpy as np
import pytest
from support.clients import new_client
from support.reply_samples import messages_to, reply_to
from support.samples import initial_state, small

from comlad.algorithms.attacks import Attack
from comlad.algorithms.attacks._faults import Replay
from comlad.algorithms.estimators import StateVectors, fingerprint
from comlad.errors import ErrorCode, MessageError
from comlad.rounds.attacker import device_group
from comlad.rounds.device import DeviceGroup, device_messages
from comlad.rounds.plan import Assignment, LastAccepted, RoundPlan, ServerState
from comlad.rounds.states import DeviceState
from comlad.v1 import training_pb2 as pb
from comlad.wire.arrays import encode_dataset, encode_estimator_state
from comlad.wire.control import encode_finished
from comlad_device.client.stream import Trainer
from comlad_device.connection.reconnect import ServerRefusedError
from comlad_server.network.connections.welcome import encode_welcome
from comlad_server.training.broadcast import Broadcast
from comlad_server.training.round import plan_round

PATIENCE_S = 60.0
PREPARED = small(
    "devices.byzantine=0",
    estimator={"kind": "ef21-sgdm"},
    compressor={"kind": "top-k", "keep": 2},
    attack=None,
)
COPY: StateVectors = {"estimate": np.arange(6.0)}
CHECKSUM = fingerprint(COPY, PREPARED.experiment.estimator.replicated) or 0
# Before round 1: the replies of devices 0 and 3 to round 0 were accepted.
ACCEPTED = {0: LastAccepted(1, CHECKSUM), 3: LastAccepted(1, CHECKSUM)}
STATE = ServerState(1, np.linspace(-1, 1, 6), last_accepted=ACCEPTED)


class FakeServer:
    """A server for one device process, with given rounds.

    Args:
        copy: Its copy of every device's estimator state, or the status for requests of it.
        states: The server's state before each round.
    """

    def __init__(self, copy: StateVectors | grpc.StatusCode, *states: ServerState) -> None:
        self.plans = [plan_round(PREPARED.method, state) for state in states]
        self.copy = copy
        self.requests: list[tuple[int, int]] = []
        self.replies: list[bytes] = []
        self._data = encode_dataset(PREPARED.data.train)

    async def train(self, _: AsyncIterator[bytes], context: Any) -> None:
        join = pb.TrainRequest.FromString(await context.read()).join
        devices = tuple(join.device_ids)
        await context.write(encode_welcome(PREPARED, devices, self._data.digest()))
        await context.read()  # Ready
        for plan in self.plans:
            broadcast = Broadcast(plan, PREPARED.experiment.downlink)
            for message, _last in messages_to(broadcast, devices):
                await context.write(message)
            if isinstance(self.copy, dict):
                self.replies.append(await context.read())
        await context.write(encode_finished(2))

    async def fetch_dataset(self, _: bytes, context: Any) -> AsyncIterator[bytes]:
        for chunk, _payload in self._data.chunks():
            yield chunk

    async def fetch_estimator_state(self, data: bytes, context: Any) -> AsyncIterator[bytes]:
        request = pb.FetchEstimatorStateRequest.FromString(data)
        self.requests.append((request.device_id, request.plan_id))
        if isinstance(self.copy, grpc.StatusCode):
            await context.abort(self.copy, "the reason")
        else:
            for chunk, _payload in encode_estimator_state(self.copy):
                yield chunk

    async def serve(self, devices: tuple[int, ...], attack: Attack | None) -> int:
        server = grpc.aio.server()
        stream = grpc.unary_stream_rpc_method_handler
        methods: dict[str, grpc.RpcMethodHandler[Any, Any]] = {
            "Train": grpc.stream_stream_rpc_method_handler(self.train),
            "FetchDataset": stream(self.fetch_dataset),
            "FetchEstimatorState": stream(self.fetch_estimator_state),
        }
        name = "comlad.v1.TrainingService"
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(name, methods),))
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        try:
            client = new_client(f"127.0.0.1:{port}", devices, attack)
            return await asyncio.wait_for(client.run(), PATIENCE_S)
        finally:
            await server.stop(grace=None)

    def host(self, *devices: int, attack: Attack | None = None) -> int:
        """Run the process of these devices; returns its number of rounds."""
        return asyncio.run(self.serve(devices, attack))


def group_of(*devices: int, attack: Attack | None = None) -> DeviceGroup:
    keys = PREPARED.device_group().keys
    return device_group(PREPARED.method, {device: keys[device] for device in devices}, attack)


def recovered(plan: RoundPlan | Assignment) -> StateVectors:
    """The estimator state of a device that uses the server's copy."""
    return PREPARED.experiment.estimator.recover(COPY, plan.model)


@pytest.mark.parametrize("devices", [(0,), (3, 1), (1, 3, 0)])
def test_recovers_the_states_of_accepted_replies(devices: tuple[int, ...]) -> None:
    server = FakeServer(COPY, STATE)

    server.host(*devices)

    assignment = server.plans[0].assignment_for(devices)
    accepted = [device for device in devices if device in STATE.last_accepted]
    states = {device: DeviceState(recovered(assignment), {}) for device in accepted}
    payloads, _ = device_messages(group_of(*devices), assignment, states)
    assert server.requests == [(device, assignment.plan_id) for device in accepted]
    assert server.replies == [reply_to(assignment, payloads)]


def test_requests_nothing_before_a_reply_was_accepted() -> None:
    server = FakeServer(COPY, initial_state(PREPARED))

    server.host(0, 3)

    assignment = server.plans[0].assignment_for([0, 3])
    payloads, _ = device_messages(group_of(0, 3), assignment, {})
    assert server.requests == []
    assert server.replies == [reply_to(assignment, payloads)]


def test_keeps_the_attack_state() -> None:
    attack = Replay(delay=1)
    later = replace(STATE, round=2, last_accepted={0: LastAccepted(2, CHECKSUM)})
    server = FakeServer(COPY, initial_state(PREPARED), later)

    server.host(0, attack=attack)

    byzantine = group_of(0, attack=attack)
    first, second = (plan.assignment_for([0]) for plan in server.plans)
    _, states = device_messages(byzantine, first, {})
    states = {0: states[0]._replace(estimator=recovered(second))}
    payloads, _ = device_messages(byzantine, second, states)
    assert states[0].attack
    assert server.requests == [(0, second.plan_id)]
    assert server.replies[1] == reply_to(second, payloads)


def test_does_not_reply_if_the_round_is_closed() -> None:
    server = FakeServer(grpc.StatusCode.FAILED_PRECONDITION, STATE)

    rounds = server.host(0)

    assert rounds == 2
    assert server.requests == [(0, server.plans[0].plan_id)]


@pytest.mark.parametrize(
    ("copy", "code"),
    [
        ({}, "missing"),
        ({"estimate": np.ones(5)}, "wrong-size"),
        ({"estimate": np.full(6, np.nan)}, "not-finite"),
        ({"estimate": np.ones(60)}, "wrong-size"),
    ],
    ids=["nothing", "too short", "not finite", "too long"],
)
def test_refuses_an_invalid_copy(copy: StateVectors, code: ErrorCode) -> None:
    with pytest.raises(ServerRefusedError) as caught:
        FakeServer(copy, STATE).host(0)

    assert isinstance(cause := caught.value.__cause__, MessageError)
    assert cause.code == code


@pytest.mark.parametrize(
    "status", [grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.RESOURCE_EXHAUSTED]
)
def test_exits_if_the_server_refuses_the_request(status: grpc.StatusCode) -> None:
    server = FakeServer(status, STATE)

    with pytest.raises(ServerRefusedError, match=f"^{status.name}: the reason$"):
        server.host(0)

    assert len(server.requests) == 1
    assert server.replies == []


def test_requests_once_for_an_accepted_reply() -> None:
    server = FakeServer(COPY, STATE, replace(STATE, round=2), replace(STATE, round=5))

    server.host(0)

    assert server.requests == [(0, server.plans[0].plan_id)]
    states = {0: DeviceState(recovered(server.plans[0]), {})}
    for plan, reply in zip(server.plans, server.replies, strict=True):
        assignment = plan.assignment_for([0])
        payloads, _ = device_messages(group_of(0), assignment, states)
        assert reply == reply_to(assignment, payloads)


def test_requests_again_after_a_reply_of_another_process() -> None:
    other = replace(STATE, round=2, last_accepted={0: LastAccepted(2, CHECKSUM ^ 1)})
    server = FakeServer(COPY, STATE, other)

    server.host(0)

    assert server.requests == [(0, plan.plan_id) for plan in server.plans]


def test_keeps_its_state_before_sending() -> None:
    client = new_client("nowhere:0", (0,))
    group = group_of(0)
    assignment = plan_round(PREPARED.method, initial_state(PREPARED)).assignment_for([0])

    Trainer(client._attempt)._compute(group, assignment, {})  # none of its messages is sent

    _, expected = device_messages(group, assignment, {})
    checksum = fingerprint(expected[0].estimator, group.method.estimator.replicated) or 0
    accepted = replace(assignment, round=1, last_accepted=(LastAccepted(1, checksum),))
    history = client.process.states.history
    states, lost = history.states_before(accepted, group.devices, group.method.state)
    assert not lost
    estimate = expected[0].estimator["estimate"]
    assert states[0].estimator["estimate"].tobytes() == estimate.tobytes()
