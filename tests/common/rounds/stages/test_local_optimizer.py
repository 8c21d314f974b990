"""Devices with a local optimizer: presets and estimators against plain loops; attacks; audits."""

from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np
import pytest
from support.attack_samples import BACKDOORS, DEFAULT_ATTACKS
from support.expected_errors import raises
from support.long_cases import long_except
from support.recursions import RECURSIONS
from support.samples import dense, draws, exchanging, small, with_estimator
from support.summaries import session_summary

from comlad.algorithms.estimators import ESTIMATORS
from comlad.experiment.toml_tables import read_experiment
from comlad.rounds.stages.local_steps import LocalTraining
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.records.round_record import Participation
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun

pytestmark = pytest.mark.central

PRESETS = {"round-robin": "robust-fine-tuning", "top-k": "sparseloco", "all": "diloco"}
Q = 200


def with_preset(coordinates: str, *assignments: str, **changes: Any) -> PreparedRun:
    preset: dict[str, Any] = {"kind": PRESETS[coordinates]}
    if coordinates != "all":
        preset["bits_per_parameter"] = 0.7
    return prepare(read_experiment(exchanging(*assignments, preset=preset, **changes)))


def attacked(coordinates: str, kind: str, *assignments: str, **changes: Any) -> PreparedRun:
    attack = "devices.byzantine=[4]", f"attack.kind={kind}"
    return with_preset(coordinates, *attack, *assignments, **changes)


def decoded(payload: Any) -> Any:
    vector = np.zeros(Q)
    if payload is not None:
        payload.write_to(vector)
    return vector


def messages(
    prepared: PreparedRun, participation: Sequence[Participation] | None = None
) -> list[Any]:
    """The assignment of each round, and the decoded messages of shape (5, Q)."""
    seen = []

    def observe(assignment: Any, payloads: Any) -> None:
        seen.append((assignment, np.array([*map(decoded, payloads)])))

    finish(Simulation(prepared, participation=participation, observe=observe))
    return seen


def finish(simulation: Simulation) -> dict[str, Any]:
    while not simulation.session.progress.is_over:
        simulation.record(simulation.run_round())
    return session_summary(simulation.session)


@pytest.mark.parametrize("coordinates", PRESETS)
class TestEveryPreset:
    @pytest.mark.parametrize(
        "factor", [pytest.param(1, marks=pytest.mark.long), -1], ids=["honest", "sign-flip"]
    )
    def test_sends_the_messages_of_a_plain_loop(self, coordinates: str, factor: int) -> None:
        settings = f"attack.factor={factor}", "sampling.batch_size=99", "local.optimizer.warmup=8"
        prepared = attacked(
            coordinates, "sign-flip", *settings, rounds=7, coding={"tasks": "fixed"}
        )
        participation = [Participation()] * 7
        participation[1] = Participation(frozenset([4]))
        participation[4] = Participation(rejected={4: "no"})
        data = prepared.data.train
        compressor = prepared.experiment.compressor
        z, labels = (data[name][-data["sizes"][4] :] for name in ("features", "targets"))

        decay = {"round-robin": (1 - 0.7 / 2.125) ** 3, "top-k": 0.95, "all": 0}[coordinates]

        kept = np.zeros(Q), np.zeros(Q), 0
        for assignment, sent in messages(prepared, participation):
            (error, momentum, steps) = kept
            w = assignment.model
            y = w - decay * error
            for _ in range(3):
                gradient = (z @ y - labels) @ z / len(z)
                steps = steps + 1
                momentum = 0.5 * momentum + gradient / max(1, np.linalg.norm(gradient))
                y = y - 0.01 * min(steps / 8, 1) * momentum
            change = w - y
            message = decoded(compressor.compress(change, draws(0, assignment.common_mask_key)))

            assert sent[4] == pytest.approx(factor * message, rel=1e-6)
            if assignment.round not in (1, 4):
                kept = change - message, momentum, steps

    def test_trains_and_resumes_to_the_same_model(self, coordinates: str) -> None:
        prepared = with_preset(coordinates, "devices.per_round=4", "coding.load=2", rounds=6)
        whole = Simulation(prepared)
        for _ in range(3):
            whole.record(whole.run_round())

        summary = finish(Simulation(prepared, snapshot=whole.snapshot()))

        assert summary["model_sha256"] == finish(whole)["model_sha256"]
        assert summary["loss"]["final"] < summary["loss"]["initial"]

    def test_audits_catch_the_byzantine_device_only(self, coordinates: str) -> None:
        prepared = attacked(
            coordinates,
            "sign-flip",
            "attack.factor=1.1",
            "audit.per_round=5",
            "audit.closing=0",
            "local.optimizer.stateless=true",
            'estimator={kind="plain", biased=true}',
        )

        audit = finish(Simulation(prepared))["audit"]

        assert [each["device"] for each in audit["caught"]] == [4]


def test_a_rate_of_one_averages_the_models() -> None:
    step = {"learning_rate": 1, "momentum": 0}
    (first, sent), (second, _) = messages(with_preset("all", step=step, rounds=2))

    assert second.model == pytest.approx((first.model - sent).mean(axis=0))


@pytest.mark.parametrize("coordinates", ["round-robin", "top-k"])
class TestAttacks:
    @pytest.mark.parametrize(
        "kind",
        long_except(
            sorted({*DEFAULT_ATTACKS} - BACKDOORS),
            "non-finite",
            "bit-flip",
            "quantizer-range",
            "oppose",
        ),
    )
    def test_leave_the_model_finite(self, coordinates: str, kind: str) -> None:
        prepared = attacked(coordinates, kind, "local.steps=1", rounds=2)

        assert finish(Simulation(prepared))["loss"]["final"] is not None

    @pytest.mark.parametrize("kind", ["alie", "lone", "label-flip"])
    def test_train_each_device_once_per_round(
        self, coordinates: str, kind: str, monkeypatch: Any
    ) -> None:
        calls = list[object]()
        train = LocalTraining.optimize

        def counted(*arguments: Any, **keywords: Any) -> Any:
            calls.append(arguments)
            return train(*arguments, **keywords)

        monkeypatch.setattr(LocalTraining, "optimize", counted)
        messages(attacked(coordinates, kind))

        assert len(calls) == 3 * 5

    def test_lone_reverses_earlier_messages_with_the_median_norm(self, coordinates: str) -> None:
        rounds = [sent for _, sent in messages(attacked(coordinates, "lone"))]

        honest = rounds[-1][:4]
        lone = rounds[-1][4]
        median = np.median(np.linalg.norm(honest, axis=1))
        assert np.linalg.norm(lone) == pytest.approx(median, rel=0.02)
        assert lone @ np.array(rounds)[:, :4].sum(axis=(0, 1)) < 0
        if coordinates == "top-k":
            assert not lone[honest.any(axis=0)].any()
        else:
            assert np.count_nonzero(lone) < 0.1 * np.count_nonzero(honest[0])


# The parameters of the reference recursions. The compressor keeps 4 of 6 coordinates, so δ = 0.5.
LETTERS = {"eta": 0.1, "beta": 0.9, "alpha": 1 / 1.5}
VARIANCE_REDUCED = ["byz-vr-dm21", "byz-vr-marina", "byz-dasha-page"]
SGD = {"kind": "sgd", "learning_rate": 0.002, "momentum": 0.5}
ADAMW = {"kind": "adamw", "learning_rate": 0.05}


def optimizer_steps(
    objective: Any, device: int, optimizer: dict[str, Any], x: Any, kept: Any
) -> Any:
    """The change of the model in two steps, and the new moments and step count."""
    (first, second, steps) = kept
    y = x
    rate = optimizer["learning_rate"]
    for step in (steps + 1, steps + 2):
        (gradient,) = objective.gradients(y, np.array([device]))
        if optimizer is SGD:
            first = 0.5 * first + gradient
            y = y - rate * first
        else:
            first = 0.9 * first + 0.1 * gradient
            second = 0.999 * second + 0.001 * gradient**2
            scale = np.sqrt(second / (1 - 0.999**step)) + 1e-8
            y = y * (1 - rate * 0.01) - rate * first / (1 - 0.9**step) / scale
    return x - y, (first, second, steps + 2)


@pytest.mark.parametrize(
    "optimizer", [SGD, pytest.param(ADAMW, marks=pytest.mark.torch)], ids=["sgd", "adamw"]
)
@pytest.mark.parametrize("kind", sorted(ESTIMATORS.builtin.keys() - VARIANCE_REDUCED))
def test_every_estimator_follows_its_recursion_despite_lost_replies_and_restarts(
    kind: str, optimizer: dict[str, Any]
) -> None:
    prepared = small(
        "rounds=8",
        "compressor.dtype=float64",
        devices={"count": 3},
        problem={"kind": "quadratic", "dimension": 6},
        coding={"tasks": "fixed"},
        local={"steps": 2, "optimizer": optimizer},
        aggregator={"kind": "mean"},
        attack=None,
        step={"learning_rate": 0.5},
        **with_estimator(kind),
    )
    participation = [Participation()] * 8
    participation[0] = participation[3] = Participation(missing=frozenset([1]))
    participation[4] = Participation(missing=frozenset([1]), rejected={2: "malformed"})
    devices = [RECURSIONS[kind](6, **LETTERS) for _ in range(3)]
    moments = [(0.0, 0.0, 0)] * 3
    x = prepared.initial_model()
    snapshot = None

    def compress(mask_key: bytes, vector: Any) -> Any:
        return dense(prepared.method.compressor.compress(vector, draws(0, mask_key)))

    for lost in participation:
        simulation = Simulation(prepared, participation=participation, snapshot=snapshot)
        simulation.record(closed := simulation.run_round())
        snapshot = simulation.snapshot()
        estimates = []
        masked = partial(compress, closed.opened.plan.common_mask_key)
        for i in sorted({0, 1, 2} - lost.missing - lost.rejected.keys()):
            change, moments[i] = optimizer_steps(prepared.objective, i, optimizer, x, moments[i])
            estimates.append(devices[i].round(change, x, x, False, masked))
        x = x - 0.5 * np.mean(estimates, axis=0)
        assert closed.state.model == pytest.approx(x, rel=1e-9)

    assert (x != prepared.initial_model()).all()


@pytest.mark.parametrize("kind", VARIANCE_REDUCED)
def test_variance_reduced_estimators_are_refused(kind: str) -> None:
    with raises("conflict"):
        small(local={"optimizer": SGD}, **with_estimator(kind))
