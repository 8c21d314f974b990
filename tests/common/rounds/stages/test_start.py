"""With [devices] overlap, a round starts from the previous model and the device's own message."""

from typing import Any

import numpy as np
import pytest
from support.overrides import with_assignments

from comlad.experiment.toml_tables import read_experiment
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.records.round_record import Participation
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun

RATE = 0.01
STEPS = 2
DEVICES = 3
ROUNDS = 6
BASE = {
    "rounds": ROUNDS,
    "devices": {"count": DEVICES, "overlap": True, "quorum": 1},
    "problem": {"kind": "linear-regression", "dimension": 8},
    "local": {"steps": STEPS, "learning_rate": RATE},
    "step": {"learning_rate": RATE},
}
TOP_HALF = 'compressor={kind="top-k",keep=0.5,dtype="float64"}'
SLOW_LINK = "network={rtt_ms=2000,compute_s=1.0}"


def prepared(*settings: str) -> PreparedRun:
    return prepare(read_experiment(with_assignments(BASE, settings)))


def finish(simulation: Simulation) -> Simulation:
    while not simulation.session.progress.is_over:
        simulation.record(simulation.run_round())
    return simulation


def top_half(vector: Any) -> Any:
    return np.where(np.abs(vector) > np.median(np.abs(vector)), vector, 0)


def reference_model(run: PreparedRun, estimator: str, rounds: list[Participation]) -> Any:
    """The rule, written out for plain local steps."""
    models = [run.initial_model()]
    memory = np.zeros((DEVICES, 8))  # EF14's error, or EF21's estimate
    in_transit: dict[int, Any] = {}
    for t, round in enumerate(rounds):
        messages = {}
        for device in sorted(round.accepted(DEVICES)):
            start = models[t - 1] - RATE * in_transit[device] if device in in_transit else models[t]
            model = start.copy()
            for _ in range(STEPS):
                model -= RATE * run.objective.gradients(model, np.array([device]))[0]
            update = (start - model) / RATE

            if estimator == "ef14":
                messages[device] = top_half(update + memory[device])
                memory[device] += update - messages[device]
            else:
                memory[device] += top_half(update - memory[device])
                messages[device] = memory[device].copy()
        in_transit = messages
        models.append(models[t] - RATE * np.mean(list(messages.values()), axis=0))
    return models[-1]


@pytest.mark.parametrize("estimator", ["ef14", "ef21"])
def test_follows_the_rule_even_if_replies_are_missing_or_rejected(estimator: str) -> None:
    run = prepared(TOP_HALF, f"estimator.kind={estimator}")
    rounds = [Participation()] * ROUNDS
    rounds[2] = Participation(missing=frozenset({1}))
    rounds[3] = Participation(rejected={2: "malformed"})

    simulation = finish(Simulation(run, participation=rounds))

    expected = reference_model(run, estimator, rounds)
    np.testing.assert_allclose(simulation.session.state.model, expected, rtol=1e-9)


def test_resumes_to_the_same_model_and_time() -> None:
    run = prepared(TOP_HALF, "estimator.kind=ef14", SLOW_LINK)
    first = Simulation(run)
    for _ in range(3):
        first.record(first.run_round())

    resumed = finish(Simulation(run, snapshot=first.snapshot()))

    finish(first)
    assert resumed.session.state.model.tobytes() == first.session.state.model.tobytes()
    assert resumed.arrivals.now == first.arrivals.now


@pytest.mark.parametrize(
    ("settings", "seconds"),
    [
        ("devices.overlap=false", ROUNDS * 4),
        ("devices.overlap=true", 4 + (ROUNDS - 1) * 2),
        ("network.compute_s=0.5", 3 + (ROUNDS - 1) * 2),
        ("network.compute_s=2.0", 6 + (ROUNDS - 1) * 4),
    ],
)
def test_a_simulated_round_takes_the_longer_of_training_and_transfers(
    settings: str, seconds: float
) -> None:
    simulation = finish(Simulation(prepared(SLOW_LINK, settings)))

    assert simulation.arrivals.now == pytest.approx(seconds)
