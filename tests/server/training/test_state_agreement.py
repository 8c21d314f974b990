"""The estimator states of server and devices agree, although replies and processes are lost."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import pytest
from support.long_cases import long_except
from support.samples import close_with, fresh_rng, initial_state, name_of, small, with_estimator

from comlad.algorithms.compression import Payload
from comlad.algorithms.estimators import StateVectors
from comlad.rounds.device import DeviceGroup, device_messages
from comlad.rounds.device_settings import draw_participants
from comlad.rounds.plan import RoundPlan, ServerState
from comlad.rounds.states import DeviceStates, StateHistory
from comlad.v1.training_pb2 import FetchEstimatorStateResponse
from comlad.wire.arrays import decode_estimator_state, encode_estimator_state
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.records.round_record import read_participation
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.round import plan_round
from comlad_server.training.snapshot import Snapshot

pytestmark = pytest.mark.central

ROUNDS = 10
DEVICES = 5
DEVICE = 3

# Estimator, compressor, and the name of the state vector that server and devices both keep.
ESTIMATORS = [
    ({"kind": "ef21"}, "top-k", "estimate"),
    ({"kind": "ef21-sgdm"}, "top-k", "estimate"),
    ({"kind": "byz-dm21"}, "top-k", "estimate"),
    ({"kind": "byz-vr-dm21", "start": "warm"}, "top-k", "estimate"),
    ({"kind": "byz-dasha-page"}, "random-sparsification", "estimate"),
    ({"kind": "diana"}, "random-sparsification", "shift"),
]


def prepared_with(estimator: dict[str, Any], compressor: str, **changes: Any) -> PreparedRun:
    return small(
        f"rounds={ROUNDS}",
        estimator=estimator,
        compressor={"kind": compressor, "keep": 2},
        coding={"kind": "cyclic", "tasks": "fixed"},
        step={"learning_rate": 1e-5},
        **({"attack": None, "devices": {"count": DEVICES, "too_few": "skip"}} | changes),
    )


@dataclass
class Process:
    """A process with one device, which fetches its estimator state from the server if it is lost.

    Args:
        prepared: The experiment.
        device: The id of the device.
        history: Its earlier states.
        fetches: The number of times that it fetched its state.
    """

    prepared: PreparedRun
    device: int
    history: StateHistory = field(default_factory=StateHistory)
    fetches: int = 0

    @cached_property
    def group(self) -> DeviceGroup:
        return self.prepared.device_group().select_slots([self.device])

    def states_before(
        self, plan: RoundPlan, server_states: Mapping[int, StateVectors]
    ) -> DeviceStates:
        assignment = plan.assignment_for([self.device])
        layout = self.prepared.method.state
        states, lost = self.history.states_before(assignment, [self.device], layout)
        if not lost:
            return states
        assert assignment.last_accepted is not None
        self.fetches += 1
        messages = encode_estimator_state(server_states.get(self.device, {}))
        chunks = [FetchEstimatorStateResponse.FromString(message).chunk for message, _ in messages]
        server_state = decode_estimator_state(b"".join(chunks), self.prepared.method.width)
        state = layout.estimator.recover(server_state, assignment.model)
        self.history.recover(self.device, assignment.last_accepted[0], state)
        states, lost = self.history.states_before(assignment, [self.device], layout)
        assert not lost
        return states

    def reply(self, plan: RoundPlan, server_states: Mapping[int, StateVectors]) -> Payload | None:
        states = self.states_before(plan, server_states)
        assignment = plan.assignment_for([self.device])
        (payload,), after = device_messages(self.group, assignment, states)
        own = assignment, [self.device], self.prepared.method.state
        self.history.add(*own, states, after, payloads=[payload])
        return payload


class Cluster:
    """A server and device processes, without a network."""

    def __init__(self, prepared: PreparedRun, state: ServerState | None = None) -> None:
        self.prepared = prepared
        self.rng = fresh_rng(0)
        self.state = initial_state(prepared) if state is None else state
        self.processes = [Process(prepared, device) for device in range(DEVICES)]
        self.rounds_jsonl: list[str] = []

    def round(self, lose: float = 0.0, restart: float = 0.0, reject: float = 0.0) -> None:
        """Run a round.

        Args:
            lose: The probability that a device's broadcast or reply is lost.
            restart: The probability that its process restarts before the round.
            reject: The probability that its reply is rejected.
        """
        experiment = self.prepared.experiment
        round = self.state.round
        participants = draw_participants(experiment.devices, experiment.seed, round)
        plan = plan_round(self.prepared.method, self.state, participants=participants)
        participants = participants or tuple(range(DEVICES))
        accepted: dict[int, Payload] = {}
        rejected: dict[int, str] = {}
        recovered = []
        for device in participants:
            if self.rng.random() < restart:
                self.restart(device)
            process = self.processes[device]
            draw = self.rng.random()
            if draw < lose / 2:
                continue  # the broadcast was lost
            fetches = process.fetches
            payload = process.reply(plan, self.state.estimator_states)
            if process.fetches > fetches:
                recovered.append(device)
            if self.rng.random() < reject:
                rejected[device] = "malformed"
            elif draw >= lose and payload is not None:
                accepted[device] = payload
        missing = [d for d in participants if d not in accepted and d not in rejected]
        line = {"round": plan.round, "missing": missing, "rejected": rejected}
        if plan.participants is not None:
            line["participants"] = plan.participants
        self.rounds_jsonl.append(json.dumps({**line, "recovered": recovered}))
        self.state, _ = close_with(self.prepared, plan, self.state, accepted, len(rejected))

    def restart(self, device: int) -> None:
        fetches = self.processes[device].fetches
        self.processes[device] = Process(self.prepared, device, fetches=fetches)

    def agrees(self, name: str) -> bool:
        """Return True if the state vector is equal at the server and at every device."""
        plan = plan_round(self.prepared.method, self.state)
        server_states = self.state.estimator_states
        return all(
            self.processes[device]
            .states_before(plan, server_states)[device]
            .estimator[name]
            .tobytes()
            == server_states[device][name].tobytes()
            for device in self.state.last_accepted
        )


def id_of(case: Any) -> str:
    return name_of(case) if isinstance(case, dict) else ""


@pytest.mark.parametrize("per_round", [pytest.param(DEVICES, marks=pytest.mark.long), 3])
@pytest.mark.parametrize(("estimator", "compressor", "name"), ESTIMATORS, ids=id_of)
def test_states_agree_after_every_round(
    estimator: dict[str, Any], compressor: str, name: str, per_round: int
) -> None:
    devices = {"count": DEVICES, "too_few": "skip", "per_round": per_round}
    cluster = Cluster(prepared_with(estimator, compressor, devices=devices))

    for _ in range(ROUNDS):
        cluster.round(lose=0.2, restart=0.3, reject=0.1)
        assert cluster.agrees(name)

    assert sum(process.fetches for process in cluster.processes) > 0


@pytest.mark.long
@pytest.mark.parametrize("per_round", [DEVICES, 3])
@pytest.mark.parametrize(("estimator", "compressor", "name"), ESTIMATORS, ids=id_of)
def test_an_in_process_run_repeats_a_recorded_one(
    estimator: dict[str, Any], compressor: str, name: str, per_round: int
) -> None:
    devices = {"count": DEVICES, "too_few": "skip", "per_round": per_round}
    cluster = Cluster(prepared_with(estimator, compressor, devices=devices))
    for _ in range(ROUNDS):
        cluster.round(lose=0.2, restart=0.3, reject=0.1)

    participation = read_participation(cluster.rounds_jsonl, DEVICES, ROUNDS)
    simulation = Simulation(cluster.prepared, participation=participation)
    for _ in range(ROUNDS):
        simulation.run_round()

    assert simulation.session.state.model.tobytes() == cluster.state.model.tobytes()
    assert simulation.session.state.last_accepted == cluster.state.last_accepted


def test_an_in_process_run_continues_from_a_networked_checkpoint() -> None:
    # Both engines call `Estimator.recover`, and this estimator also has vectors that get lost.
    prepared = prepared_with({"kind": "byz-vr-dm21"}, "top-k")
    cluster = Cluster(prepared)
    cluster.round()
    cluster.round(lose=0.5)
    snapshot = Simulation(prepared).snapshot()
    snapshot = Snapshot.from_states(cluster.state, {}, {}, snapshot.values, {})

    simulation = Simulation(prepared, snapshot=snapshot)
    restarted = Cluster(prepared, snapshot.server_state(prepared.method))
    for _ in range(2):
        simulation.run_round()
        restarted.round()

    assert simulation.session.state.model.tobytes() == restarted.state.model.tobytes()
    assert [process.fetches for process in restarted.processes] == [1] * DEVICES


@pytest.mark.parametrize("kind", ["ef21-sgdm", "byz-dasha-page"])
def test_a_process_detects_that_another_one_replied_for_its_device(kind: str) -> None:
    compressor = "random-sparsification" if kind == "byz-dasha-page" else "top-k"
    cluster = Cluster(prepared_with({"kind": kind}, compressor))
    cluster.round()
    first = cluster.processes[DEVICE]
    second = Process(cluster.prepared, DEVICE)
    first.reply(plan_round(cluster.prepared.method, cluster.state), cluster.state.estimator_states)
    cluster.processes[DEVICE] = second
    cluster.round()

    cluster.processes[DEVICE] = first

    assert cluster.agrees("estimate")
    assert (first.fetches, second.fetches) == (1, 1)


def test_a_skipped_round_accepts_no_reply() -> None:
    cluster = Cluster(prepared_with({"kind": "byz-dm21"}, "top-k"))
    cluster.round()
    before = cluster.state

    cluster.round(lose=1.0)

    assert cluster.state.round == 2
    assert cluster.state.estimator_states == before.estimator_states
    assert cluster.state.last_accepted == before.last_accepted


@pytest.mark.parametrize(
    "kind",
    long_except(["plain", "momentum", "ef14", "byz-dm21", "diana", "rosdhb"], "ef14", "byz-dm21"),
)
def test_an_in_process_run_repeats_a_recorded_one_with_a_local_optimizer(kind: str) -> None:
    optimizer = {"kind": "sgd", "learning_rate": 1e-4, "momentum": 0.5}
    prepared = small(
        f"rounds={ROUNDS}",
        devices={"count": DEVICES, "too_few": "skip"},
        local={"steps": 2, "optimizer": optimizer},
        attack=None,
        step={"learning_rate": 0.1},
        **with_estimator(kind),
    )
    cluster = Cluster(prepared)
    for _ in range(ROUNDS):
        cluster.round(lose=0.2, restart=0.3, reject=0.1)

    participation = read_participation(cluster.rounds_jsonl, DEVICES, ROUNDS)
    simulation = Simulation(prepared, participation=participation)
    for _ in range(ROUNDS):
        simulation.run_round()

    assert simulation.session.state.model.tobytes() == cluster.state.model.tobytes()
    assert simulation.session.state.last_accepted == cluster.state.last_accepted
    assert sum(process.fetches for process in cluster.processes) > 0
