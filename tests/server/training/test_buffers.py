"""Buffers in a round, with a model whose buffers are a running mean of its features."""

from collections.abc import Sequence
from copy import copy
from dataclasses import dataclass, replace
from typing import Any, Self

import numpy as np
import pytest
from support.reply_samples import sample_welcome
from support.samples import small

from comlad.algorithms.attacks import View
from comlad.algorithms.compression import Payload
from comlad.algorithms.estimators import Vector
from comlad.errors import MessageError
from comlad.problems._interface import Indices
from comlad.problems._regression import SoftmaxObjective
from comlad.rounds.plan import ServerState
from comlad.v1 import training_pb2 as pb
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_device.connection.round_decoder import RoundDecoder
from comlad_server.records.round_record import RoundRecord
from comlad_server.setup.prepared import PreparedRun

B = 6


class RunningMean(SoftmaxObjective):
    """Each gradient moves the buffers halfway to the subset's mean of six features."""

    buffers = np.ones(B)

    def initial_buffers(self) -> Vector:
        return np.ones(B)

    def with_buffers(self, buffers: Vector) -> Self:
        own = copy(self)
        own.buffers = buffers
        return own

    def trained_buffers(self) -> Vector:
        return self.buffers

    def mean(self, subset: int) -> Any:
        return self.features[self._starts[subset] : self._starts[subset + 1], 18:24].mean(axis=0)

    def gradients(self, model: Vector, subsets: Indices) -> Vector:
        self.buffers = (self.buffers + self.mean(subsets[0])) / 2
        return super().gradients(model, subsets)

    def evaluate(self, model: Vector) -> dict[str, float]:
        return {"loss": self.loss(model), "first_buffer": self.buffers[0]}


@dataclass(frozen=True)
class ForgedBuffers:
    """Sends the honest update with these buffers."""

    values: Sequence[float]

    def __call__(self, view: View) -> Payload:
        return replace(view.compress(view.honest), buffers=np.array(self.values, "<f8").tobytes())


def plain(*assignments: str) -> PreparedRun:
    problem = {"kind": "softmax-regression", "data": "digits"}
    unset = dict.fromkeys(["coding", "estimator", "compressor", "aggregator", "attack"])
    return small(*assignments, problem=problem, devices={"count": 7}, **unset)


def buffered(*assignments: str, forged: Sequence[float] | None = None) -> PreparedRun:
    prepared = plain(*assignments)
    objective = copy(prepared.objective)
    experiment = prepared.experiment
    objective.__class__ = RunningMean
    if forged is not None:
        experiment = replace(experiment, attack=ForgedBuffers(forged))
    return replace(
        prepared, experiment=experiment, objective=objective, evaluation_objective=objective
    )


def run(simulation: Simulation, rounds: int = 1) -> tuple[ServerState, RoundRecord]:
    records = [simulation.record(simulation.run_round()) for _ in range(rounds)]
    return simulation.session.state, records[-1]


def local_buffers(prepared: Any, steps: int = 1) -> Any:
    """The buffers of each device after the first round, shape (N, B)."""
    means = np.array([prepared.objective.mean(subset) for subset in range(7)])
    return means + (1 - means) / 2**steps


@pytest.mark.parametrize("weights", ["samples", "equal"])
def test_the_plain_mean_averages_them_as_fedavg_does(weights: str) -> None:
    prepared = buffered("local.steps=3", f'problem.weights="{weights}"', "rounds=1")

    state, record = run(Simulation(prepared))

    sizes = prepared.sizes if weights == "samples" else None
    expected = np.average(local_buffers(prepared, 3), axis=0, weights=sizes)
    np.testing.assert_allclose(state.buffers, expected, rtol=1e-12)
    assert record.metrics["first_buffer"] == state.buffers[0]


@pytest.mark.parametrize("setting", ["devices.tolerate=1", 'aggregator.kind="median"'])
def test_any_robustness_selects_the_median(setting: str) -> None:
    prepared = buffered("aggregator.kind=mean", setting)

    state, _ = run(Simulation(prepared))

    np.testing.assert_allclose(state.buffers, np.median(local_buffers(prepared), axis=0))


@pytest.mark.parametrize(
    ("aggregator", "value"),
    [
        ('{kind="krum"}', 1e308),
        ('{kind="trimmed-mean", before=[{kind="nnm"}]}', -1e308),
        ('{kind="mean"}', -1.0),
    ],
)
def test_attackers_stay_in_the_honest_range_and_change_no_selection(
    aggregator: str, value: float
) -> None:
    settings = f"aggregator={aggregator}", "devices.byzantine=[0, 1]", 'attack={kind="sign-flip"}'
    prepared = buffered(*settings, forged=[value] * B)
    without = plain(*settings)
    without = replace(without, experiment=replace(without.experiment, attack=ForgedBuffers([])))

    state, record = run(Simulation(prepared))
    expected, expected_record = run(Simulation(without))

    honest = local_buffers(prepared)[2:]
    assert not record.participation.rejected
    assert (honest.min(axis=0) <= state.buffers).all()
    assert (state.buffers <= honest.max(axis=0)).all()
    assert state.model.tobytes() == expected.model.tobytes()
    assert record.replies == expected_record.replies  # the distances


@pytest.mark.parametrize(
    ("forged", "reason"),
    [
        ([1.0] * (B - 1), "expected 48 bytes of buffers, but got 40"),
        ([np.nan] * B, "the buffers contain infinity or NaN"),
        ([1.0] * 10_000, "but the limit is"),
    ],
)
def test_rejects_a_reply_with_invalid_buffers(forged: list[float], reason: str) -> None:
    settings = "devices.byzantine=[0]", 'attack={kind="sign-flip"}', 'aggregator.kind="median"'
    prepared = buffered(*settings, forged=forged)

    state, record = run(Simulation(prepared))

    assert reason in record.participation.rejected[0]
    np.testing.assert_allclose(state.buffers, np.median(local_buffers(prepared)[1:], axis=0))


def test_a_reply_without_buffers_leaves_them_unchanged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RunningMean, "trained_buffers", lambda _: None)

    state, record = run(Simulation(buffered()))

    assert not record.participation.rejected
    assert state.buffers.tolist() == [1] * B


@pytest.mark.parametrize(
    "settings",
    [
        ('compressor={kind="top-k", keep=1}', 'estimator={kind="ef21"}', "downlink.bits=2"),
        ('step={kind="adam", learning_rate=0.1}', 'downlink.dtype="float16"'),
        ('estimator={kind="byz-dm21"}',),
    ],
)
def test_bypass_the_other_stages(settings: tuple[str, ...]) -> None:
    state, _ = run(Simulation(buffered(*settings)), 2)

    assert state.buffers.tobytes() == run(Simulation(buffered()), 2)[0].buffers.tobytes()


def test_count_as_payload_in_both_directions() -> None:
    ours, theirs = (run(Simulation(each))[1].bytes for each in (buffered(), plain()))

    for direction in ("up", "down"):
        # Each of the seven devices transfers B float64 values.
        assert ours[direction]["payload"] - theirs[direction]["payload"] == 7 * 8 * B


@pytest.mark.parametrize("values", [[], [1.0] * (B + 1), [np.inf] * B])
def test_a_device_rejects_a_round_with_invalid_buffers(values: list[float]) -> None:
    decoder = RoundDecoder(sample_welcome(5, B, 1), buffers=np.ones(B))
    sent = pb.Round(model_float64=bytes(8 * B), tasks=[0], buffers=np.array(values).tobytes())

    with pytest.raises(MessageError, match="buffers"):
        decoder.decode(pb.TrainResponse(round=sent).SerializeToString())
