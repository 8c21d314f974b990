"""A model with constant and changing buffers sends only the changing values, in both engines."""

import sys
from collections.abc import Sequence
from copy import copy
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Self

import numpy as np
import pytest
import tomli_w
from support.cluster import run_summary
from support.loopback import loopback_server
from support.parity import compare_engines, run_simulated
from support.samples import uncompressed

from comlad import save_initial
from comlad.algorithms.attacks import View
from comlad.algorithms.compression import Payload
from comlad.algorithms.estimators import Vector
from comlad.problems._interface import Indices
from comlad.problems._regression import SoftmaxObjective, SoftmaxRegression
from comlad.rounds.plan import ServerState
from comlad.v1 import training_pb2 as pb
from comlad.wire.control import ReadyClaims
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_device.client.joined_run import JoinedRun
from comlad_device.connection.round_decoder import RoundDecoder
from comlad_server.records.reader import RunReader
from comlad_server.records.round_record import RoundRecord
from comlad_server.setup.prepared import PreparedRun

DEVICES = 5
# A counter, a statistic, a value that round 0 sets, and then the constants.
B = 20_000
INITIAL = np.concatenate([np.zeros(3), np.full(100, -0.0), np.sin(np.arange(B - 103))])
CONSTANTS = slice(3, None)
# Three float64 values, and at most 16 bits for each of their positions.
MAX_CHANGE_BYTES = 3 * (8 + 2)
# Its projection starts with the wrong values, and cannot hold the server's values exactly.
SCRIPT = """
import comlad, numpy as np
model = {"weights": np.zeros(4), "projection": np.ones(1000, np.float16), "steps": np.array(0)}
with comlad.join(model, buffers=["projection"]) as run:
    for round in run:
        assert np.array_equal(model["projection"], np.sin(np.arange(1000)).astype(np.float16))
        model["weights"] += 1
        model["steps"] += 1
        round.send()
"""


class MixedBuffers(SoftmaxObjective):
    buffers = INITIAL

    def initial_buffers(self) -> Vector:
        return INITIAL

    def with_buffers(self, buffers: Vector) -> Self:
        own = copy(self)
        own.buffers = buffers
        return own

    def trained_buffers(self) -> Vector:
        return self.buffers

    def gradients(self, model: Vector, subsets: Indices) -> Vector:
        self.buffers = self.buffers.copy()
        self.buffers[0] += 1
        self.buffers[1] += subsets[0] + 1
        self.buffers[2] = 0.1
        return super().gradients(model, subsets)


@dataclass(frozen=True)
class ForgedConstants:
    """Sends the honest update, and flips the sign of every buffer value, including the zeros."""

    def __call__(self, view: View) -> Payload:
        return replace(view.compress(view.honest), buffers=(-INITIAL).tobytes())


@pytest.fixture(autouse=True)
def _mixed_buffers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give buffers to the objectives of the server and of the devices."""
    original = SoftmaxRegression.objective

    def objective(problem: SoftmaxRegression, data: Any) -> Any:
        result = original(problem, data)
        result.__class__ = MixedBuffers
        return result

    monkeypatch.setattr(SoftmaxRegression, "objective", objective)


def prepared(*assignments: str) -> PreparedRun:
    problem = {"kind": "softmax-regression", "data": "digits", "weights": "samples"}
    unset = dict.fromkeys(["coding", "estimator", "aggregator", "attack"])
    devices = {"count": DEVICES}
    return uncompressed("rounds=3", *assignments, problem=problem, devices=devices, **unset)


def run(simulation: Simulation, rounds: int) -> tuple[ServerState, list[RoundRecord]]:
    records = [simulation.record(simulation.run_round()) for _ in range(rounds)]
    return simulation.session.state, records


def buffer_bytes(record: RoundRecord, direction: str, *, model_bytes: int = 650 * 8) -> float:
    """The payload per participant beyond the dense model or update."""
    participants = np.count_nonzero(record.device_bytes[direction]["message"])
    return float(record.bytes[direction]["payload"] / participants - model_bytes)


def records_in(directory: Path) -> Sequence[RoundRecord]:
    return list(RunReader(directory).read())


@pytest.mark.parametrize(
    "settings",
    [(), ('aggregator.kind="median"',), ("devices.overlap=true", "local.steps=2")],
    ids=["mean", "median", "overlap"],
)
def test_later_rounds_carry_only_the_changing_values(settings: tuple[str, ...]) -> None:
    state, records = run(Simulation(prepared(*settings)), rounds=3)

    assert state.buffers[CONSTANTS].tobytes() == INITIAL[CONSTANTS].tobytes()
    assert state.buffers[2] == 0.1  # a weighted mean of equal values must not round
    assert buffer_bytes(records[0], "down") == INITIAL.nbytes
    assert 0 < max(buffer_bytes(record, "up") for record in records) <= MAX_CHANGE_BYTES
    assert 0 < max(buffer_bytes(record, "down") for record in records[1:]) <= MAX_CHANGE_BYTES
    # Only round 1 delivers the third value.
    assert buffer_bytes(records[1], "down") - buffer_bytes(records[2], "down") >= 8
    assert [set(record.accounts) for record in records[:2]] == [{"setup", "rounds"}, {"rounds"}]


def test_overlap_does_not_undo_a_change_of_the_previous_round(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    simulation = Simulation(prepared("devices.overlap=true", "local.steps=2"))
    run(simulation, rounds=1)
    monkeypatch.setattr(MixedBuffers, "gradients", SoftmaxObjective.gradients)

    state, _ = run(simulation, rounds=1)  # it starts from the initial buffers, and keeps them

    assert state.buffers[2] == 0.1


def test_a_sampled_device_downloads_the_constants_only_once() -> None:
    _, records = run(Simulation(prepared("devices.per_round=2", "rounds=12")), rounds=12)

    downloads = sum(record.bytes["down"]["payload"] for record in records)
    assert downloads // INITIAL.nbytes == DEVICES  # the 24 models are smaller than the buffers


def test_an_attacker_cannot_make_the_server_resend_constants() -> None:
    honest = prepared("devices.byzantine=[0]", 'attack.kind="sign-flip"', "aggregator.kind=median")
    attacked = replace(honest, experiment=replace(honest.experiment, attack=ForgedConstants()))

    state, records = run(Simulation(attacked), rounds=3)

    assert not records[-1].participation.rejected
    assert state.buffers[CONSTANTS].tobytes() == INITIAL[CONSTANTS].tobytes()
    assert buffer_bytes(records[-1], "down") <= MAX_CHANGE_BYTES


def test_a_resumed_run_sends_the_bytes_of_an_uninterrupted_run() -> None:
    experiment = prepared("devices.per_round=3", "rounds=4")
    first = Simulation(experiment)
    run(first, rounds=2)

    state, records = run(Simulation(experiment, snapshot=first.snapshot()), rounds=2)

    expected_state, expected = run(first, rounds=2)
    assert state.buffers.tobytes() == expected_state.buffers.tobytes()
    assert [record.bytes for record in records] == [record.bytes for record in expected]


def test_both_engines_give_the_same_model_and_bytes(tmp_path: Path) -> None:
    compare_engines(prepared("devices.per_round=3", "downlink.bits=4"), tmp_path, per_process=2)


def test_a_device_without_the_optional_fields_trains_in_the_same_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    claims = JoinedRun.claims
    decode = RoundDecoder._decode_round

    def old_claims(run: JoinedRun, welcome: Any, *arguments: Any) -> ReadyClaims:
        own = claims(run, welcome, *arguments)
        return own._replace(buffers_id=None) if len(welcome.devices) == 1 else own

    def old_decode(decoder: RoundDecoder, message: pb.Round, *arguments: Any) -> Any:
        if len(message.tasks) == 1:
            message.ClearField("buffers_id")
            message.ClearField("buffer_indices")
        return decode(decoder, message, *arguments)

    monkeypatch.setattr(JoinedRun, "claims", old_claims)
    monkeypatch.setattr(RoundDecoder, "_decode_round", old_decode)

    with loopback_server(prepared(), tmp_path) as server, server.devices([0], [1, 2, 3, 4]):
        summary = server.finish()

    simulated = run_simulated(prepared(), tmp_path / "simulated")
    assert summary["model_sha256"] == simulated["model_sha256"]
    last = records_in(tmp_path / "out")[-1]
    for direction in ("up", "down"):
        # Only the old process transfers all buffers.
        assert last.bytes[direction]["payload"] // INITIAL.nbytes == 1


@pytest.mark.long
@pytest.mark.integration
def test_a_script_receives_the_constants_and_does_not_send_their_rounding(tmp_path: Path) -> None:
    projection = np.sin(np.arange(1000))
    model = {"weights": np.zeros(4), "projection": projection, "steps": np.array(0)}
    save_initial(model, tmp_path / "initial.safetensors", buffers=["projection"])
    (tmp_path / "train.py").write_text(SCRIPT)
    tables = {
        "rounds": 3,
        "preset": "fedavg",
        "devices": {"count": 2, "command": [sys.executable, str(tmp_path / "train.py")]},
        "problem": {"kind": "script", "initial": "initial.safetensors", "weights": "equal"},
    }
    (tmp_path / "experiment.toml").write_text(tomli_w.dumps(tables))

    run_summary(tmp_path / "experiment.toml", tmp_path / "out")

    assert np.load(tmp_path / "out/buffers.npy").tolist() == [*projection, 3]
    assert records_in(tmp_path / "out")[0].bytes["up"]["payload"] < len(projection)
