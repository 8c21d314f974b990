"""The compressed downlink, from the server's state to a device's copy of the model."""

from typing import Any

import numpy as np
import pytest
from support.reply_samples import round_to, welcome_to
from support.samples import initial_state, small
from support.simulated_rounds import simulate

from comlad.errors import ConfigError
from comlad.rounds.plan import Assignment, ServerState
from comlad.v1 import training_pb2 as pb
from comlad.wire.control import parse_response
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_device.connection.round_decoder import ModelCopy, RoundDecoder
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.broadcast import Broadcast
from comlad_server.training.round import plan_round

Q = 512
DENSE, ROUND_ROBIN, TOP_K = (
    {"kind": "identity"},
    *({"kind": k, "keep": 8} for k in ("round-robin", "top-k")),
)


def run(compressor: Any, *assignments: str) -> PreparedRun:
    return small(
        "downlink.bits=2",
        *assignments,
        devices={"count": 5},
        attack=None,
        problem={"kind": "quadratic", "dimension": Q},
        compressor=compressor,
        estimator={"kind": "ef14"},
        aggregator={"kind": "mean"},
        step={"learning_rate": 0.1},
    )


def states(prepared: PreparedRun) -> list[ServerState]:
    return [initial_state(prepared), *(state for state, _ in simulate(prepared))]


class Device:
    def __init__(self, prepared: PreparedRun) -> None:
        self._prepared = prepared
        welcome = welcome_to(prepared, (0,))
        self.copy = ModelCopy(welcome, prepared.objective)
        self.decoder = RoundDecoder(welcome, copy=self.copy)

    def message(self, state: ServerState) -> bytes:
        plan = plan_round(self._prepared.method, state)
        downlink = self._prepared.experiment.downlink
        return round_to(Broadcast(plan, downlink), (0,), self.copy.id)

    def receive(self, state: ServerState) -> pb.Round:
        """Assert that the device gets the server's w; returns the message."""
        assignment = self.decoder.decode(data := self.message(state))
        assert isinstance(assignment, Assignment)
        assert (
            assignment.model.tobytes() == plan_round(self._prepared.method, state).model.tobytes()
        )
        assignment.model.flags.writeable = False  # an estimator may keep it
        return parse_response(data).round


@pytest.mark.parametrize(
    ("compressor", "setting", "counts", "has_indices"),
    [
        (DENSE, "downlink.bits=1", [Q], False),
        (DENSE, "downlink.keep=9", [9], True),
        (ROUND_ROBIN, "downlink.bits=16", [8], False),
        (TOP_K, "downlink.bits=32", range(8, 41), True),
        (TOP_K, "compressor.keep=0.5", [Q], False),
        (ROUND_ROBIN, "step.momentum=0.9", [16, 24], True),
    ],
)
def test_sends_the_updates_of_the_rounds_that_a_device_lacks(
    compressor: Any, setting: str, counts: list[int], has_indices: bool
) -> None:
    prepared = run(compressor, setting)
    device = Device(prepared)
    after = states(prepared)

    sent = [device.receive(after[t]).model_updates.updates for t in (1, 1, 3)]

    assert [*map(len, sent)] == [1, 0, 2]
    assert all(each.count in counts and bool(each.indices) == has_indices for each in sent[2])


def test_sends_the_model_once_the_updates_are_longer() -> None:
    prepared = run(DENSE, "downlink.bits=16", "rounds=5")
    device = Device(prepared)
    after = states(prepared)

    assert len(Device(prepared).receive(after[3]).model_updates.updates) == 3
    assert device.receive(after[4]).model_float64
    assert len(device.receive(after[5]).model_updates.updates) == 1


def test_sends_a_random_first_model_only_to_a_device_with_another(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    prepared = run(DENSE)
    with_zeros = Device(prepared)
    monkeypatch.setattr(type(prepared.objective), "initial", lambda _, rng: rng.normal(size=Q))

    assert Device(prepared).receive(initial_state(prepared)).ByteSize() < 50
    assert with_zeros.receive(initial_state(prepared)).ByteSize() > 8 * Q


def test_two_bits_lead_to_the_model_of_an_exact_downlink() -> None:
    settings = "rounds=40", "step.learning_rate=0.3"

    coarse, exact = (states(run(DENSE, f"downlink.bits={b}", *settings))[-1] for b in (2, 32))

    assert np.linalg.norm(coarse.model - exact.model) < 1e-3 * np.linalg.norm(exact.model)


def test_the_devices_model_stays_finite() -> None:
    prepared = run(DENSE, "step.learning_rate=1e100")

    assert Device(prepared).receive(states(prepared)[-1]).model_updates.updates


@pytest.mark.parametrize("compressor", [ROUND_ROBIN, TOP_K])
def test_a_resumed_run_has_the_same_model_and_bytes(compressor: Any) -> None:
    first = Simulation(prepared := run(compressor))
    first.record(first.run_round())
    resumed = Simulation(prepared, snapshot=(snapshot := first.snapshot()))

    one, other = (each.record(each.run_round()) for each in (first, resumed))

    assert (one.bytes, one.metrics) == (other.bytes, other.metrics)
    assert Device(prepared).receive(snapshot.server_state(prepared.method)).model_updates.updates


@pytest.mark.parametrize(
    ("downlink", "key"),
    [
        ({"bits": 3}, "bits"),
        ({"keep": 3}, "keep"),
        ({"bits": 2, "keep": 7}, "keep"),
        ({"bits": 2, "dtype": "float16"}, "dtype"),
    ],
)
def test_rejects_keys_that_do_not_fit(downlink: dict[str, Any], key: str) -> None:
    with pytest.raises(ConfigError) as caught:
        small(downlink=downlink)

    assert caught.value.key == f"downlink.{key}"
